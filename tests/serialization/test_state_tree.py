"""Values in saved and broadcast state are restored with their types, or refused with their path."""

from __future__ import annotations

import json
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, Flag, IntEnum
from fractions import Fraction
from functools import cached_property
from pathlib import Path, PurePosixPath, PureWindowsPath
from types import MappingProxyType
from typing import Any, NamedTuple

import ml_dtypes
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from repeats import repeats

from gossip_hvd import json_values
from gossip_hvd.checkpoint.state_tree import DEEPEST, flatten, tensors_in, unflatten
from gossip_hvd.checkpoint.value_types import COMMON
from gossip_hvd.errors import CheckpointError


class Phase(Enum):
    WARM_UP = "warm-up"
    MAIN = 2


class Level(IntEnum):
    LOW = 1


class Parts(Flag):
    WEIGHTS = 1
    BIASES = 2


class Point(NamedTuple):
    x: float
    y: Any = None


@dataclass(frozen=True)
class Frozen:
    rate: float
    phase: Phase = Phase.MAIN
    inner: tuple[Point, ...] = ()


@dataclass(slots=True)
class Slotted:
    names: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.names.append("made")


@dataclass
class Cached:
    size: int = 3

    @cached_property
    def double(self) -> int:
        return 2 * self.size


class Words(dict[str, int]):
    """A user's subclass of dict."""


class Text(str):
    pass


class Removes:
    ran = False


@dataclass
class Deleting:
    path: str

    def __del__(self) -> None:
        Removes.ran = True


def again(value: Any) -> Any:
    """The value after it was saved and restored."""
    tree, named = flatten(value, (np.ndarray,))
    tensors = [one.tensor for one in named]
    read = json.loads(json.dumps(tree))
    assert tensors_in(read, len(tensors)) == [*range(len(tensors))]
    return unflatten(read, len(tensors), lambda i: tensors[i])


def same(one: Any, other: Any) -> bool:
    """Whether two values are equal and have the same types at every level."""
    if type(one) is not type(other):
        return False
    if isinstance(one, np.ndarray):
        return one is other
    if isinstance(one, dict):
        pairs = zip(one.items(), other.items(), strict=True)
        return len(one) == len(other) and all(same(a, b) for a, b in pairs)
    if isinstance(one, list | tuple | deque):
        return len(one) == len(other) and all(map(same, one, other))
    if isinstance(one, np.generic | float | complex):
        return bool(np.array(one).tobytes() == np.array(other).tobytes())
    return bool(one == other)


NUMBERS = [
    kind(value)
    for kind in (np.float16, np.float32, np.float64, np.complex64, np.int8, np.uint64, np.int64)
    for value in (0, 1, 3)
] + [np.float32(0.1), np.float64("nan"), np.bool_(True), np.float64(-0.0)]

WHOLE: dict[str, Any] = {
    "numbers of NumPy": NUMBERS,
    "numbers": [1 << 40_000, -(1 << 5000), float("inf"), -0.0, 2.5j, complex(float("nan"), -0.0)],
    "bytes": [b"\x00\xff", bytearray(b"ab"), b""],
    "sets": [{1, "a", (2, None)}, frozenset({Phase.MAIN}), set(), {np.int64(3)}],
    "counters": Counter({2: 1, 4: 3, "x": -1}),
    "ordered": OrderedDict([("b", 1), ("a", OrderedDict())]),
    "defaults": [defaultdict(list, {"a": [1]}), defaultdict(None, {1: 2}), defaultdict(Counter)],
    "deques": [deque([1, 2], maxlen=2), deque()],
    "keys": {1: "i", "1": "s", 2.5: "f", None: "n", (1, "a"): "t", Phase.MAIN: "e", b"k": "b"},
    "bools as keys": {True: 1, False: 0},
    "enums": [Phase.WARM_UP, Level.LOW, Parts.BIASES],
    "named tuples": Point(1.5, Point(2.0)),
    "dataclasses": [Frozen(0.1, Phase.WARM_UP, (Point(1.0),)), Slotted(["a"]), Cached(4)],
    "paths": [Path("a/b"), PurePosixPath("/c"), PureWindowsPath("c:\\d")],
    "dtypes": [np.dtype("float32"), np.dtype(">i4"), np.dtype("bool")],
    "ranges": [range(3), range(10, 0, -2), slice(1, None)],
    "tensors in between": {"a": [Point(np.zeros(2), 1)], "b": Frozen(1.0), "c": np.ones(1)},
}


