"""The part of a sharded model (FSDP2, tensor parallelism) that one rank exchanges.

Rank i of a node exchanges its shards with rank i of other nodes, so its engine sees nodes of one
rank. Where several ranks of a node hold the same values, as of a parameter that is not sharded,
each exchanges some of the rows, and they gather them afterwards. So every byte travels once.

If nodes are sites, each machine holds the whole model. The engine's node is then rank i of every
machine of the site, and these divide their shard again.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import torch

from gossip_hvd import messages
from gossip_hvd.adapter.model import Model
from gossip_hvd.advice import either, name_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.replica_state import UNMERGED
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.torch.core.hooks import modules
from gossip_hvd.torch.core.operations import dtensors
from gossip_hvd.torch.core.operations.backend import horovod
from gossip_hvd.torch.core.reduction.gradients import Named

WHAT = "gathering the parameters that are not sharded"

AT_ONCE = 1 << 24
"""Bytes of replicated tensors that one collective gathers, unless one tensor has more."""

Pair = tuple[torch.Tensor, torch.Tensor]
"""A parameter, and its tensor of one slot."""

Find = Callable[[str, torch.Tensor], torch.Tensor | None]
"""Returns a parameter's tensor of a slot: itself, its gradient or a state of the optimizer."""


def require_shardable(model: Model, op: object, copies: Sequence[str]) -> None:
    """Raise ConfigError for an option that a sharded model cannot have."""
    refused = {
        "staleness: the ranks of a node would apply different rounds. Use timing='delayed' "
        "without it": model.options.staleness,
        "op=hvd.Sum: PyTorch averages its gradients. Use hvd.Average, and scale the loss": op
        != horovod.Average,
        "method='allreduce' in horovod_scope='world', where Horovod would average different "
        "shards. Use hvd.init(horovod_scope='node')": model.delegated,
        f"an optimizer that keeps copies of the weights in {list(copies)}. Keep the parameters in "
        "float32, and give fully_shard a MixedPrecisionPolicy": copies,
    }
    for what in filter(refused.get, refused):
        raise ConfigError(f"a sharded model (DTensor) cannot be used with {what}.")


