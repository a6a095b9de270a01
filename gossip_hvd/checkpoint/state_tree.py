"""Converts nested state to JSON and a list of tensors, and back, without pickle.

    {"lr": 0.1, 0: [t]}  ⇄  {"dict": [["lr", 0.1], [0, {"list": [{"tensor": 0}]}]]}  and  [t]

Dictionaries keep their order and the types of their keys. Every value comes back with its own type;
if this is not possible, saving it is an error. ``value_types`` has the types that JSON lacks: a
complex number, for example, becomes ``{"complex": {"list": [1.0, 2.0]}}``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from gossip_hvd import json_values
from gossip_hvd.checkpoint.value_types import COMMON, Kind, Kinds
from gossip_hvd.errors import CheckpointError

DEEPEST = 64
"""The most levels of nesting; real state has about five."""

MOST_BITS = 4096
"""Larger whole numbers are written in hexadecimal digits; see ``value_types``."""

HINTS = {
    "function": "give its name, or the value that it returns",
    "type": "give its name",
    "module": "give its name",
    "Generator": "give its state",
    "ndarray": "give a tensor of it",
}
"""What to do about some values that cannot be saved."""


Changed = Callable[[str], None]
"""Gets a sentence about a container that is saved as a plain dictionary, list or tuple."""


@dataclass(frozen=True)
class Named:
    """A tensor and its place in the state, such as ``"optimizer/state/0"``."""

    name: str
    tensor: Any


def flatten(
    value: Any,
    tensors: Collection[type],
    where: str = "",
    kinds: Kinds = COMMON,
    changed: Changed | None = None,
) -> tuple[Any, list[Named]]:
    """Convert nested state to JSON's types and a list of its tensors.

    Args:
        value: dictionaries, lists, tuples, numbers, strings, booleans, None, tensors, and values
            of ``kinds``.
        tensors: the types that are tensors.
        where: the name of the whole state, for errors.
        kinds: how to convert all other types.
        changed: if given, a container that cannot keep its type is no error.

    Returns:
        The state with ``{"tensor": i}`` in place of tensor i, and the tensors.

    Raises:
        CheckpointError: names the place of the first value that cannot be converted.
    """
    walk = _Walk(tensors, kinds, changed)
    return walk.simplified(value, where, 0), walk.found


class _Walk:
    """Converts one state, and collects its tensors."""

    def __init__(self, tensors: Collection[type], kinds: Kinds, changed: Changed | None) -> None:
        self._tensors, self._kinds, self._changed = tensors, kinds, changed
        self._of_tensors = [(kind, kind.tensors) for kind in kinds if kind.tensors]
        self.found: list[Named] = []

    def simplified(self, item: Any, place: str, depth: int, hashed: bool = False) -> Any:
        """Convert a value; ``hashed`` values are in a set or a key, and so cannot be tensors."""
        kind = type(item)
        if _is_json(item, kind):
            return item
        if depth > DEEPEST:
            raise CheckpointError(
                f"{place:.200}… is nested more than {DEEPEST} levels deep, or holds itself."
            )
        if kind in self._tensors and not hashed:
            for special, takes in self._of_tensors:
                if takes(item):
                    return self._converted(special, item, place, depth, hashed)
            self.found.append(Named(place, item))
            return {"tensor": len(self.found) - 1}
        if kind is dict:
            pairs = [self._pair(key, part, place, depth + 1) for key, part in item.items()]
            return {"dict": pairs}
        if kind in (list, tuple):
            each = enumerate(item)
            parts = [self.simplified(p, _join(place, i), depth + 1, hashed) for i, p in each]
            return {kind.__name__: parts}
        return self._of_a_kind(item, place, depth, hashed)

    def _pair(self, key: Any, part: Any, place: str, depth: int) -> list[Any]:
        saved = self.simplified(key, f"{place}: the key {key!r:.80}", depth, hashed=True)
        return [saved, self.simplified(part, _join(place, key), depth)]

    def _of_a_kind(self, item: Any, place: str, depth: int, hashed: bool) -> Any:
        found = type(item)
        kind = next((one for one in self._kinds if one.fits(found)), None)
        if kind is None:
            return self.simplified(self._plain(item, place, _refused(place, found)), place, depth)
        return self._converted(kind, item, place, depth, hashed)

    def _converted(self, kind: Kind, item: Any, place: str, depth: int, hashed: bool) -> Any:
        found = type(item)
        try:
            simpler = kind.encode(item)
        except ValueError as error:
            refusal = CheckpointError(f"{place or 'the state'} is a {found.__name__}, {error}.")
            return self.simplified(self._plain(item, place, refusal), place, depth)
        return {kind.name: self.simplified(simpler, place, depth + 1, hashed or kind.hashed)}

    def _plain(self, item: Any, place: str, refusal: CheckpointError) -> Any:
        """A container's items in a plain one; raises ``refusal`` if that is not allowed."""
        if self._changed is None or not isinstance(item, Mapping | list | tuple):
            raise refusal from None
        kind: type = (
            dict if isinstance(item, Mapping) else list if isinstance(item, list) else tuple
        )
        self._changed(f"{place} is a {type(item).__name__}, and comes back as a {kind.__name__}.")
        return kind(item)