@pytest.mark.parametrize("what", WHOLE)
def test_a_value_is_restored_with_its_type(what: str) -> None:
    value = WHOLE[what]
    assert same(again(value), value), again(value)


def test_a_state_dict_keeps_the_versions_of_its_modules() -> None:
    state: Any = OrderedDict(weight=np.zeros(2))
    state._metadata = OrderedDict([("", {"version": 2})])
    found = again(state)
    assert same(found, state)
    assert same(found._metadata, state._metadata)


def test_a_dataclass_is_filled_without_running_its_code() -> None:
    assert again(Slotted(["a"])).names == ["a", "made"]


def holding_itself() -> list[Any]:
    value: list[Any] = []
    value.append(value)
    return value


def nested(levels: int) -> Any:
    value: Any = 1
    for _ in range(levels):
        value = [value]
    return value


def local() -> Any:
    @dataclass
    class Local:
        a: int = 1

    return Local()


def cached() -> Cached:
    value = Cached()
    assert value.double == 6
    return value


REFUSED: dict[str, tuple[Any, str]] = {
    "a dictionary of its own": (Words(a=1), "a Words.*would come back as a dict: give dict"),
    "a string of its own": (Text("a"), "a Text.*come back as a str"),
    "NumPy's string": (np.str_("a"), "a str_"),
    "a mapping": (UserDict(a=1), "a UserDict"),
    "a view": (MappingProxyType({}), "a mappingproxy"),
    "a fraction": (Fraction(1, 3), "a Fraction"),
    "a function": (lambda: 0, "a function.*Give its name"),
    "a class": (int, "a type.*Give its name"),
    "bfloat16": (ml_dtypes.bfloat16(1), "a bfloat16, for which there is no place"),
    "longlong, which is int64's twin": (np.longlong(1), "a longlong, for which there is no place"),
    "a date": (np.datetime64("2020-01-01"), "a datetime64, for which"),
    "flags": (Parts.WEIGHTS | Parts.BIASES, "a Parts, a combination of flags"),
    "a factory": (defaultdict(lambda: 1), "a defaultdict, which makes its values with"),
    "a local class": (local(), "a Local, whose class cannot be found again"),
    "an attribute": (cached(), r"a Cached, with attributes that would be lost: \['double'\]"),
    "a class that acts when it goes": (Deleting("x"), "a Deleting; only"),
    "itself": (holding_itself(), "nested more than 64 levels deep, or holds itself"),
    "very deep": (nested(DEEPEST + 2), "nested more than 64 levels"),
}


@pytest.mark.parametrize("what", REFUSED)
def test_a_value_that_would_change_is_refused_with_its_path(what: str) -> None:
    value, message = REFUSED[what]
    with pytest.raises(CheckpointError, match=f"(?s)^extra/a/1.* {message}"):
        flatten({"a": [0, value]}, (np.ndarray,), "extra")


def test_the_deepest_value_that_can_be_saved_is_read_again() -> None:
    assert again(nested(DEEPEST)) == nested(DEEPEST)


DAMAGED: dict[str, tuple[Any, str]] = {
    "no such kind": ({"heap": None}, "an entry of kind 'heap'"),
    "no member": ({"enum": {"list": [{"list": [__name__, "Phase"]}, "X"]}}, "a enum of"),
    "no enum": ({"enum": {"list": [{"list": [__name__, "Point"]}, "x"]}}, "Point is no enum"),
    "no class": ({"enum": {"list": [{"list": ["os", "system"]}, "x"]}}, "class os.system, which"),
    "a module that is not loaded": (
        {"dataclass": {"list": [{"list": ["this", "C"]}, {"dict": []}]}},
        "class this.C, which this program does not have",
    ),
    "a field too many": (
        {"dataclass": {"list": [{"list": [__name__, "Frozen"]}, {"dict": [["x", 1]]}]}},
        "Frozen is no dataclass of .'x'.",
    ),
    "a class that acts when it goes": (
        {"dataclass": {"list": [{"list": [__name__, "Deleting"]}, {"dict": [["path", "/"]]}]}},
        "Deleting is no dataclass",
    ),
    "too short": (
        {"namedtuple": {"list": [{"list": [__name__, "Point"]}, {"list": [1]}]}},
        "Point is no named tuple of 1",
    ),
    "no hash": ({"set": {"list": [{"list": []}]}}, "a set of"),
    "no key": ({"dict": [[{"list": []}, 1]]}, "a dict with"),
    "no pair": ({"dict": [[1]]}, "a dict with .* in place of a list of 2"),
    "no number": ({"numpy": {"list": ["float32", "00"]}}, "a numpy of"),
    "an object": ({"numpy": {"list": ["O", "0000000000000000"]}}, "O is no number"),
    "no factory": ({"defaultdict": {"list": ["eval", {"dict": []}]}}, "a defaultdict of"),
    "no path": ({"path": {"list": ["Popen", "x"]}}, "a path of"),
}


