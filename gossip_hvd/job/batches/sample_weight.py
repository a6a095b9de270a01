"""The factor for this rank's gradients when ranks have batches of different sizes.

It is applied before any average. ``shares.py`` computes it; the classes here know which micro-batch
the program is working on. A batch sampler cannot tell, since loaders and trainers prefetch. So a
``Position`` counts backward passes, unless a loader of ours sets it.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from gossip_hvd import messages
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.batches.shares import Division, LossMean, Nodes
from gossip_hvd.job.batches.step_division import NAME
from gossip_hvd.job.context import Session

LOADER, SAMPLER, DECLARED = "BalancedDataLoader", "a divided batch sampler", "weigh_by_samples"
"""What a program uses to give ranks different batches, as messages name it."""


class Hooked(Protocol):
    """Multiplies gradients while backward computes them."""

    def hook_new(self) -> None:
        """Add the multiplying hook to the parameters that lack it."""


class DividedStep(NamedTuple):
    """How the present step is divided under ``same_batch``.

    Attributes:
        shares: the rows of each data rank in a divided step.
        is_whole: whether every machine computes all rows in this one.
        fraction: this machine's time for its share over that for a whole step; None at first.
        times_whole_steps: whether whole steps are computed at all, so that it becomes known.
    """

    shares: tuple[int, ...]
    is_whole: bool
    fraction: float | None
    times_whole_steps: bool = True


class Position:
    """The micro-batch of a division that this rank is working on; it stays until it is replaced.

    Args:
        division: of the epoch.
        rank: this rank's number in it.
        index: of the micro-batch among this rank's in the epoch.
        loss_mean: over which samples the program's loss is a mean.
    """

    def __init__(
        self, division: Division, rank: int, index: int = 0, loss_mean: LossMean = "micro-batch"
    ) -> None:
        self.division, self._rank, self._index, self._loss_mean = division, rank, index, loss_mean
        self._cached: tuple[tuple[int, Nodes, Division], list[float]] | None = None

    def weight(self, nodes: Nodes, optimizer: object = None) -> float:
        """The factor for the gradients that this optimizer gets now, among these nodes."""
        division = self.division
        step, nth_pass = divmod(self.index(optimizer), division.ranks[self._rank].accumulation)
        step %= division.steps
        key = step, nodes, division
        if self._cached is None or self._cached[0] != key:
            self._cached = key, division.weights(step, self._rank, nodes, self._loss_mean)
        return self._cached[1][nth_pass]

    @property
    def shares(self) -> tuple[int, ...]:
        """The samples of each data rank in a full step."""
        return self.division.shares

    def index(self, optimizer: object) -> int:
        """The number of the micro-batch."""
        return self._index

    def backward_ended(self, optimizer: object) -> str:
        """Note a backward pass; returns a warning if it shows that weights are wrong."""
        return ""


class CountedPosition(Position):
    """A position that moves on by one micro-batch with each backward pass.

    Each optimizer has its own count, since one backward pass may serve several. A program that
    makes more passes than it has fetched micro-batches gets the weights of the epoch's first one.

    Attributes:
        fetched: the number of the first micro-batch that the sampler has not yielded.
        is_exhausted: whether it yields no more; passes after its last one are not weighed.
    """

    def __init__(self, division: Division, rank: int, index: int, loss_mean: LossMean) -> None:
        super().__init__(division, rank, index, loss_mean)
        self.fetched, self.is_exhausted = index, False
        self._passes, self._has_lost_count = Counter[object](), False

    def move_to(self, index: int) -> None:
        """Count from the micro-batch of this number."""
        self._index, self._has_lost_count = index, False
        self._passes.clear()

    def weight(self, nodes: Nodes, optimizer: object = None) -> float:
        """See ``Position.weight``."""
        return 1.0 if self._is_over(optimizer) else super().weight(nodes, optimizer)

    def index(self, optimizer: object) -> int:
        """The first micro-batch that has had no backward pass."""
        counted = min(self._index + self._passes[optimizer], self.fetched - 1)
        return 0 if self._has_lost_count else counted

    def backward_ended(self, optimizer: object) -> str:
        """Count a backward pass, which moves this optimizer on to the next micro-batch."""
        if self._is_over(optimizer):
            return ""
        self._passes[optimizer] += 1
        if self._has_lost_count or self._index + self._passes[optimizer] <= self.fetched:
            return ""
        self._has_lost_count = True
        if all(map(all, self.division.sizes(self.division.steps - 1))):
            return ""  # The last step is divided in nearly the same proportions.
        return (
            "the program makes several backward passes for one batch, so the batch sampler cannot "
            "tell which of them belong to an epoch's last step. That step has too few samples for "
            "all ranks, and some of its samples count twice. Pass drop_last=True, or use "
            f"{LOADER}."
        )

    def _is_over(self, optimizer: object) -> bool:
        is_past_the_end = self._index + self._passes[optimizer] >= self.fetched
        return self.is_exhausted and is_past_the_end and not self._has_lost_count


class SampleWeight:
    """What every optimizer of this rank multiplies its own gradients by, before any averaging.

    Args:
        nodes: returns the data ranks of each node that takes part now.

    Attributes:
        declared: by ``weigh_by_samples``; it holds outside the loops over divided data.
        user: what the program has called so that the weight may be other than 1; else empty.
        is_uneven: whether ranks may have different shares of a full step.
        accumulation_differs: whether a sampler has planned different numbers of passes for them.
        in_graph: whether a traced graph has the declared weight as a constant.
        hooked: the optimizers' hooks, which are added when the weight is first used.
        divides_data: whether ``GOSSIP_HVD_SPEED`` decides the size of the program's batches.
        how_to_divide: if not, an adapter's own advice on how to get that; a sentence or empty.
        same_batch: whether the machines divide the steps of one machine; see ``step_division.py``.
        step: how they divide the present one; None before the first.
        has_computed_whole: whether this machine has computed a whole step after its first one.
        has_batch_norm: whether the model that was attached last trains such a layer.
        batch_norms: PyTorch's ``BatchNorms`` of that model; None before one is attached.
        before_step: what ``gossip.steps`` calls, once machines have joined.
        wants_same_batch: whether the user has asked for that.
        offers_same_batch: whether the program is a trainer, for which that needs only an option.
        follows_speeds: whether a loader measures every step, to divide batches by speed.
        timers: those that measure this step for a report. A measured backward pass waits for
            the GPU when it ends, or the GPU's work would count as a wait for other ranks.
    """

    def __init__(self, nodes: Callable[[], Nodes] = tuple) -> None:
        self._nodes = nodes
        self.declared: Position | None = None
        self.user = self.how_to_divide = ""
        self.divides_data = False
        self.step: DividedStep | None = None
        self.has_computed_whole = False
        self.has_batch_norm = False
        self.batch_norms: Any = None
        self.before_step: Sequence[Callable[[], object]] = ()
        self.same_batch = self.wants_same_batch = self.offers_same_batch = False
        self.is_uneven = self.accumulation_differs = self.in_graph = False
        self.follows_speeds, self.timers = False, weakref.WeakSet[object]()
        self.hooked: weakref.WeakSet[Hooked] = weakref.WeakSet()
        self._positions: dict[object, Position] = {}  # of each loop; the newest last
        self._taken: Counter[object] = Counter()  # batches of each loop since the last backward

    @property
    def nodes(self) -> Nodes:
        """The data ranks of each node that takes part now."""
        return self._nodes()

    @property
    def position(self) -> Position | None:
        """The micro-batch whose gradients are computed now; None if the batches are not known."""
        return next(reversed(self._positions.values()), self.declared)

    def value(self, optimizer: object = None) -> float:
        """The factor for the gradients that this optimizer gets now."""
        position = self.position
        return 1.0 if position is None else position.weight(self.nodes, optimizer)

    @property
    def shares(self) -> tuple[int, ...]:
        """The samples of each data rank in a full step; empty if they are not known."""
        if self.position is not None and self.position.shares:
            return self.position.shares
        return self.step.shares if self.step else ()

    def place_of(self, rank: int) -> tuple[int, int]:
        """Return the first data rank of this one's machine, and its position in the machine."""
        node = sorted(next(node for node in self.nodes if rank in node))
        return node[0], node.index(rank)

    def require_same_batch(self) -> None:
        """Raise ConfigError if the user has asked for ``same_batch``, and nothing provides it."""
        if self.wants_same_batch and not self.same_batch:
            raise ConfigError(
                f"{NAME} needs this library's batch sampler, which divides each batch among the "
                "machines. Give the DataLoader batch_sampler=ddp.DistributedSampler(data)"
                ".batches(batch_size, same_batch=True); with Accelerate, prepare the loader by "
                "prepare_divided(accelerator, loader, same_batch=True). Or leave the option out."
            )

    def constant(self, *, traced: bool) -> float:
        """The factor for a framework that does not say which batch a gradient belongs to."""
        if self.user in (LOADER, SAMPLER):
            raise ConfigError(
                f"{self.user} cannot weigh the gradients of Keras or TensorFlow. Give each rank a "
                "batch size of its own, and call hvd.weigh_by_samples(batch_size)."
            )
        self.in_graph |= traced
        if self.declared is None:
            return 1.0
        everyone = [range(len(self.declared.division.ranks))]  # A graph outlives a loss.
        return self.declared.weight(everyone if self.in_graph else self.nodes)

    def use(self, user: str, *, is_uneven: bool = True) -> None:
        """Note that the program has called ``user``, so that the weight may differ from 1."""
        self.user = self.user if self.user in (LOADER, SAMPLER) else user
        self.is_uneven |= is_uneven
        for one in list(self.hooked):
            one.hook_new()

    def move(self, loop: object, position: Position) -> None:
        """Let this position of a loop over divided data decide the weight."""
        self._positions.pop(loop, None)
        self._positions[loop] = position

    def begin_batch(self, loop: object, position: Position) -> None:
        """Note that the program has taken the batch at this position from a loader."""
        self.move(loop, position)
        self._taken[loop] += 1

    def end_loop(self, loop: object) -> bool:
        """End a loop over divided data, and return whether its last batch had a backward pass."""
        self._positions.pop(loop, None)
        return not self._taken.pop(loop, 0)

    def backward_ended(self, optimizer: object) -> None:
        """Note that a backward pass has given this optimizer its gradients."""
        position, taken = self.position, self._taken.total()
        warning = position.backward_ended(optimizer) if position else ""
        if taken > 1:
            warning = (
                f"{taken} batches of a {LOADER} were taken before one backward pass, which has the "
                "weight of the last. That is wrong for the others, if you train on them: take one "
                "batch at a time, and let num_workers prefetch."
            )
        if warning and self.user:
            messages.warn("sample weights", warning, where="job")
        self._taken.clear()


def sample_weight_of(current: Session) -> SampleWeight:
    """Return the one ``SampleWeight`` that all optimizers of this rank share in a job."""
    return current.service(SampleWeight, lambda: SampleWeight(lambda: current.roster.data_nodes))
