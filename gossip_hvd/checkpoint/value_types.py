"""Converts Python and NumPy types that JSON does not have to simpler values, and back.

Classes of the user's program (enums, named tuples, dataclasses, plain objects) are looked up in
modules that are already imported, and none of their code is run. So a damaged or hostile file can
neither import nor call anything.
"""

from __future__ import annotations

import base64
import dataclasses
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from pathlib import PosixPath, PurePosixPath, PureWindowsPath, WindowsPath
from typing import Any

import numpy as np

from gossip_hvd.errors import CheckpointError

FACTORIES: dict[str, Any] = {
    kind.__name__: kind
    for kind in (bool, bytes, complex, dict, float, int, list, set, str, tuple, Counter)
}
"""The functions that a saved ``defaultdict`` may use for its values."""

PATHS = {kind.__name__: kind for kind in (PosixPath, PurePosixPath, PureWindowsPath, WindowsPath)}


@dataclass(frozen=True)
class Kind:
    """How to convert one kind of values.

    Attributes:
        name: the kind's name in a tree.
        fits: whether a type is of this kind.
        encode: converts a value to a simpler one; raises ``ValueError`` if it cannot, with the
            reason.
        decode: converts the simpler value back.
        hashed: whether the parts of a value are hashed, so that none can be a tensor.
        tensors: says which tensors are of this kind, since they are not plain arrays.
    """

    name: str
    fits: Callable[[type], bool]
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]
    hashed: bool = False
    tensors: Callable[[Any], bool] | None = None


Kinds = Sequence[Kind]


def exactly(
    kind: type, encode: Callable[[Any], Any], decode: Callable[[Any], Any], hashed: bool = False
) -> Kind:
    """The kind of one type, without its subclasses."""
    return Kind(kind.__name__, lambda found: found is kind, encode, decode, hashed)


# Classes of the program -------------------------------------------------------------------------


def class_of(address: Any) -> type:
    """The class with this module and name, if its module is imported.

    Raises:
        CheckpointError: if there is no such class.
    """
    module, name = address
    found: Any = sys.modules.get(str(module))
    for part in str(name).split("."):
        # Not getattr: modules and classes may run code for names that they do not have.
        found = vars(found).get(part) if found is not None and hasattr(found, "__dict__") else None
    if not isinstance(found, type):
        raise CheckpointError(
            f"the saved state has a value of class {module}.{name}, which this program does not "
            "have: define it, or import its module, before you load the state."
        )
    return found


def address_of(kind: type) -> list[str]:
    """Module and name of a class, if ``class_of`` finds it by them."""
    address = [kind.__module__, kind.__qualname__]
    try:
        known = class_of(address) is kind
    except CheckpointError:
        known = False
    if not known:
        raise ValueError("whose class cannot be found again: define it at the top of a module")
    return address


def _enum(address: Any, name: Any) -> Any:
    kind = class_of(address)
    if not issubclass(kind, Enum):
        raise ValueError(f"{kind.__name__} is no enum")
    return kind.__members__[name]


def _encode_enum(value: Enum) -> list[Any]:
    if value.name not in type(value).__members__:
        raise ValueError("a combination of flags: save its value")
    return [address_of(type(value)), value.name]


def _is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and isinstance(getattr(kind, "_fields", None), tuple)


def _encode_named_tuple(value: Any) -> list[Any]:
    refuse_others(value, ())
    return [address_of(type(value)), list(value)]


def _named_tuple(address: Any, items: Any) -> Any:
    kind = class_of(address)
    if not _is_named_tuple(kind) or len(kind._fields) != len(items):  # type: ignore[attr-defined]
        raise ValueError(f"{kind.__name__} is no named tuple of {len(items)}")
    return tuple.__new__(kind, items)


def _is_record(kind: type) -> bool:
    """Whether a class is a plain dataclass, whose fields are all of its state."""
    plain = dataclasses.is_dataclass(kind) and kind.__new__ is object.__new__
    return plain and not hasattr(kind, "__del__")


def _encode_record(value: Any) -> list[Any]:
    names = [f.name for f in dataclasses.fields(value) if hasattr(value, f.name)]
    refuse_others(value, names)
    return [address_of(type(value)), {name: getattr(value, name) for name in names}]


def _record(address: Any, values: Any) -> Any:
    kind = class_of(address)
    if not _is_record(kind) or not set(values) <= {f.name for f in dataclasses.fields(kind)}:
        raise ValueError(f"{kind.__name__} is no dataclass of {sorted(values)}")
    made: Any = object.__new__(kind)
    for name, value in values.items():
        object.__setattr__(made, name, value)  # The class's own code is not run.
    return made


def _is_plain(kind: type) -> bool:
    """Whether a class's attributes are all of its state, and no syntax runs any of its code."""
    members = (member for base in kind.__mro__[:-1] for member in vars(base).items())
    special = {name for name, value in members if name.startswith("__") and callable(value)}
    return bool(kind.__dictoffset__) and special <= {"__init__", "__repr__", "__annotate_func__"}


def _encode_object(value: Any) -> list[Any]:
    refuse_others(value, [*vars(value)])
    return [address_of(type(value)), dict(vars(value))]


def _object(address: Any, attributes: Any) -> Any:
    if not _is_plain(kind := class_of(address)):
        raise ValueError(f"{kind.__name__} is no plain class")
    made: Any = object.__new__(kind)
    vars(made).update(attributes)
    return made


