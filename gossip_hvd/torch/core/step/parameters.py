"""Which parameters an optimizer trains now, on all ranks alike, and whether others were loaded."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch

from gossip_hvd.adapter.model import Model
from gossip_hvd.advice import either, name_of
from gossip_hvd.buffer.blocks import (
    BlockFinder,
    Segments,
    blocks_of,
    blocks_of_whole_names,
    layout_of,
)
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.engine.flights.backward import is_worth_predicting, why_it_blocks
from gossip_hvd.engine.saving.checking import fingerprint
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.deadlock import RETRAINING
from gossip_hvd.job.agreement import gather_if_different, gather_values, require_agreement
from gossip_hvd.job.context import Session
from gossip_hvd.methods.host_allreduce import HostAllReduce
from gossip_hvd.methods.plan import BACKWARD, GRADIENTS
from gossip_hvd.methods.recipes import AUTO
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.device.device_memory import DeviceMemory, NodeGroup, memory_for
from gossip_hvd.torch.core.device.footprint import check_memory
from gossip_hvd.torch.core.device.tensor_memory import (
    COMPLEX,
    NAMES,
    field_of,
    require_apart,
    whole,
)
from gossip_hvd.torch.core.hooks.wrapped import WrappedOptimizer, weakly
from gossip_hvd.torch.core.operations import compat, dtensors
from gossip_hvd.torch.core.operations.backend import horovod
from gossip_hvd.torch.core.reduction.gradients import Named
from gossip_hvd.torch.core.reduction.reducers import ReductionOptions
from gossip_hvd.torch.core.step.corrected_rates import CorrectedRates
from gossip_hvd.torch.core.step.merged_state import TorchOptimizerState
from gossip_hvd.torch.core.step.predicted_tensors import predictions_for
from gossip_hvd.torch.core.step.prediction import PREDICTED, why_unpredicted
from gossip_hvd.torch.core.step.ready import ReadyGradients
from gossip_hvd.torch.core.step.sharding import Sharding
from gossip_hvd.torch.core.step.weight_copies import MemoryWithCopies, WeightCopies, with_copies

SAMPLED, VALUES = 4, 64
"""How many parameters show a load, from the first layer to the last, and how much of each."""

NAMED = 6
"""How many parameters an error names."""


def _same_layers_advice() -> str:
    return (
        "Freeze and unfreeze the same ones on all ranks: "
        f"{name_of('hvd.broadcast_object')} your choice."
    ) + either(horovod=" With GOSSIP_HVD_METHOD=baseline, ranks may freeze other ones.", attach="")


class TrainedParameters:
    """The parameters of one optimizer, from which its model's engine is built.

    Attributes:
        names: the name of every parameter that it trains now.
        offered: all names that the user gave, also of parameters that the optimizer may yet get.
        known: ids of all parameters that it trains, and of those that another one has taken over.
        exchanged: those that required a gradient when the engine was built.
        kept: the ids of those that stay exchanged when they are frozen, with gradients of zero.
            That is Horovod's rule, under which ranks may freeze different ones.
        resting: whether there are none; then steps make no rounds.
        copies: those that the optimizer keeps of them.
        sharding: which part of each this rank exchanges; None if the model is not sharded.
        of_fields: for every field of the layout, the parameter that it holds or is a copy of.
        state: the optimizer's, as a merge reads and writes it.
        polling: by a parameter's id, the hook that moves the exchange, with ``progress="hooks"``.
        state_loaded: whether the program has loaded a state of the optimizer since ``notice_load``.
    """

    offered: Sequence[Named] = ()
    kept: frozenset[int] = frozenset()

    def __init__(
        self,
        model: Model,
        optimizer: WrappedOptimizer,
        named: Sequence[Named],
        options: ReductionOptions,
        segments: Segments,
        copies: WeightCopies,
        rates: CorrectedRates,
    ) -> None:
        self._model, self._segments, self.copies = model, segments, copies
        self._optimizer, self._rates, self._options = optimizer, rates, options
        self.state = TorchOptimizerState(optimizer)
        self.names = {p: name for name, p in named}
        self.known = set(map(id, self.names))
        self.sharding = Sharding(model, named, optimizer.itself) if model.sharded else None
        self._part = self.sharding.part if self.sharding else whole
        ranks = None if model.sharded else model.session.process_sets["torch"]
        self._node = None if ranks is None else NodeGroup(ranks, model.key)
        self.polling: dict[int, Any] = {}
        self._polls = threading.Lock()
        self._is_built = False

    def layout(self) -> Layout:
        """Order and segments of the parameters that require gradients now, and of their copies."""
        return with_copies(self._cut(blocks_of), self.copies.of(self._laid_out()))

    def _earlier_layout(self) -> Layout:
        """The layout in which the first releases have saved these parameters."""
        return self._cut(blocks_of_whole_names)

    def _cut(self, finder: BlockFinder) -> Layout:
        fields = [field_of(name, self._part(p, p)) for name, p in self._laid_out().items()]
        if not fields:
            raise ConfigError("no parameter of this optimizer can have a gradient.")
        unnamed = fields[0].name.startswith("allreduce.noname")
        return layout_of(fields, self._segments, None if unnamed else finder)

    def _trains(self, parameter: torch.Tensor) -> bool:
        return parameter.requires_grad or id(parameter) in self.kept

    def _laid_out(self) -> dict[str, torch.Tensor]:
        """Those that are trained; while none is, all that could be, since an engine needs some."""
        trained = {name: p for p, name in self.names.items() if self._trains(p)}
        return trained or {n: p for p, n in self.names.items() if p.dtype in (*NAMES, *COMPLEX)}

    def build(self, layout: Layout, state: Mapping[str, Any] | None = None) -> None:
        """Make memory and engine for the parameters of a layout; see ``Model.build``."""
        model, by_name = self._model, self._laid_out()
        names, copies = [field.name for field in layout.fields], self.copies.of(by_name)
        tensors = [copies[n].tensor if n in copies else by_name[n] for n in names]
        if len(model.session.cluster.nodes) > 1 and model.traits.may_drift:
            require_apart(names, [*map(self._part, tensors, tensors)])
        held = (layout, tensors, model.traits.slots, self._optimizer.history)
        sent = [copies[n] for n in names if n in copies]
        memory = (
            MemoryWithCopies(*held, sent)
            if sent
            else memory_for(model.base_method, *held, self._part, self._node, model.host)
        )
        if not self._is_built:
            check_memory(model, memory, [*by_name.values()], self._optimizer.itself)
        overlaps = self._overlaps and is_worth_predicting(layout)
        model.build(layout, memory, [self._earlier_layout()], state, overlaps=overlaps)
        self._is_built = True
        self._memory = memory
        self._unfrozen = [*map(self._trains, self.names)]
        self.of_fields = [copies[n].parameter if n in copies else by_name[n] for n in names]
        self._gradients: ReadyGradients | None = None
        self._predictions: ReadyGradients | None = None
        if (
            model.traits.may_all_reduce
            and model.options.may_overlap(model.base_method)
            and not self._is_idle
        ):
            self._gradients = ReadyGradients(memory, self.of_fields)
        if overlaps and not model.base_method.needs.replicated:
            self._predictions = found = predictions_for(self._optimizer, memory, self.of_fields)
            model.tuner.overlaps_only_if_auto = self._optimizer.kind not in PREDICTED
            if found and model.traits.corrects_lr:
                found.read_groups = self._rates.groups_by_parameter
        parameters = [by_name[n] for n in names if n in by_name]
        self.exchanged = {p for p in parameters if self._trains(p)}
        self.kept = frozenset(map(id, self.exchanged if self._options.is_switched_off else ()))
        self.resting = not self.exchanged
        places = {(len(parameters) - 1) * i // (SAMPLED - 1) for i in range(SAMPLED)}
        self._sampled, self.state_loaded = [parameters[i] for i in sorted(places)], False
        self.remember()
        for p in self.exchanged if model.options.progress == "hooks" else ():
            if id(p) not in self.polling and p.requires_grad:
                self.polling[id(p)] = compat.after_accumulating(p, weakly(self._poll))

    @property
    def _is_idle(self) -> bool:
        return self._model.delegated or self._model.session.roster.stays_alone

    @property
    def _overlaps(self) -> bool:
        """Whether the method, its timing and the optimizer let rounds start during backward."""
        method, timing = self._model.base_method, self._model.options.timing
        unable = why_it_blocks(method) or why_unpredicted(self._optimizer.kind, timing, method)
        return timing in (BACKWARD, AUTO) and not (
            unable or self._is_idle or self._model.options.limit
        )

    @property
    def early(self) -> ReadyGradients | None:
        """What the next round sends during backward; None if it sends nothing."""
        method = self._model.method
        if isinstance(method, HostAllReduce):
            return None
        is_mean = GRADIENTS in method.writes
        return self._gradients if is_mean else self._predictions

    def share(self) -> None:
        """Let the node's ranks agree on what rounds have changed of a sharded model; all call."""
        if self.sharding:
            saved, self._memory.saved = self._memory.saved, set()
            self.sharding.share(saved, self.of_fields, self._memory.find)

    @property
    def changed(self) -> bool:
        """Whether parameters were added, frozen or unfrozen since the engine was built."""
        kept = self.kept  # Each step asks, so ``_trains`` is not called.
        return self._unfrozen != [p.requires_grad or id(p) in kept for p in self.names]

    def rebuild(self) -> None:
        """Make the engine anew if parameters were added, frozen or unfrozen; on all ranks."""
        if not self.changed:
            return
        self._model.drain()
        facts = {f"parameter {n!r}": self._trains(p) for p, n in self.names.items()}
        require_agreement(self._model.session.world, self._changes(), facts, _same_layers_advice())
        self.build(self.layout())

    def _changes(self) -> str:
        """What this rank has frozen and unfrozen, for the error if others have not."""
        changed = [
            f"{'trains' if p.requires_grad else 'freezes'} {name!r}"
            for p, name in self.names.items()
            if self._trains(p) != (p in self.exchanged)
        ]
        more = f" and {len(changed) - NAMED} more" if len(changed) > NAMED else ""
        listed = ", ".join(changed[:NAMED]) or "trains the same"
        return f"{RETRAINING} (rank {self._model.session.world.rank} now {listed}{more})"

    def rebuild_for(self, state: Mapping[str, Any]) -> bool:
        """Make the engine anew if parameters have changed to those of a saved state; all call.

        Returns whether it has. Unlike ``rebuild`` it changes no weight, since they were loaded.
        """
        kept, self.kept = self.kept, frozenset()  # The job that has saved it may have kept none.
        layout = self.layout()
        saved = f"{state.get('layout')}" if isinstance(state, Mapping) else ""
        fits = self.changed and saved in map(fingerprint, (layout, self._earlier_layout()))
        if gather_if_different(self._model.session.world, fits and saved, "saved layouts"):
            fits = False
        if fits:
            self.build(layout, state)
        else:
            self.kept = kept
        return fits

    def add(self, new: Sequence[torch.Tensor]) -> list[Named]:
        """Name more parameters; they are exchanged from the next ``rebuild`` on."""
        names = {id(p): name for name, p in self.offered}
        named = [(names.get(id(p), f"added.{i}"), p) for i, p in enumerate(new, len(self.names))]
        if self.sharding:
            self.sharding.update([*((name, p) for p, name in self.names.items()), *named])
        elif any(map(dtensors.is_dtensor, new)):
            raise ConfigError(
                "add_param_group: these parameters are sharded (DTensor), and the optimizer had "
                "none such when it was wrapped. Wrap a new optimizer for all parameters."
            )
        self.names.update((p, name) for name, p in named)
        self.known.update(map(id, new))
        return named

    def drop(self, ids: set[int]) -> None:
        """Train these parameters no more."""
        for key in ids & self.polling.keys():
            self.polling.pop(key).remove()
        for parameter in [p for p in self.names if id(p) in ids]:
            del self.names[parameter]

    def remember(self) -> None:
        """Take a sample of the weights as gossip leaves them."""
        parts = self._sample()
        if isinstance(self._memory, DeviceMemory):  # One operation copies them all.
            self._seen = [*torch._foreach_mul(parts, 1)]
        else:
            self._seen = [part.clone() for part in parts]

    def notice_load(self) -> None:
        """Forget the exchange in flight if other weights came with a state of the optimizer.

        If a program saves and loads the same weights, the exchange must be merged.
        """
        if not self.state_loaded:
            return
        self.state_loaded = False
        pairs = zip(self._sample(), self._seen, strict=True)
        # The model may have moved to another device meanwhile.
        if any(not torch.equal(now.to(seen.device), seen) for now, seen in pairs):
            self._model.replaced()

    def _sample(self) -> list[torch.Tensor]:
        return [_first_values(dtensors.local(parameter).detach()) for parameter in self._sampled]

    def _poll(self, _: torch.Tensor) -> None:
        # A model on several devices has a backward thread for each.
        if self._polls.acquire(blocking=False):
            try:
                self._model.engine.poll()
            finally:
                self._polls.release()