class Sharding:
    """Which part of each parameter this rank exchanges; all ranks make it together."""

    def __init__(
        self, model: Model, named: Sequence[Named], optimizer: torch.optim.Optimizer
    ) -> None:
        self._session = model.session
        self._replicas: dict[torch.Tensor, list[int]] = {}
        self._modules: list[weakref.ref[torch.nn.Module]] = []
        self.update(named)
        optimizer.register_state_dict_pre_hook(partial(_saves_optimizer, weakref.ref(model)))

    def update(self, named: Sequence[Named]) -> None:
        """These are the optimizer's parameters now; all ranks must call."""
        dtensors.require_node_meshes(name_of("DistributedOptimizer"), named)
        siblings = self._session.machine
        mine = [dtensors.shard_index(p) for _, p in named]
        every, self._me = gather_values(siblings, mine, WHAT), siblings.rank
        for i, (_, p) in enumerate(named):
            ranks = [rank for rank, theirs in enumerate(every) if theirs[i] == mine[i]]
            if len(ranks) > 1:
                self._replicas[p] = ranks
        cluster = self._session.cluster
        if self._replicas:  # After a loss the ranks of a node would gather them at different times.
            self._session.roster.keep_nodes(
                "a sharded model of which some parameters are not sharded"
            )
        elif len(cluster.flat.nodes) > len(cluster.nodes):
            self._session.roster.keep_nodes("a sharded model on sites of several machines")
        own, sharded = {p for _, p in named}, dtensors.fsdp_modules()
        self._modules = [weakref.ref(m) for m in sharded if not own.isdisjoint(m.parameters())]
        inside = [inner for module in sharded for inner in module.modules()]
        for module in (*inside, *modules.known()):
            if own.isdisjoint(modules.own(module)):
                continue
            if _saves_model not in module._state_dict_pre_hooks.values():
                module.register_state_dict_pre_hook(_saves_model)  # type: ignore[no-untyped-call]

    def part(self, parameter: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
        """This rank's part of a parameter, of its gradient or of its state, in the same memory."""
        shard, ranks = dtensors.local(tensor), self._replicas.get(parameter)
        if ranks is None:
            return shard
        if shard.is_sparse:
            raise ConfigError(
                "this method exchanges gradients, and those of a sharded model cannot be sparse: "
                "make the embedding with sparse=False."
            )
        return _rows(shard, len(ranks))[ranks.index(self._me)]

    @torch.no_grad()
    def share(self, slots: set[str], parameters: Sequence[torch.Tensor], find: Find) -> None:
        """Give the other ranks of the node what has changed; all of them must call.

        Args:
            slots: those that rounds have changed on this rank since the last call.
            parameters: those that are exchanged, in the same order on all ranks.
            find: looks up their tensors.
        """
        replicated = [p for p in parameters if p in self._replicas]
        if replicated:
            slots = set().union(*gather_values(self._session.machine, sorted(slots), WHAT))
        for slot in sorted(slots):
            found = [(p, tensor) for p in replicated if (tensor := find(slot, p)) is not None]
            for batch in _batches(found):
                self._gather(batch)
        if WEIGHTS in slots:  # The next forward must gather them again.
            dtensors.reshard(module() for module in self._modules)

    def _gather(self, batch: Sequence[Pair]) -> None:
        mine = b"".join(_bytes(self.part(*pair)) for pair in batch)
        every = self._session.machine.allgather(mine, WHAT)
        read: dict[int, int] = defaultdict(int)
        for parameter, tensor in batch:
            ranks = self._replicas[parameter]
            parts = _rows(dtensors.local(tensor), len(ranks))
            for rank, rows in zip(ranks, parts, strict=True):
                start, read[rank] = read[rank], read[rank] + rows.numel() * rows.element_size()
                if rank != self._me and rows.numel():
                    data = bytearray(every[rank][start : read[rank]])
                    rows.copy_(torch.frombuffer(data, dtype=rows.dtype).view(rows.shape))


def _saves_model(*_: object) -> None:
    """Saving begins with ``state_dict``, whichever process group and format follow."""
    if not session.is_initialized() or dtensors.own_state.get():
        return
    if session.current().replicas.apart:  # PyTorch would take the nodes' shards for equal ones.
        merge = either(
            horovod="hvd.average_parameters(model)", attach="gossip.average_parameters()"
        )
        messages.warn(
            UNMERGED,
            "state_dict() of a sharded model whose nodes have different weights: if "
            "torch.distributed.checkpoint saves it, each shard comes from any one node, so this "
            f"checkpoint mixes their models. Call {merge} first, or resume by "
            f"{name_of('hvd.save_checkpoint')}.",
            where="rank_0",
            once=True,
        )


def _saves_optimizer(held: weakref.ref[Model], _: object) -> None:
    model = held()
    if model is None or model.ended or dtensors.own_state.get() or not model.traits.may_drift:
        return
    current = model.session
    apart = model.engine.number and not model.engine.has_equal_replicas
    if apart and len(current.cluster.nodes) > 1 and current.world.rank == 0:
        messages.warn(
            "sharded optimizer",
            "state_dict() of a sharded optimizer: its state differs between nodes, also after a "
            "merge. torch.distributed.checkpoint saves each shard from any one node, so it would "
            f"mix their states. Resume by {name_of('hvd.save_checkpoint')}.",
            where="job",
        )


def _rows(tensor: torch.Tensor, count: int) -> Sequence[torch.Tensor]:
    """Views of so many parts; some are empty if there are fewer rows."""
    return (tensor if tensor.dim() else tensor[None]).detach().tensor_split(count)


def _bytes(tensor: torch.Tensor) -> bytes:
    values = tensor.cpu().resolve_conj().flatten().clone()
    return values.view(torch.uint8).numpy().tobytes() if values.numel() else b""


def _batches(pairs: Sequence[Pair]) -> Iterator[Sequence[Pair]]:
    start = nbytes = 0
    for stop, (_, tensor) in enumerate(pairs, 1):
        nbytes += tensor.numel() * tensor.element_size()
        if nbytes >= AT_ONCE or stop == len(pairs):
            yield pairs[start:stop]
            start, nbytes = stop, 0
