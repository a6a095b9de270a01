"""Horovod's local variables: each rank trains its own, with gradients that are not averaged."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from gossip_hvd.job import session
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.nesting import nested, variables_of
from gossip_hvd.tensorflow.keras.versions import version_of
from gossip_hvd.tensorflow.variables import declare_local

Average = Callable[[list[Any], list[Any]], Sequence[Any]]
"""Returns the means of some gradients, given them and their variables."""


class LocalVariables:
    """Those of one optimizer or tape.

    Attributes:
        scales: Horovod's ``scale_local_gradients``: whether their gradients are divided by the
            number of ranks, as each rank's part of a mean is.
    """

    def __init__(self, *, scales: bool = True) -> None:
        self.scales = scales
        self._by_key: dict[object, Any] = {}  # A key is unique only while its variable exists.

    def add(self, variable: Any) -> None:
        """Make a variable local."""
        self._by_key[framework().key(variable)] = variable
        declare_local(variable)

    def __contains__(self, variable: Any) -> bool:
        return bool(self._by_key) and framework().key(variable) in self._by_key

    def split(self, gradients: Sequence[Any], variables: Sequence[Any]) -> list[list[Any]]:
        """Return four lists: the shared gradients and their variables, then the local ones."""
        parts: list[list[Any]] = [[], [], [], []]
        for gradient, variable in zip(gradients, variables, strict=True):
            first = 2 * (variable in self)
            parts[first].append(gradient)
            parts[first + 1].append(variable)
        return parts

    def averaged(
        self,
        average: Average,
        gradients: Sequence[Any],
        variables: Sequence[Any],
        factor: float = 1.0,
    ) -> list[Any]:
        """Return the gradients: the shared ones averaged, the local ones scaled and multiplied."""
        shared, trained, own, _ = self.split(gradients, variables)
        means = iter(average(shared, trained) if shared else ())
        factor /= session.number("size") if own and self.scales else 1
        scaled = (_times(gradient, factor) for gradient in own)
        return [next(scaled if variable in self else means) for variable in variables]

    def shared_state(self, optimizer: Any) -> list[Any]:
        """Return the optimizer's variables without those that may belong to a local variable."""
        every = variables_of(optimizer)
        if not self._by_key:
            return every
        local = {*map(id, local_state(optimizer, self._by_key.values()))}
        return [one for one in every if id(one) not in local]


def local_state(optimizer: Any, variables: Iterable[Any]) -> list[Any]:
    """Return the optimizer's variables that may belong to these local ones."""
    key = framework().key
    local = {*map(key, variables)}
    slots = (pair for one in nested(optimizer) for pair in version_of(one).slots(one))
    is_local = {id(slot): key(variable) in local for variable, slot in slots}
    return [one for one in variables_of(optimizer) if is_local.get(id(one), bool(tuple(one.shape)))]


def _times(gradient: Any, factor: float) -> Any:
    if gradient is None or factor == 1:
        return gradient
    if hasattr(gradient, "dense_shape"):  # TensorFlow's IndexedSlices
        return type(gradient)(gradient.values * factor, gradient.indices, gradient.dense_shape)
    return gradient * factor


def weights_of(layers: Any) -> Iterable[Any]:
    """Return the trainable weights of Horovod's ``local_layers``: None, a layer or several.

    Raises:
        ValueError: for anything else, as Horovod does.
    """
    listed = [layers] if hasattr(layers, "trainable_weights") else [*(layers or ())]
    if not all(isinstance(one, version_of(one).keras.layers.Layer) for one in listed):
        raise ValueError("All local layers must be of keras.layers.Layer type.")
    return [weight for layer in listed for weight in layer.trainable_weights]