def compared(named: Sequence[Named], segments: Segments) -> dict[str, object]:
    """Facts of the parameters by name, each of which must have the same text on every rank."""
    facts: dict[str, object] = {
        "segments": segments if not callable(segments) else "a function",
        "the number of parameters": len(named),
    }
    for name, p in named:
        kind = " sharded (DTensor)" * dtensors.is_dtensor(p)
        facts[f"parameter {name!r}"] = f"{tuple(p.shape)} {p.dtype} grad={p.requires_grad}{kind}"
    # What is matched by place (an optimizer's state, bundles, the address space) needs it.
    return facts | {f"the name of parameter {i}": name for i, (name, _) in enumerate(named)}


def require_same_placement(
    current: Session, parameters: Iterable[torch.Tensor], *, world: bool
) -> None:
    """Compare how parameters are spread over devices; all ranks must call.

    Gradients are averaged device by device, so only ranks that average together must be alike.

    Args:
        current: the running session.
        parameters: of this rank.
        world: whether all ranks average together, and not those of each node.

    Raises:
        ConfigError: on every rank; names two ranks that differ.
    """
    if not world and max(current.cluster.node_sizes) == 1:
        return
    mine = _devices(parameters)
    every = current.collectives.with_same_ranks(
        lambda ranks: gather_values(ranks, mine, "the ranks' devices")
    )
    for first, *others in (range(len(every)),) if world else current.cluster.nodes:
        for rank in others:
            if every[rank] != every[first]:
                raise ConfigError(
                    f"{name_of('DistributedOptimizer')}: rank {rank} and rank {first} average "
                    f"their gradients, and differ in the devices of parameters: rank {rank} has "
                    f"{every[rank]}, rank {first} has {every[first]}. Give them the same "
                    "device_map, or one device each."
                )


