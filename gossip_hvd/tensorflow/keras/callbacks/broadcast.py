"""``BroadcastGlobalVariablesCallback``: all ranks start with the weights of one."""

from __future__ import annotations

import weakref
from typing import Any

from gossip_hvd import messages
from gossip_hvd.adapter.first_meeting import announce_broadcast
from gossip_hvd.adapter.variables.training import backend_variable
from gossip_hvd.job import session
from gossip_hvd.job.agreement import digest, gather_values
from gossip_hvd.tensorflow.keras.callbacks.base import (
    Callback,
    built,
    hash_of_weights,
    optimizers_of,
    use_loaded_statistics,
)
from gossip_hvd.tensorflow.keras.layers import require_same_tables
from gossip_hvd.tensorflow.keras.nesting import unnamed_state, variables_of
from gossip_hvd.tensorflow.variables import broadcast_with_state, without_tables

_trained: weakref.WeakSet[Any] = weakref.WeakSet()
"""Models that have ended a ``fit`` unmerged; another ``compile`` drops the gossip that knows it."""


class BroadcastGlobalVariablesCallback(Callback):
    """Start training with the same model and optimizer on all ranks: those of one rank.

    Variables are overwritten when training begins. If the model is not built yet, its built layers
    are broadcast then, and all variables after the first batch. Vocabularies and other tables of
    layers are compared.

    In a later ``fit`` it broadcasts again, unless all ranks go on with the weights that the last
    one has left: a broadcast would then discard what the other nodes have learned. If it does
    discard replicas that were not merged, it warns once.

    Args:
        root_rank: the rank, among all ranks, whose values are kept.
        device: Horovod's argument; without effect.
        local_variables: a variable, or a list of variables, that are not broadcast.

    Example:
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile(hvd.DistributedOptimizer("sgd"), "mse")
        >>> callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(root_rank=0)]
        >>> history = model.fit(np.ones((8, 4)), np.ones((8, 2)), callbacks=callbacks, verbose=0)
    """

    def __init__(self, root_rank: int, device: str = "", local_variables: Any = None) -> None:
        super().__init__()
        self.root_rank = root_rank
        self.broadcast_done = False
        self._left_behind: bytes | None = None
        # A TensorFlow variable is iterable too, over its rows.
        single = hasattr(local_variables, "assign")
        self._local = [local_variables] if single else list(local_variables or ())

    def register_local_var(self, var: Any) -> None:
        """Do not broadcast this variable."""
        self._local.append(var)

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Broadcast what is built, unless the model just goes on."""
        trained = self.model in _trained or _unmerged(self.model)
        now = hash_of_weights(self.model) if trained or self._left_behind else b""
        existing = self._shared(_weights_of_built_layers(self.model))
        shapes = digest(f"{tuple(v.shape)}".encode() for v in existing)
        mine = now == self._left_behind, now.decode(), built(self.model), shapes
        answers = gather_values(session.current().world, mine, type(self).__name__)
        unchanged, hashes, are_built, all_shapes = zip(*answers, strict=True)
        self.broadcast_done = all(unchanged)
        if self.broadcast_done:
            return
        if trained and len(set(hashes)) > 1:
            self._warn_of_lost_replicas()
        if all(are_built):
            self._broadcast()
            return
        if existing and len(set(all_shapes)) == 1:
            broadcast_with_state(existing, self.root_rank)
        announce_broadcast(self.root_rank)

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Broadcast after the first batch, if that has built the model."""
        self._broadcast()

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        """Remember the weights, to recognise them in a later ``fit``."""
        announce_broadcast(None)
        self._left_behind = hash_of_weights(self.model)
        if _unmerged(self.model):
            _trained.add(self.model)

    def _warn_of_lost_replicas(self) -> None:
        messages.warn(
            "broadcast after training",
            f"this model has trained before, and {type(self).__name__} broadcasts the weights "
            f"of rank {self.root_rank}. That discards the other nodes' replicas, which differ "
            "from them. To keep what they have learned, first call "
            "hvd.average_variables(model.weights), or leave the broadcast out of later fits.",
            where="rank_0",
            once_for=self,
        )

    def _broadcast(self) -> None:
        if self.broadcast_done:
            return
        require_same_tables(self.model, type(self).__name__)
        optimizers = optimizers_of(self.model).values()
        everything = [*self.model.variables, *(v for one in optimizers for v in variables_of(one))]
        state = [v for one in optimizers for v in unnamed_state(one)]
        broadcast_with_state(self._shared(everything), self.root_rank, state)
        announce_broadcast(None)
        use_loaded_statistics(self.model)
        self.broadcast_done = True

    def _shared(self, variables: list[Any]) -> list[Any]:
        """Return each of these variables once, without the local ones."""
        left_out = {id(backend_variable(v)) for v in self._local}
        return [*{id(v): v for v in variables if id(backend_variable(v)) not in left_out}.values()]


def _weights_of_built_layers(model: Any) -> list[Any]:
    """Return those that exist so far. A model that only holds networks, as a GAN, is not built."""
    layers = [layer for layer in model._flatten_layers() if layer.built]
    return without_tables(weight for layer in layers for weight in layer.weights)


def _unmerged(model: Any) -> bool:
    gossips = (getattr(one, "gossip", None) for one in optimizers_of(model).values())
    return any(gossip is not None and not gossip.merged for gossip in gossips)
