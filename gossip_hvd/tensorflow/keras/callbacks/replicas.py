"""``GossipCallback``: numbers about the gossip in the logs, and other times for the merges."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

from gossip_hvd.adapter.distance_estimate import estimate_distance
from gossip_hvd.adapter.variables.front import training_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.observe.model import period_of
from gossip_hvd.tensorflow.keras.callbacks.base import Callback, gossip_of, hash_of_weights
from gossip_hvd.tensorflow.keras.scored import scored, values_of
from gossip_hvd.tensorflow.variables import assign, average_variables, without_tables


class GossipCallback(Callback):
    """Log what gossip does in an epoch, and say when the replicas are merged into one model.

    It adds these numbers to the logs of each epoch, where ``History`` and, if it comes later in the
    list, ``TensorBoard`` find them:

    - ``consensus_distance``: Ξ = √((1/n) Σᵢ ‖xᵢ − x̄‖²) over the weights xᵢ of the n nodes,
      estimated within about a tenth. An exchange in flight is not applied first, as it is by the
      exact ``optimizer.gossip.consensus_distance()``;
    - ``gossip_rounds``: exchanges with other nodes;
    - ``gossip_megabytes``: sent by this rank, in 10⁶ bytes;
    - ``gossip_seconds``: by which exchanges made the training steps longer;
    - ``gossip_period``: steps between exact averages, for methods that have one.

    A merge is that of ``average_variables``: of the non-trainable weights it averages running
    statistics, and takes rank 0's values of all others.

    If a later callback gives the ranks different weights when training ends, as
    ``EarlyStopping(restore_best_weights=True)`` does, they are merged once more.

    If the job is observed (``hvd.observe``), the logs of each epoch are part of the observation.

    Args:
        merge: when to replace all replicas by their mean: ``"auto"``, before ``fit`` validates or
            saves and when it ends, as without this callback; ``"end"``, only when training ends; a
            number k, also before the validation of every k-th epoch; None, never.
        restore: whether replicas go on with their own weights after such a validation.
            ``ModelCheckpoint`` and ``EarlyStopping`` still get the weights that were validated.
        distance: whether to estimate the consensus distance; each node sends 1 to 3 kB an epoch.

    Raises:
        ConfigError: for another ``merge``.

    Example:
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile(hvd.DistributedOptimizer("sgd"), "mse")
        >>> callbacks = [hvd.callbacks.GossipCallback()]
        >>> history = model.fit(np.ones((8, 4)), np.ones((8, 2)), callbacks=callbacks, verbose=0)
        >>> "gossip_rounds" in history.history
        True
    """

    def __init__(
        self,
        merge: Literal["auto", "end"] | int | None = "auto",
        restore: bool = False,
        distance: bool = True,
    ) -> None:
        super().__init__()
        number = isinstance(merge, int) and not isinstance(merge, bool) and merge >= 1
        if merge not in ("auto", "end", None) and not number:
            raise ConfigError(
                f"merge={merge!r}: expected 'auto', 'end', a number of epochs, or None."
            )
        self.merge, self.restore, self.distance = merge, restore, distance
        self._epoch: int | None = None
        self._kept: tuple[list[Any], Callable[[], None]] | None = None
        self._before = (0, 0, 0.0)
        self._distance: float | None = None
        self.merged: bytes | None = None

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Check that replicas can be restored, if that is wanted."""
        if self.restore:  # The state that is kept belongs to the nodes of that moment.
            session.current().roster.keep_nodes("GossipCallback(restore=True)")

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Remember the counters at the beginning of the epoch."""
        self._epoch = epoch
        scored.pop(self.model, None)
        self._before = self._counters()

    def on_test_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Merge before the validation of every k-th epoch."""
        due = isinstance(self.merge, int) and self._epoch is not None
        if due and (self._epoch + 1) % self.merge == 0:  # type: ignore[operator]
            self.measure_distance()
            if self.restore:
                self.model.optimizer.gossip.drain()
                engine = training_of(self.model.optimizer.gossip).model.engine
                self._kept = values_of(self._replica()), engine.keep_replica_state()
            average_variables(self.model.weights)

    def on_test_end(self, logs: dict[str, Any] | None = None) -> None:
        """Restore the replicas, if ``restore`` is set."""
        if self._kept is not None:
            kept, restore_state = self._kept
            restore_state()
            scored[self.model] = values_of(without_tables(self.model.weights))
            assign(self._replica(), kept)
            self.model.optimizer.gossip.merged = False
            self._kept = None

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Add the numbers of this epoch's gossip to the logs."""
        gossip = gossip_of(self.model)
        self._epoch = None
        if logs is None or gossip is None or not gossip.begun:
            return
        if (observation := session.current().observation) is not None:
            # It takes single numbers only, and measures the gossip itself.
            observation.log(**{name: v for name, v in logs.items() if _is_number(v)})
        if self._distance is None:
            self.measure_distance()
        rounds, sent, seconds = (
            now - then for now, then in zip(self._counters(), self._before, strict=True)
        )
        if self._distance is not None:
            logs["consensus_distance"] = self._distance
        logs["gossip_rounds"] = rounds
        logs["gossip_megabytes"] = sent / 1e6
        logs["gossip_seconds"] = seconds
        if (period := period_of(training_of(gossip).model.engine)) is not None:
            logs["gossip_period"] = period
        self._distance = None

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        """Replace all replicas by their mean."""
        scored.pop(self.model, None)
        if self.merge not in ("auto", None) and session.current().world.size > 1:
            average_variables(self.model.weights)
            self.merged = hash_of_weights(self.model)

    def _replica(self) -> list[Any]:
        """All variables that a merge changes."""
        return [
            *without_tables(self.model.weights),
            *training_of(self.model.optimizer.gossip).copies,
        ]

    def measure_distance(self) -> None:
        """Estimate the consensus distance, if that is wanted."""
        gossip = gossip_of(self.model)
        if not (self.distance and gossip is not None and gossip.begun):
            return
        training = training_of(gossip)
        names = [field.name for field in gossip.layout.fields if field.name in training.named]
        variables = [*(training.named[name] for name in names), *training.copies]
        self._distance = estimate_distance(
            session.current(), lambda: (one.numpy() for one in variables)
        )

    def _counters(self) -> tuple[int, int, float]:
        """Rounds, bytes sent and seconds of the gossip so far."""
        gossip = gossip_of(self.model)
        if gossip is None or not gossip.begun:
            return 0, 0, 0.0
        return gossip.round, gossip.bytes_sent, gossip.seconds


class MergeAgain(Callback):
    """The last callback of a ``fit``: merges again if a callback has undone the final merge.

    ``EarlyStopping(restore_best_weights=True)`` does, if it comes after the one that merges.

    Args:
        merging: the callback that merges when training ends; its ``merged`` is the weights' hash.
    """

    def __init__(self, merging: Any) -> None:
        super().__init__()
        self._merging = merging

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        """Merge if any rank has changed its weights since the merge, and they differ now."""
        if self._merging.merged is None:
            return
        current, now = session.current(), hash_of_weights(self.model)
        mine = bytes([now != self._merging.merged]) + now
        with current.patient():  # A callback may have saved the model on one rank.
            every = current.world.allgather(mine, "the weights at the end of fit")
        if any(one[0] for one in every) and len({one[1:] for one in every}) > 1:
            gossip = gossip_of(self.model)
            if gossip is not None and gossip.begun and gossip.method.needs.shared:
                gossip.average_parameters(exact=True)  # The shared model has the later weights.
            average_variables(self.model.weights)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) or getattr(value, "shape", None) == ()
