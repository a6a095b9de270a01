"""Training loops as users write them. Each must give the same numbers as plain PyTorch.

A loop is a function of a ``Place``. It runs twice: on the ranks of a real job, and in a reference.
The reference is one process in which every node is a thread, and mixing is a matrix product after
each step.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from installed import has
from torch import Tensor, nn

import gossip_hvd.torch as hvd

FEATURES, TARGETS, BATCH, STEPS = 5, 3, 4, 4
Values = Sequence[Tensor]
_seeding = threading.RLock()


@dataclass(frozen=True)
class Loop:
    """One row of the table.

    Attributes:
        name: name of the function.
        run: the function; returns the tensors that are compared.
        whole: whether one process that has the data of all ranks of a node gives the same result.
        rtol: the largest relative difference.
    """

    name: str
    run: Callable[[Place], Values]
    whole: bool = True
    rtol: float = 1e-9


LOOPS: dict[str, Loop] = {}


def loop(
    since: str = "2.0", **facts: Any
) -> Callable[[Callable[[Place], Values]], Callable[[Place], Values]]:
    """Put a loop in the table, if PyTorch has the version ``since`` or a newer one."""

    def add(run: Callable[[Place], Values]) -> Callable[[Place], Values]:
        assert run.__name__ not in LOOPS
        if has("torch", since):
            LOOPS[run.__name__] = Loop(run.__name__, run, **facts)
        return run

    return add


@contextlib.contextmanager
def seeded(seed: int = 3) -> Iterator[None]:
    """Seed PyTorch's global generator, so that every node draws the same numbers."""
    with _seeding:
        torch.manual_seed(seed)
        yield


class Place:
    """The place in which a loop runs: a rank or a simulated node.

    Attributes:
        node: index of this node.
        real: whether this is a rank of a real job.
        alone: whether each node has only one rank.
        two: whether there are two nodes.
    """

    node: int
    real: bool

    def __init__(self, node: int, ranks: Sequence[int], nodes: int, size: int) -> None:
        self.node, self.ranks = node, ranks
        self.two, self.alone = nodes == 2, size == 1

    def batch(self, step: int, dtype: torch.dtype = torch.float64) -> tuple[Tensor, Tensor]:
        """The batch of this place in one step: the samples of all its ranks."""
        parts = []
        for rank in self.ranks:
            random = torch.Generator().manual_seed(1000 * step + rank)
            x = torch.randn(BATCH, FEATURES, generator=random, dtype=torch.float64)
            y = torch.randn(BATCH, TARGETS, generator=random, dtype=torch.float64)
            parts.append((x, y))
        x, y = (torch.cat(every) for every in zip(*parts, strict=True))
        return x.to(dtype), y.to(dtype)

    def mlp(self, dtype: torch.dtype = torch.float64) -> nn.Sequential:
        """The usual model."""
        with seeded():
            layers = nn.Linear(FEATURES, 6), nn.Tanh(), nn.Linear(6, TARGETS)
            return nn.Sequential(*layers).to(dtype)

    def linear(self, inputs: int, outputs: int, dtype: torch.dtype = torch.float64) -> nn.Linear:
        """One layer. All layers must be created within ``seeded``, because nodes may be threads."""
        with seeded(4):
            return nn.Linear(inputs, outputs).to(dtype)

    def wrap(
        self, optimizer: Any, *models: nn.Module, before: int = 0, within: int = 0, **options: Any
    ) -> Any:
        """Distribute an optimizer.

        Args:
            optimizer: any optimizer.
            models: the models whose parameters it updates.
            before: number of further reductions before each step. Their rounds do not wait for the
                step, so they mix the weights that are there before it.
            within: number of further reductions inside each step. Their rounds follow the step.
            options: options of ``DistributedOptimizer``.
        """
        raise NotImplementedError

    def skipped(self, optimizer: Any) -> None:
        """A loop calls this after a reduction that no step follows."""

    def settle(self) -> None:
        """Merge all unfinished rounds; all ranks must call this."""
        raise NotImplementedError

    def sgd(self, model: nn.Module, lr: float = 0.1, **options: Any) -> Any:
        """The usual optimizer, distributed."""
        return self.wrap(torch.optim.SGD(model.parameters(), lr, momentum=0.9), model, **options)


def loss_of(model: Any, batch: tuple[Tensor, Tensor]) -> Tensor:
    """The usual loss."""
    x, y = batch
    return (model(x) - y).square().mean()


def train(
    place: Place,
    model: nn.Module,
    optimizer: Any,
    steps: Sequence[int] = range(STEPS),
    after: Callable[[int], object] = lambda _: None,
) -> Values:
    """The usual loop; returns the model's weights."""
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, place.batch(step, next(model.parameters()).dtype)).backward()
        optimizer.step()
        after(step)
    return list(model.parameters())


