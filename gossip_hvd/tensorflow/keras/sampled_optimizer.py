"""Runs the update of one of Keras's own optimizers on a few sampled values, with their real state.

A second optimizer with the same configuration has one variable, with a row for each sampled
tensor. Before a trial, its state is assigned from that of the program's optimizer.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.sandbox import built_for, plain_twin_of
from gossip_hvd.tensorflow.keras.unaveraged import step_of
from gossip_hvd.tensorflow.keras.versions import ops, version_of

_twins: weakref.WeakKeyDictionary[Any, tuple[Any, Any]] = weakref.WeakKeyDictionary()
"""For each optimizer, the second one and its variable."""


class SampledOptimizer:
    """A ``Trial`` with the state that the optimizer has when it is first called.

    Args:
        optimizer: the program's; it is only read.
        variables: the sampled ones.
        sample: returns a tensor with the sampled values of one tensor for each variable.
    """

    def __init__(
        self, optimizer: Any, variables: Sequence[Any], sample: Callable[[Sequence[Any]], Any]
    ) -> None:
        self._optimizer, self._variables, self._sample = optimizer, variables, sample
        self._state: list[tuple[Any, Array]] = []  # the twin's variables, and their values

    def __call__(self, gradients: Sequence[Array], history_scale: float) -> Array:
        """See ``Trial``.

        Raises:
            TypeError: if the optimizer's state does not have one value for each weight.
        """
        twin, weights = self._twin(gradients[0].shape)
        self._state = self._state or self._read_state(twin, weights)
        for variable, values in self._state:
            variable.assign((history_scale * values).astype(np.float32) if values.ndim else values)
        with step_of(twin):
            for gradient in gradients:
                weights.assign(np.zeros(gradient.shape, np.float32))
                tensor = ops.convert_to_tensor(gradient.astype(np.float32))
                version_of(twin).apply(twin, [tensor], [weights])
        return np.array(ops.convert_to_numpy(weights), np.float64)

    def _twin(self, shape: tuple[int, ...]) -> tuple[Any, Any]:
        known = _twins.get(self._optimizer)
        if known is None or tuple(known[1].shape) != shape:
            twin = plain_twin_of(self._optimizer)
            with step_of(twin):
                (weights,) = built_for(twin, np.zeros(shape, np.float32), "float32", "kernel")
            known = _twins[self._optimizer] = twin, weights
        return known

    def _read_state(self, twin: Any, weights: Any) -> list[tuple[Any, Array]]:
        """Pair the twin's variables with the optimizer's, by the attributes that hold them."""
        real, shape = self._optimizer, tuple(weights.shape)
        if hasattr(twin, "get_slot_names"):  # a legacy optimizer of Keras 2
            found = [(twin.iterations, real.iterations)]
            for name in twin.get_slot_names():
                slots = [real.get_slot(variable, name) for variable in self._variables]
                found.append((twin.get_slot(weights, name), self._sample(slots)))
        else:
            found, own = [], {id(variable) for variable in version_of(twin).state(twin)}
            indices = [_index_of(real, variable) for variable in self._variables]
            for name, held in vars(twin).items():
                if id(held) in own and "learning_rate" not in name:
                    found.append((held, vars(real)[name]))
                elif isinstance(held, list) and len(held) == 1 and id(held[0]) in own:
                    if tuple(held[0].shape) != shape:
                        raise TypeError(
                            f"its state {name!r} does not have one value for each weight"
                        )
                    slots = [vars(real)[name][index] for index in indices]
                    found.append((held[0], self._sample(slots)))
        return [(variable, np.array(ops.convert_to_numpy(values))) for variable, values in found]


def _index_of(optimizer: Any, variable: Any) -> int:
    """Return the place of a variable's state in the optimizer's lists."""
    if version_of(optimizer).major == 2:
        return int(optimizer._index_dict[optimizer._var_key(variable)])
    keys = [*map(framework().key, version_of(optimizer).trained(optimizer))]
    return keys.index(framework().key(variable))