def unflatten(tree: Any, count: int, tensor: Callable[[int], Any], kinds: Kinds = COMMON) -> Any:
    """Convert the result of ``flatten`` back to nested state.

    Args:
        tree: the first result of ``flatten``; checked, since a file may be damaged.
        count: number of tensors.
        tensor: returns the tensor with a given number.
        kinds: as for ``flatten``.

    Raises:
        CheckpointError: if ``flatten`` cannot have made this tree.
    """
    names = {kind.name: kind for kind in kinds}

    def decode(name: str, saved: Any) -> Any:
        if name not in names:
            raise _damaged(f"an entry of kind {name[:20]!r}")
        return _decoded(names[name], saved)

    return _read(tree, count, tensor, decode)


def tensors_in(tree: Any, count: int) -> list[int]:
    """The numbers of a tree's tensors in their order, without converting any value.

    Args:
        tree: the first result of ``flatten``.
        count: number of tensors.

    Raises:
        CheckpointError: if ``flatten`` cannot have made this tree.
    """
    found: list[int] = []
    _read(tree, count, found.append, lambda name, saved: None)
    return found


def _read(
    tree: Any, count: int, tensor: Callable[[int], Any], decode: Callable[[str, Any], Any]
) -> Any:
    """Check a tree and rebuild its containers; the callbacks make tensors and all other values."""

    def value_of(part: Any, depth: int) -> Any:
        if _is_scalar(part):
            return part
        name, content = _opened(part, depth)
        if name == "tensor":
            return tensor(_index(content, count))
        if name in ("dict", "list", "tuple"):
            return _container(name, content, lambda inner: value_of(inner, depth + 1))
        return decode(name, value_of(content, depth + 1))

    return value_of(tree, 0)


def _container(name: str, content: Any, each: Callable[[Any], Any]) -> Any:
    try:
        if name != "dict":
            made = [each(item) for item in json_values.items(content)]
            return tuple(made) if name == "tuple" else made
        pairs = [json_values.items(pair, 2) for pair in json_values.items(content)]
        return {each(key): each(value) for key, value in pairs}
    except (TypeError, ValueError) as error:
        raise _damaged(f"a {name} with {error!s:.80}") from None


def _decoded(kind: Kind, saved: Any) -> Any:
    try:
        return kind.decode(saved)
    except CheckpointError:
        raise
    except (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError) as e:
        raise _damaged(f"a {kind.name} of {saved!r:.40} ({e!s:.80})") from None


def _is_json(item: Any, kind: type) -> bool:
    """Whether JSON represents exactly this value."""
    if kind is int:
        return int(item).bit_length() <= MOST_BITS
    return item is None or kind in (bool, float, str)


def _is_scalar(part: Any) -> bool:
    return part is None or isinstance(part, bool | int | float | str)


def _opened(part: Any, depth: int) -> tuple[str, Any]:
    if not isinstance(part, dict) or len(part) != 1 or depth > DEEPEST:
        raise _damaged(f"a {type(part).__name__} at depth {depth}")
    ((name, content),) = part.items()
    return name, content


def _index(content: Any, count: int) -> int:
    if type(content) is not int or not 0 <= content < count:
        raise _damaged(f"tensor {content!r:.20} of {count}")
    return content


def _join(place: str, key: Any) -> str:
    return f"{place}/{key}" if place else str(key)


def _refused(place: str, kind: type) -> CheckpointError:
    names: Sequence[str] = [base.__name__ for base in kind.__mro__]
    hint = next(
        (f" {HINTS[name][0].upper()}{HINTS[name][1:]}." for name in names if name in HINTS), ""
    )
    plain = next((base for base in kind.__mro__[1:] if base in (dict, list, tuple, str, set)), None)
    if plain is not None:
        hint = f" It would come back as a {plain.__name__}: give {plain.__name__}(…) of it."
    return CheckpointError(
        f"{place or 'the state'} is a {kind.__name__}; only tensors, numbers, strings, bytes, "
        "lists, tuples, sets, dictionaries, enums, dataclasses and the like are saved and sent, "
        f"since nothing is pickled.{hint}"
    )


def _damaged(what: str) -> CheckpointError:
    return CheckpointError(f"the saved tree is damaged: {what}.")