@pytest.mark.parametrize("what", DAMAGED)
def test_a_damaged_value_is_refused(what: str) -> None:
    tree, message = DAMAGED[what]
    with pytest.raises(CheckpointError, match=message):
        unflatten(tree, 0, lambda i: i)
    assert not Removes.ran


values: Any = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False)
    | st.complex_numbers(allow_nan=False)
    | st.text(max_size=4)
    | st.binary(max_size=4)
    | st.sampled_from([*NUMBERS, *Phase, *Level]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.tuples(inner, inner)
        | st.dictionaries(st.text(max_size=3) | st.integers() | st.floats(allow_nan=False), inner)
        | st.sets(st.integers() | st.text(max_size=3), max_size=3)
        | st.builds(Point, st.integers(), inner)
        | st.builds(Counter, st.lists(st.integers(), max_size=3))
    ),
    max_leaves=8,
)


@settings(max_examples=150, deadline=None)
@given(values)
def test_any_state_of_such_values_is_restored(value: Any) -> None:
    assert same(again(value), value)


kinds = st.sampled_from([*(kind.name for kind in COMMON), "tensor", "dict", "list", "tuple"])
trees: Any = st.recursive(
    st.none() | st.booleans() | st.integers(-3, 3) | st.floats() | st.text(max_size=4),
    lambda inner: st.dictionaries(kinds, inner | st.lists(inner, max_size=3), max_size=1),
    max_leaves=8,
)


@settings(max_examples=repeats(300), deadline=None)
@given(trees)
def test_any_tree_is_a_state_or_is_refused(tree: Any) -> None:
    try:
        unflatten(tree, 2, lambda i: i)
    except CheckpointError:
        return
    tensors_in(tree, 2)


CHECKS: dict[str, tuple[Callable[[], Any], str]] = {
    "a truth value": (lambda: json_values.whole(True), "True in place of a whole number from 0"),
    "too large": (lambda: json_values.whole(5, 0, 4), "5 in place of a whole number from 0 to 4"),
    "no whole number": (lambda: json_values.whole(1.0), "1.0 in place of"),
    "no float": (lambda: json_values.number(1), "1 in place of a number"),
    "a NaN": (lambda: json_values.finite(float("nan")), "nan in place of a number"),
    "no text": (lambda: json_values.text(None), "None in place of a text"),
    "unknown": (lambda: json_values.one_of("c", ("a", "b")), "'c' in place of one of a, b"),
    "no list": (lambda: json_values.items({}), "{} in place of a list"),
    "too short": (lambda: json_values.items([1], 2), "in place of a list of 2"),
    "too long": (lambda: json_values.items([1, 2], most=1), "a list of 2, where at most 1"),
    "no dictionary": (lambda: json_values.entries([]), "in place of a dictionary"),
    "no JSON": (lambda: json_values.parsed("{"), "no JSON: "),
    "too deep": (lambda: json_values.parsed("[" * 100_000), "nested too deep"),
}


@pytest.mark.parametrize("what", CHECKS)
def test_an_unexpected_json_value_is_named(what: str) -> None:
    check, message = CHECKS[what]
    with pytest.raises(ValueError, match=message):
        check()


def test_an_expected_json_value_is_returned() -> None:
    assert json_values.parsed(b"[1, 2.5]") == [1, 2.5]
    assert (json_values.whole(3, 3, 3), json_values.number(0.5), json_values.finite(2)) == (
        3,
        0.5,
        2.0,
    )
    assert (json_values.text("a"), json_values.one_of("a", ("a",))) == ("a", "a")
    assert (json_values.items([1], 1), json_values.entries({})) == ([1], {})
