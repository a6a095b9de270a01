"""``TorchState``: training state that is saved, restored and synchronised together."""

from __future__ import annotations

from typing import Any

import torch
from horovod.common.elastic import ObjectState
from horovod.torch.elastic import state as horovods
from horovod.torch.elastic.sampler import ElasticSampler
from horovod.torch.elastic.state import StateHandler

from gossip_hvd.adapter.elastic import JoiningState
from gossip_hvd.checkpoint.serializer import StateSerializer
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.torch.core.model.resuming import (
    TorchLoopState,
    has_state,
    load_part,
    missing_from,
    steps_of,
)
from gossip_hvd.torch.core.model.saved import FORMAT
from gossip_hvd.torch.horovod_api.functions import (
    broadcast_object,
    broadcast_optimizer_state,
    broadcast_weights,
)

__all__ = [
    "ModelStateHandler",
    "OptimizerStateHandler",
    "SamplerStateHandler",
    "StateHandler",
    "TorchState",
    "get_handler_registry",
    "set_handler_registry",
]


class ModelStateHandler(horovods.ModelStateHandler):  # type: ignore[misc]
    """Saves, restores and synchronises a model."""

    def sync(self) -> None:
        """Load the weights of rank 0."""
        broadcast_weights(self.value.state_dict(), root_rank=0)
        self.save()


class OptimizerStateHandler(horovods.OptimizerStateHandler):  # type: ignore[misc]
    """Saves, restores and synchronises an optimizer."""

    def sync(self) -> None:
        """Load the state of rank 0."""
        broadcast_optimizer_state(self.value, root_rank=0)
        self.save()


class SamplerStateHandler(horovods.SamplerStateHandler):  # type: ignore[misc]
    """Saves, restores and synchronises a sampler."""

    def sync(self) -> None:
        """Load the state of rank 0."""
        self.value.load_state_dict(broadcast_object(self.value.state_dict()))
        self.save()


class StatefulHandler(SamplerStateHandler):
    """Saves, restores and synchronises anything else that has a state, such as a schedule."""


Registry = list[tuple[type, type[StateHandler]]]
_registry: Registry = [
    (torch.nn.Module, ModelStateHandler),
    (torch.optim.Optimizer, OptimizerStateHandler),
    (ElasticSampler, SamplerStateHandler),
]


def get_handler_registry() -> Registry:
    """Pairs of a type and its handler; the first type that fits a value counts."""
    return _registry


def set_handler_registry(registry: Registry) -> None:
    """Replace the pairs that ``get_handler_registry`` returns."""
    global _registry
    _registry = registry


class TorchState(JoiningState, horovods.TorchState):  # type: ignore[misc]
    """Model, optimizer and other values that are saved, restored and synchronised together.

    ``save`` keeps a copy in memory, ``restore`` returns to it, and ``sync`` loads the values of
    rank 0 on all ranks; on machines that meet by address, those of the machine that is furthest.
    Every argument becomes an attribute.

    With ``on_node_loss="continue"``, nodes join a running job where all ranks call ``commit``, or
    ``check_host_updates``, which keeps no copy. Call it at the end of each step, when the counters
    are those of the next one: then ``hvd.elastic.run`` calls the training function again on all
    ranks. The functions of ``register_reset_callbacks`` are called there if nodes have come or
    gone; they must not communicate. The state must hold all that a new node needs: the model, the
    optimizer, and the schedule of its learning rate.

    Args:
        model: a model, or None.
        optimizer: an optimizer, or None.
        kwargs: further values by name: models, optimizers, samplers and anything that can be
            pickled.

    Example:
        >>> state = hvd.elastic.TorchState(torch.nn.Linear(3, 2), epoch=0)
        >>> state.epoch = 5
        >>> state.restore()
        >>> state.epoch
        0
    """

    def __init__(
        self,
        model: torch.nn.Module | None = None,
        optimizer: torch.optim.Optimizer | None = None,
        **kwargs: Any,
    ) -> None:
        handlers, others = {}, {}
        for name, value in {**kwargs, "model": model, "optimizer": optimizer}.items():
            other = StatefulHandler if has_state(value) else None
            handler = next((h for known, h in _registry if isinstance(value, known)), other)
            if handler is None:
                others[name] = value
            else:
                handlers[name] = handler(value)
        self._handlers = handlers
        for name in handlers:
            setattr(self, name, handlers[name].value)
        ObjectState.__init__(
            self,
            bcast_object=broadcast_object,
            get_rank=lambda: session.current().world.rank,
            **others,
        )

    def _optimizer_steps(self) -> int:
        values = (handler.value for handler in self._handlers.values())
        optimizers = (one for one in values if isinstance(one, torch.optim.Optimizer))
        return max(map(steps_of, optimizers), default=0)

    def _serializer(self) -> StateSerializer:
        return StateSerializer(FORMAT, self._collect, self._load)

    def _require_whole(self) -> None:
        if missing := missing_from([getattr(self, name) for name in self._handlers]):
            raise ConfigError(
                f"TorchState lacks {missing}, and a node that joins this job needs it: "
                "TorchState(model, optimizer, schedule=schedule, …)."
            )

    def _divide_again(self) -> None:
        for handler in self._handlers.values():
            if isinstance(handler.value, ElasticSampler):
                handler.value.reset()

    def _collect(self) -> dict[str, Any]:
        """All values, as a new node needs them."""
        names = {**self._handlers, **self._saved_state}
        values = {name: getattr(self, name) for name in names}
        stateful = TorchLoopState({n: v for n, v in values.items() if has_state(v)})
        return values | dict(stateful.collect())

    def _load(self, values: dict[str, Any]) -> None:
        for name, value in values.items():
            mine = getattr(self, name)
            if has_state(mine):
                load_part(mine, value)
            else:
                setattr(self, name, value)