OBJECT = Kind("object", _is_plain, _encode_object, lambda saved: _object(*saved))
"""For a framework whose optimizers keep objects in their state, such as GaLore's projectors."""


def refuse_others(value: Any, names: Sequence[str]) -> None:
    """Raise if a value has other attributes than these, since they would not be saved."""
    slots = [
        slot
        for kind in type(value).__mro__
        for slot in _tuple_of(kind.__dict__.get("__slots__", ()))
        if hasattr(value, slot)
    ]
    others = {*getattr(value, "__dict__", ()), *slots} - {*names, "__dict__", "__weakref__"}
    if others:
        raise ValueError(f"with attributes that would be lost: {sorted(others)}")


def _tuple_of(slots: Any) -> tuple[str, ...]:
    return (slots,) if isinstance(slots, str) else tuple(slots)


# Containers -------------------------------------------------------------------------------------


def _encode_ordered(value: OrderedDict[Any, Any]) -> Any:
    # A model's state_dict carries the versions of its modules as an attribute.
    return [dict(value), dict(vars(value))] if vars(value) else dict(value)


def _ordered(saved: Any) -> OrderedDict[Any, Any]:
    pairs, attributes = saved if isinstance(saved, list) else (saved, {})
    made = OrderedDict(pairs)
    vars(made).update(attributes)
    return made


def _encode_counter(value: Counter[Any]) -> dict[Any, Any]:
    refuse_others(value, ())
    return dict(value)


def _counter(pairs: Any) -> Counter[Any]:
    made: Counter[Any] = Counter()
    made.update(dict(pairs))
    return made


def _encode_default(value: defaultdict[Any, Any]) -> list[Any]:
    factory = value.default_factory
    name = None if factory is None else getattr(factory, "__name__", "")
    if name is not None and FACTORIES.get(name) is not factory:
        raise ValueError(f"which makes its values with {factory!r:.60}: save dict(…) of it")
    return [name, dict(value)]


def _default(name: Any, pairs: Any) -> defaultdict[Any, Any]:
    return defaultdict(None if name is None else FACTORIES[name], pairs)


def _in_order(values: Any) -> list[Any]:
    """A set's values in an order that is the same in every process."""
    return sorted(values, key=repr)


def _text(data: bytes | bytearray) -> str:
    return base64.b64encode(data).decode()


def _data(text: Any) -> bytes:
    return base64.b64decode(text, validate=True)


# NumPy ------------------------------------------------------------------------------------------


def _encode_number(value: np.generic) -> list[str]:
    if value.dtype.kind not in "biufc" or np.dtype(value.dtype.name).type is not type(value):
        raise ValueError("for which there is no place: save a number of Python's")
    return [value.dtype.name, value.tobytes().hex()]


def _number(name: Any, data: Any) -> Any:
    dtype = _dtype(name)
    if dtype.kind not in "biufc":
        raise ValueError(f"{name} is no number")
    (value,) = np.frombuffer(bytes.fromhex(data), dtype)
    return value


def _dtype(name: Any) -> np.dtype[Any]:
    if not re.fullmatch(r"[<>|=]?[A-Za-z]+\d*(\[\w+\])?", str(name)):
        raise ValueError(f"{name!r:.40} is no dtype")
    return np.dtype(str(name))


def _encode_dtype(value: np.dtype[Any]) -> str:
    if np.dtype(value.str) != value:
        raise ValueError("for which there is no place: save its name")
    return value.str


COMMON: Kinds = (
    Kind("enum", lambda kind: issubclass(kind, Enum), _encode_enum, lambda saved: _enum(*saved)),
    Kind("namedtuple", _is_named_tuple, _encode_named_tuple, lambda saved: _named_tuple(*saved)),
    Kind("dataclass", _is_record, _encode_record, lambda saved: _record(*saved)),
    Kind(
        "numpy",
        lambda kind: issubclass(kind, np.generic),
        _encode_number,
        lambda saved: _number(*saved),
    ),
    Kind("numpy.dtype", lambda kind: issubclass(kind, np.dtype), _encode_dtype, _dtype),
    Kind(
        "path",
        lambda kind: kind in PATHS.values(),
        lambda path: [type(path).__name__, str(path)],
        lambda saved: PATHS[saved[0]](saved[1]),
    ),
    exactly(OrderedDict, _encode_ordered, _ordered),
    exactly(Counter, _encode_counter, _counter),
    exactly(defaultdict, _encode_default, lambda saved: _default(*saved)),
    exactly(
        deque, lambda value: [value.maxlen, list(value)], lambda saved: deque(saved[1], saved[0])
    ),
    exactly(set, _in_order, set, hashed=True),
    exactly(frozenset, _in_order, frozenset, hashed=True),
    exactly(range, lambda r: [r.start, r.stop, r.step], lambda saved: range(*saved)),
    exactly(slice, lambda s: [s.start, s.stop, s.step], lambda saved: slice(*saved)),
    exactly(complex, lambda value: [value.real, value.imag], lambda saved: complex(*saved)),
    exactly(bytes, _text, _data),
    exactly(bytearray, _text, lambda saved: bytearray(_data(saved))),
    # JSON's readers refuse decimal numbers of very many digits.
    exactly(int, hex, lambda saved: int(saved, 16)),
)
"""The kinds of Python and NumPy; each framework adds its own."""