def _devices(parameters: Iterable[torch.Tensor]) -> str:
    """How parameters are spread, whatever a rank's devices are called: ``"0 0 1"`` over two."""
    seen: dict[torch.device, int] = {}
    places = [seen.setdefault(p.device, len(seen)) for p in parameters]
    return " ".join(map(str, places)) if len(seen) > 1 else "one"


def require_own_cards(current: Session, parameters: Iterable[torch.Tensor], *, world: bool) -> None:
    """Compare the cards of the ranks whose gradients Horovod averages; all ranks must call.

    NCCL takes a card once, or hangs.

    Args:
        current: the running session.
        parameters: of this rank.
        world: whether it averages those of all ranks, and not those of each node.

    Raises:
        ConfigError: on every rank; names two ranks and their card.
    """
    if not world and max(current.cluster.node_sizes) == 1:
        return
    devices = dict.fromkeys(parameter.device for parameter in parameters)
    mine = "\n".join(map(cuda.name_of, devices)) if horovod.nccl_built() else ""
    what = "comparing the ranks' GPUs"
    every = current.collectives.with_same_ranks(lambda ranks: ranks.allgather(mine.encode(), what))
    for ranks in (tuple(range(len(every))),) if world else current.cluster.nodes:
        users: dict[tuple[int, str], int] = {}
        for rank in ranks:
            # A model on several cards is averaged card by card.
            for place, card in enumerate(every[rank].decode().splitlines()):
                if card and (other := users.setdefault((place, card), rank)) != rank:
                    raise _shared_gpu(other, rank, card)


def _shared_gpu(first: int, second: int, gpu: str) -> ConfigError:
    local_rank = either(horovod="hvd.local_rank()", attach='int(os.environ["LOCAL_RANK"])')
    init = either(
        horovod='hvd.init(node_size=1, horovod_scope="node")', attach="ddp.init(node_size=1)"
    )
    return ConfigError(
        f"{name_of('DistributedOptimizer')}: ranks {first} and {second} average their gradients "
        f"with NCCL, which refuses two ranks on one GPU, and both use {gpu}. Call "
        f"torch.cuda.set_device({local_rank}) before the model is made. To share a GPU, call "
        f"{init}."
    )


def _first_values(tensor: torch.Tensor) -> torch.Tensor:
    if not tensor.is_contiguous():  # ``reshape`` would copy all of it, as with channels_last
        tensor = tensor[: VALUES // tensor[0].numel() + 1]
    return tensor.reshape(-1)[:VALUES]
