"""What ``optimizer.gossip`` offers to users of PyTorch; what happens when is in ``events``."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch.utils.hooks import RemovableHandle

from gossip_hvd.adapter.checks.merged_model import checking_merge
from gossip_hvd.adapter.effects import Arguments
from gossip_hvd.adapter.front import Gossip
from gossip_hvd.adapter.model import Callbacks, Model
from gossip_hvd.adapter.option_facts import facts_of
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.adapter.registry import run_all_pending
from gossip_hvd.advice import either, name_of
from gossip_hvd.auto.guards.weight_edits import WeightEdits
from gossip_hvd.buffer.blocks import Segments
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.saving.checking import fingerprint
from gossip_hvd.errors import CheckpointError
from gossip_hvd.job.agreement import require_agreement
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.job.context import Session
from gossip_hvd.methods import Method
from gossip_hvd.torch.core.checks.masks import require_equal_masks, untrained_beside
from gossip_hvd.torch.core.hooks.wrapped import WrappedOptimizer
from gossip_hvd.torch.core.operations.dtensors import is_dtensor, refuse_fsdp1
from gossip_hvd.torch.core.reduction.gradients import Named
from gossip_hvd.torch.core.reduction.host_library import connect_host
from gossip_hvd.torch.core.reduction.reducers import ReductionOptions
from gossip_hvd.torch.core.step.events import Training
from gossip_hvd.torch.core.step.examination import Examination
from gossip_hvd.torch.core.step.parameters import (
    compared,
    require_own_cards,
    require_same_placement,
)
from gossip_hvd.torch.core.step.prediction import Predictions
from gossip_hvd.torch.core.step.sharding import require_shardable


class TorchGossip(Gossip):
    """The gossip of one PyTorch optimizer; reached as ``optimizer.gossip``.

    Args:
        current: the running session.
        optimizer: to be followed; it is given hooks and attributes.
        named: every parameter that it trains, with its name.
        reduction: how gradients are averaged over the node.
        options: of the engine.
        method: how the nodes train together.
        segments: how to cut the model.
        offered: all names that the user gave, also of parameters that the optimizer may yet get.
        weight_copies: see ``DistributedOptimizer``.

    Example:
        >>> model = torch.nn.Linear(2, 1)
        >>> optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
        >>> optimizer.gossip.round, optimizer.gossip.bytes_sent
        (0, 0)
    """

    def __init__(
        self,
        current: Session,
        optimizer: torch.optim.Optimizer,
        named: Sequence[Named],
        reduction: ReductionOptions,
        options: EngineOptions,
        method: Method,
        segments: Segments,
        offered: Sequence[Named] = (),
        weight_copies: str | Iterable[str] | None = None,
    ) -> None:
        # What the optimizer is like.
        refuse_fsdp1(p for _, p in named)
        wrapped = WrappedOptimizer(optimizer)
        examination = Examination(wrapped, method, options, weight_copies)
        method = examination.facts.fit_method(method)
        options = examination.facts.fit_options(options, method)
        # All ranks agree on it.
        # Ranks may take equally many steps with different passes, as they may under Horovod.
        planned = options.limit or sample_weight_of(current).accumulation_differs
        facts = {
            "method": method,
            **facts_of(options),
            "optimizer": examination.facts.name,
            "reduction": replace(reduction, backward_passes_per_step=1) if planned else reduction,
            **compared(named, segments),
            "weight_copies": examination.copy_keys,
        }
        run_all_pending()
        require_agreement(current.world, name_of("DistributedOptimizer"), facts)
        how = reduction.compression, reduction.gradient_predivide_factor
        given = Arguments.of(*how, reduction.groups, segments)
        sharded = any(is_dtensor(p) for _, p in named)
        merging = either(
            horovod="hvd.average_parameters(model)", attach="gossip.average_parameters()"
        )

        def make_model(callbacks: Callbacks) -> Model:
            model = Model(
                current, method, options, given, callbacks, merging=merging, sharded=sharded
            )
            if sharded:
                require_shardable(model, reduction.op, examination.copy_keys)
            require_same_placement(current, (p for _, p in named), world=model.delegated)
            require_own_cards(current, (p for _, p in named), world=model.delegated)
            compresses = given.compression != "none"
            connect_host(model, [p for _, p in named], reduction.op, compresses=compresses)
            return model

        # From now on its reductions and steps are followed.
        self._training = Training(make_model, wrapped, named, reduction, segments, examination)
        self._model = self._training.model
        self._training.parameters.offered = offered
        self._training.attach(self)

    def report_loss(self, loss: float | torch.Tensor) -> None:
        """Report the loss of this step, before ``backward``, to a method that adapts to it.

        The method gets the mean over the ranks of the node that report a loss. A method that does
        not need it ignores it. If the job is observed, this rank's loss is logged too.

        Args:
            loss: of this rank's batch: a number, or a tensor of one element of any dtype.

        Example:
            >>> model = torch.nn.Linear(2, 1)
            >>> optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
            >>> loss = model(torch.ones(4, 2)).square().mean()
            >>> optimizer.gossip.report_loss(loss)
            >>> loss.backward()
            >>> optimizer.step()
        """
        if self.method.needs_loss:
            self._training.loss.report(loss)
        if self._model.session.observation is not None:
            self._model.session.observation.log(loss=loss)

    def no_sync(self) -> contextlib.AbstractContextManager[None]:
        """Accumulate gradients without averaging them, as in DDP's ``no_sync``.

        Returns:
            A context manager. Backward passes inside it are not reductions; the first backward
            after it averages the accumulated gradients.

        Example:
            >>> model = torch.nn.Linear(2, 1)
            >>> optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
            >>> with optimizer.gossip.no_sync():
            ...     model(torch.ones(4, 2)).sum().backward()
            >>> model(torch.ones(4, 2)).sum().backward()
            >>> optimizer.step()
        """
        return self._training.reduction.paused()

    def after_mixing(self, function: Callable[[], object]) -> RemovableHandle:
        """Keep a constraint that a mean breaks, such as rows of length 1; on all ranks alike.

        Args:
            function: changes the weights in place. It is called without gradients at the end of
                every step, and whenever ``drain`` or ``average_parameters`` has mixed them.

        Returns:
            A handle whose ``remove()`` ends the calls.

        Example:
            >>> rows = torch.nn.Embedding(5, 3).weight
            >>> optimizer = hvd.DistributedOptimizer(torch.optim.SGD([rows], lr=0.1))
            >>> handle = optimizer.gossip.after_mixing(lambda: rows.div_(rows.norm(2, 1, True)))
            >>> optimizer.step()
            >>> round(rows[0].norm().item(), 4)
            1.0
        """
        self._training.checks.remove(WeightEdits)  # The script has provided for its constraint.
        return self._training.projections.add(function)

    def average_parameters(self, *, check_masks: bool = True, exact: bool = False) -> None:
        """Replace the weights on all nodes by their mean, with equal bits; all ranks must call.

        Every node has the same weight in the mean, whatever its number of ranks.

        Args:
            check_masks: whether to compare the pruning masks of the modules that hold the weights.
                A model that was made before ``init``, or copied as a whole, needs
                ``hvd.average_parameters(model)`` for this, unless ``prune`` has changed it since.
            exact: with ``recipe="sparse"``, whether to send all weights for their mean. Otherwise
                all nodes take the model that they share, and send nothing.

        Raises:
            ConfigError: on every rank, before weights change, if ranks have different masks.

        Example:
            >>> model = torch.nn.Linear(2, 1)
            >>> optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
            >>> optimizer.gossip.average_parameters()
        """
        run_all_pending()
        if check_masks and not (
            self._model.ended or self._model.broken or self._model.engine.alone
        ):
            shapes = {p.shape for p in self._training.parameters.exchanged}
            require_equal_masks(untrained_beside(self._training.parameters.names), shapes)
        kept_rows = self._training.projections.averaging(self._training.parameters.names)
        with checking_merge(self._model, exact=exact), kept_rows:
            super().average_parameters(exact=exact)

    def drain(self) -> None:  # noqa: D102 - inherits its text
        with self._training.projections.draining(self._training.parameters.names):
            super().drain()

    def consensus_distance(self) -> float:  # noqa: D102 - inherits its text
        with self._training.projections.draining(self._training.parameters.names):
            return super().consensus_distance()

    def trains(self, parameter: torch.Tensor) -> bool:
        """Whether this parameter is gossiped.

        Args:
            parameter: of any model.

        Returns:
            True if it is exchanged with other nodes; freezing it counts after the next backward.

        Example:
            >>> model = torch.nn.Linear(2, 1)
            >>> optimizer = hvd.DistributedOptimizer(torch.optim.SGD([model.weight], lr=0.1))
            >>> optimizer.gossip.trains(model.weight), optimizer.gossip.trains(model.bias)
            (True, False)
        """
        return parameter in self._training.parameters.exchanged

    def state_dict(self, *, drain: bool = False) -> dict[str, Any]:
        """What this rank's gossip needs to continue after a restart; for ``torch.save``.

        Every rank saves its own, between two steps, together with model and optimizer.

        Args:
            drain: complete the exchange in flight first; all ranks must call.

        Returns:
            Numbers, strings, lists and flat tensors of dtype ``uint8``.

        Example:
            >>> model = torch.nn.Linear(2, 1)
            >>> optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
            >>> state = optimizer.gossip.state_dict()
            >>> optimizer.gossip.load_state_dict(state)
        """
        self._training.parameters.notice_load()
        state: dict[str, Any] = _arrays_as(torch.from_numpy, super().state_dict(drain=drain))
        if isinstance(early := self._training.parameters.early, Predictions):
            state["prediction"] = early.saved()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from what ``state_dict`` returned; all ranks must call, each with its own.

        Load model and optimizer first: an exchange that was in flight is sent again at once.

        Args:
            state: as returned by ``state_dict``.

        Raises:
            CheckpointError: on every rank, where one rank's state is damaged or does not fit, or
                where ranks have states of different rounds.

        Example:
            >>> model = torch.nn.Linear(2, 1)
            >>> optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
            >>> optimizer.gossip.load_state_dict(optimizer.gossip.state_dict())
            >>> optimizer.gossip.round
            0
        """
        plain = _arrays_as(_bytes_of, state)
        try:
            super().load_state_dict(plain)
        except CheckpointError:  # on all ranks
            if not self._training.parameters.rebuild_for(plain):
                if not self._model.options.limit:
                    raise
                plain = _in_layout_of(self._model.engine, plain)
            super().load_state_dict(plain)
        if isinstance(early := self._training.parameters.early, Predictions):
            own = state["rank"] == self._model.engine.rank
            early.restore(state.get("prediction") if own else None)