class Real(Place):
    """A rank of a job."""

    real = True

    def __init__(self, node: int, rank: int, nodes: int, size: int, **options: Any) -> None:
        super().__init__(node, [rank], nodes, size)
        self._options = options
        self._wrapped: list[Any] = []

    def wrap(
        self, optimizer: Any, *models: nn.Module, before: int = 0, within: int = 0, **options: Any
    ) -> Any:
        named = [
            (f"{i}.{name}", p) for i, m in enumerate(models) for name, p in m.named_parameters()
        ]
        mine = {id(p) for group in optimizer.param_groups for p in group["params"]}
        hvd.DistributedOptimizer(optimizer, named if mine else None, **{**self._options, **options})
        self._wrapped.append(optimizer)
        return optimizer

    def settle(self) -> None:
        """Merge all unfinished rounds; all ranks must call this."""
        for optimizer in self._wrapped:
            if "gossip" in vars(optimizer):  # else another optimizer has its parameters now
                optimizer.gossip.drain()


class Reference:
    """All nodes in one process, one thread for each. They exchange values after every step.

    Args:
        nodes: ranks of every node.
        matrix: the mixing matrix W.
        late: whether the values that are mixed were sent one step earlier (AWC).
    """

    def __init__(self, nodes: Sequence[Sequence[int]], matrix: Any, late: bool) -> None:
        self.nodes, self.late = nodes, late
        self.matrix = torch.from_numpy(np.asarray(matrix, dtype=np.float64))
        self.barrier = threading.Barrier(len(nodes), timeout=60)
        self.values: list[Any] = [None] * len(nodes)

    def run(self, one: Loop) -> list[Values]:
        """Run a loop on all nodes; returns the values of each."""
        found: list[Any] = [None] * len(self.nodes)
        failed: list[BaseException] = []

        def node(i: int) -> None:
            place = Simulated(self, i)
            try:
                values = one.run(place)
                place.settle()
                found[i] = [v.detach().clone() for v in values]
            except BaseException as error:
                failed.append(error)
                self.barrier.abort()

        threads = [threading.Thread(target=node, args=(i,)) for i in range(len(self.nodes))]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        for error in failed:
            if not isinstance(error, threading.BrokenBarrierError):
                raise error
        if failed:
            raise failed[0]
        return found

    def exchange(self, node: int, values: Any) -> list[Any]:
        """Return the values of all nodes in their order. All nodes must call this."""
        self.barrier.wait()
        self.values[node] = values
        self.barrier.wait()
        return list(self.values)


class Simulated(Place):
    """A simulated node, which is a thread."""

    real = False

    def __init__(self, job: Reference, node: int) -> None:
        super().__init__(node, job.nodes[node], len(job.nodes), len(job.nodes[node]))
        self._job = job
        self._wrapped: list[_Mixed] = []

    def wrap(
        self, optimizer: Any, *models: nn.Module, before: int = 0, within: int = 0, **options: Any
    ) -> Any:
        mixed = _Mixed(self._job, self.node, optimizer, before, 1 + within)
        optimizer.gossip = mixed
        self._wrapped.append(mixed)
        return optimizer

    def skipped(self, optimizer: Any) -> None:
        optimizer.gossip.skipped += 1

    def settle(self) -> None:
        for mixed in self._wrapped:
            mixed.drain()


class _Mixed:
    """Replaces ``optimizer.gossip``: x ← W x after every step."""

    def __init__(self, job: Reference, node: int, optimizer: Any, before: int, rounds: int) -> None:
        self._job, self._node, self._optimizer = job, node, optimizer
        self._before, self._rounds = before, rounds
        self.skipped = 0
        self._depth, self._in_flight = 0, list[Any]()
        optimizer.register_step_pre_hook(self._begin)
        optimizer.register_step_post_hook(self._end)

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Exists because the real ``gossip`` has it."""
        yield

    def drain(self) -> None:
        """Run the rounds that are due, and merge the unfinished ones."""
        self._exchange(self.skipped)
        self._merge()

    def _begin(self, *_: Any) -> None:
        self._depth += 1
        if self._depth == 1:
            self._exchange(self._before + self.skipped)
            self.skipped = 0

    def _end(self, *_: Any) -> None:
        self._depth -= 1
        if self._depth == 0:
            self._exchange(self._rounds)

    def _exchange(self, rounds: int) -> None:
        for _ in range(rounds):
            self._merge()
            with torch.no_grad():
                sent = [p.detach().clone() for p in self._parameters()]
            self._in_flight.append((sent, self._job.exchange(self._node, sent)))
            if not self._job.late:
                self._merge()

    def _merge(self) -> None:
        row = self._job.matrix[self._node]
        with torch.no_grad():
            for sent, every in self._in_flight:
                for k, p in enumerate(self._parameters()[: len(sent)]):
                    for w, theirs in zip(row, every, strict=True):
                        p.data += float(w) * (theirs[k] - sent[k])
        self._in_flight.clear()

    def _parameters(self) -> list[Tensor]:
        groups = self._optimizer.param_groups
        return [p for group in groups for p in group["params"] if p.requires_grad]
