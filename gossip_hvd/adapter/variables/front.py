"""What ``optimizer.gossip`` offers to users of Keras and TensorFlow."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from dataclasses import astuple
from typing import Any

from gossip_hvd.adapter.checks.merged_model import checking_merge
from gossip_hvd.adapter.front import Gossip
from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.trust import Trust
from gossip_hvd.adapter.variables.training import VariablesTraining

_fronts: weakref.WeakValueDictionary[int, VariablesGossip] = weakref.WeakValueDictionary()


class VariablesGossip(Gossip):
    """The gossip of one optimizer or tape: ``optimizer.gossip``, ``hvd.gossip_of(variables)``."""

    def __init__(self, training: VariablesTraining) -> None:
        self._model, self._training = training.model, training

    @property
    def begun(self) -> bool:
        """Whether the variables are known, which they are from the first step on."""
        return self._training.begun

    @property
    def merged(self) -> bool:
        """Whether all nodes have equal weights: no round has run since they were made equal.

        Ranks that share one gradient stay equal, unless their hyperparameters are found to differ.
        """
        return self._training.merged

    @merged.setter
    def merged(self, value: bool) -> None:
        self._training.merged = value

    @property
    def seconds(self) -> float:
        """Time that training steps have spent in rounds, including waits."""
        return self._training.seconds

    def average_parameters(self, *, exact: bool = False) -> None:
        """Replace the weights on all nodes by their mean, with equal bits; all ranks must call.

        Every node has the same weight in the mean, whatever its number of ranks.

        Args:
            exact: with ``recipe="sparse"``, whether to send all weights for their mean. Otherwise
                all nodes take the model that they share, and send nothing.

        Example:
            >>> import keras, gossip_hvd.keras as hvd
            >>> weights = keras.Variable([1.0, 2.0])
            >>> optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1))
            >>> optimizer.apply([keras.ops.ones(2)], [weights])
            >>> optimizer.gossip.average_parameters()
        """
        with checking_merge(self._model, exact=exact):
            super().average_parameters(exact=exact)
            self._training.averaged()

    def drain(self) -> None:  # noqa: D102 - inherits its text
        self._training.drain()

    def consensus_distance(self) -> float:  # noqa: D102 - inherits its text
        self.drain()
        return super().consensus_distance()

    def state_dict(self, *, drain: bool = False) -> dict[str, Any]:  # noqa: D102 - inherits its text
        state = super().state_dict(drain=drain)
        if overlap := self._training.overlap:
            state["prediction"] = [float(number) for number in astuple(overlap.source.trust)]
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:  # noqa: D102 - inherits its text
        super().load_state_dict(state)
        self.merged = self.round == 0
        if overlap := self._training.overlap:
            overlap.source.trust = Trust.restored(state.get("prediction"))

    def _resuming(self) -> Model:
        """Return the model for loading a state; no round runs, as it would change the weights."""
        optimizer = self._training.optimizer()
        if not self.begun and optimizer is not None and optimizer.built:
            optimizer.begin()
        return self._model

    def trains(self, variable: Any) -> bool:
        """Tell whether this optimizer or tape gossips a variable.

        Args:
            variable: a variable of Keras or the framework.

        Returns:
            True if it does; False also before the first step, when no variable is known.

        Example:
            >>> import keras, gossip_hvd.keras as hvd
            >>> weights = keras.Variable([1.0, 2.0])
            >>> optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1))
            >>> optimizer.apply([keras.ops.ones(2)], [weights])
            >>> optimizer.gossip.trains(weights)
            True
        """
        return self._training.trains(variable)


def front_of(training: VariablesTraining) -> VariablesGossip:
    """Return an adapter's ``optimizer.gossip``, the same object as long as it is in use."""
    return _fronts.setdefault(training.model.number, VariablesGossip(training))


def training_of(gossip: VariablesGossip) -> VariablesTraining:
    """Return the adapter behind an ``optimizer.gossip``."""
    return gossip._training