def _in_layout_of(engine: Engine, plain: Any) -> Any:
    """Return a saved state as if it had this engine's layout, for the default and the baseline.

    A script may freeze a layer before or after it restores, as under Horovod. An all-reduce needs
    nothing that is kept for a parameter: it learns the running RMS again.
    """
    layout = fingerprint(engine.layout)
    is_state = isinstance(plain, Mapping) and isinstance(plain.get("state"), Mapping)
    if not is_state or plain.get("layout", layout) == layout:
        return plain  # It is refused again, for another cause.
    state = {**plain["state"], "segments": engine.state.segments}
    return {k: v for k, v in plain.items() if k != "rms"} | {"layout": layout, "state": state}


def _arrays_as(convert: Callable[[Any], Any], value: Any) -> Any:
    """Nested state with every array or tensor converted."""
    if isinstance(value, Mapping):
        return {key: _arrays_as(convert, inner) for key, inner in value.items()}
    return convert(value) if isinstance(value, torch.Tensor | np.ndarray) else value


def _bytes_of(tensor: Any) -> Any:
    """A flat tensor of bytes as an array; anything else as it is, to be refused by name."""
    plain = isinstance(tensor, torch.Tensor) and tensor.dtype == torch.uint8
    return tensor.detach().to("cpu", copy=True).numpy() if plain else tensor
