"""Settings come from an argument, else from an environment variable, else from the default."""

from __future__ import annotations

import math
import os
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from repeats import repeats

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.errors import ConfigError, GossipError, unknown
from gossip_hvd.settings import (
    LONGEST,
    PREFIX,
    SCOPES,
    VARIABLES,
    busy_limit,
    refuse_unknown,
    setting,
    stall_limits,
)

GOOD = {
    "SCOPE": "world",
    "NODE_SIZE": "2",
    "METHOD": "gossip",
    "SEED": "-5",
    "STALL_TIMEOUT": "2.5",
    "LOG": "warning",
    "ON_NODE_LOSS": "continue",
    "LOSS_PATIENCE": "2.5",
    "SPEED": "1/4",
    "NODES": "a:1,[::1]:20000",
    "NODE": "0",
    "JOIN": "b:2",
}
PARSED = {
    "SCOPE": "world",
    "NODE_SIZE": 2,
    "METHOD": "gossip",
    "SEED": -5,
    "STALL_TIMEOUT": 2.5,
    "LOG": "warning",
    "ON_NODE_LOSS": "continue",
    "LOSS_PATIENCE": 2.5,
    "SPEED": 0.25,
    "NODES": (("a", 1), ("::1", 20000)),
    "NODE": 0,
    "JOIN": (("b", 2),),
}
BAD = [
    ("NODE_SIZE", "0"),
    ("NODE_SIZE", "-1"),
    ("NODE_SIZE", "two"),
    ("NODE_SIZE", "1.5"),
    ("SEED", "x"),
    ("SPEED", "0"),
    ("SPEED", "1/0"),
    ("SPEED", "0,5"),
    ("STALL_TIMEOUT", "0"),
    ("STALL_TIMEOUT", "-3"),
    ("STALL_TIMEOUT", "nan"),
    ("STALL_TIMEOUT", "5MB"),
    ("STALL_TIMEOUT", "soon"),
    ("STALL_TIMEOUT", "1e10"),
    ("STALL_WARNING", "never"),
    ("SCOPE", "wrld"),
    ("METHOD", "gosip"),
    ("LOG", "loud"),
    ("ON_NODE_LOSS", "go on"),
    ("NODES", "a"),
    ("NODES", "a:1,:2"),
    ("NODES", "a:70000"),
    ("NODE", "-1"),
]


@pytest.mark.parametrize("name", sorted(VARIABLES))
def test_an_argument_has_priority_over_the_environment_and_the_default(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert setting(name) == VARIABLES[name].default
    if name in GOOD:
        assert setting(name, environ={PREFIX + name: GOOD[name]}) == PARSED[name]
        monkeypatch.setenv(PREFIX + name, GOOD[name])
        assert setting(name) == PARSED[name]
    argument = object()
    assert setting(name, argument) is argument


@pytest.mark.parametrize(("name", "text"), BAD)
def test_an_invalid_value_is_an_error_that_says_what_is_expected(name: str, text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        setting(name, environ={PREFIX + name: text})
    message = str(caught.value)
    assert f"{PREFIX}{name}={text!r}" in message
    assert VARIABLES[name].expected in message
    assert caught.value.__suppress_context__


texts = (
    st.text(max_size=20)
    | st.binary(max_size=20).map(os.fsdecode)  # Python's form of bytes that are not UTF-8
    | st.integers().map(str)
    | st.floats().map(str)
    | st.from_regex(r"[-+]?[0-9_]{1,30}([.eE][-+]?[0-9]{0,5})?", fullmatch=True)
    | st.sampled_from(["never", "9" * 5000, "x" * 100_000, *SCOPES, "crossover"])
)


@settings(max_examples=repeats(1000))
@given(st.sampled_from(sorted(VARIABLES)), texts)
def test_any_text_is_valid_or_an_error_that_names_the_variable(name: str, text: str) -> None:
    try:
        value = setting(name, environ={PREFIX + name: text})
    except ConfigError as error:
        assert str(error).startswith(f"{PREFIX}{name}=")
        assert VARIABLES[name].expected in str(error)
        assert len(str(error)) < 600
        return
    if isinstance(value, float):
        assert 0 < value <= LONGEST or value == math.inf
    assert type(value) in (str, bool, int, float, tuple) or value is VARIABLES[name].default
    assert value != ""


@given(st.dictionaries(st.text(max_size=30).map(lambda t: PREFIX[: len(t)] + t) | st.text(), texts))
def test_an_unknown_variable_is_an_error_that_names_it(environ: dict[str, str]) -> None:
    unknown_names = [
        k for k in environ if k.startswith(PREFIX) and k[len(PREFIX) :] not in VARIABLES
    ]
    try:
        refuse_unknown(environ)
    except ConfigError as error:
        assert repr(unknown_names[0]) in str(error)
        return
    assert not unknown_names


def test_an_invalid_variable_is_ignored_if_there_is_an_argument() -> None:
    assert setting("NODE_SIZE", 3, {PREFIX + "NODE_SIZE": "two"}) == 3


def test_zero_is_a_valid_argument() -> None:
    assert setting("SEED", 0, {PREFIX + "SEED": "9"}) == 0


def test_every_variable_has_a_meaning_and_an_expected_value() -> None:
    for name, variable in VARIABLES.items():
        assert name == name.upper()
        assert variable.expected
        assert variable.meaning


def test_the_error_for_an_unknown_variable_suggests_a_similar_name() -> None:
    refuse_unknown({PREFIX + name: text for name, text in GOOD.items()} | {"HOROVOD_RANK": "1"})
    with pytest.raises(ConfigError, match=r"'GOSSIP_HVD_NODESIZE'.*mean 'GOSSIP_HVD_NODE_SIZE'"):
        refuse_unknown({"GOSSIP_HVD_NODESIZE": "2"})


def test_unknown_variables_of_this_process_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    refuse_unknown()
    monkeypatch.setenv("GOSSIP_HVD_SEEDS", "1")
    with pytest.raises(ConfigError, match="mean 'GOSSIP_HVD_SEED'"):
        refuse_unknown()


def test_the_error_for_an_unknown_name_lists_all_names_and_a_similar_one() -> None:
    error = unknown("fruit", "aple", ["pear", "apple"])
    assert str(error) == "unknown fruit 'aple': known are apple, pear; did you mean 'apple'?"
    assert isinstance(error, GossipError)
    assert isinstance(error, ValueError)
    assert str(unknown("fruit", "aple", [])).startswith("unknown fruit 'aple'")


# The engine's options --------------------------------------------------------------------------


def test_engine_options_are_separated_from_method_options() -> None:
    options = {"timing": "awc", "peers": "fair", "staleness": 2, "seed": 5}
    made = EngineOptions.take(options)
    assert (made.timing, made.staleness, made.seed) == ("awc", 2, 5)
    assert options == {"peers": "fair"}
    assert EngineOptions.take({}) == EngineOptions()


def test_the_seed_may_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIP_HVD_SEED", "12")
    assert EngineOptions.take({}).seed == 12
    assert EngineOptions.take({"seed": 3}).seed == 3
    assert EngineOptions.take({"seed": 0}).seed == 0


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            {"timing": "acw"},
            "unknown timing 'acw': known are atc, auto, awc, backward, blocking, delayed; "
            "did you mean 'awc'?",
        ),
        ({"wire_dtype": "float15"}, "did you mean 'float16'?"),
        ({"wire_dtype": "float32"}, "unknown wire_dtype 'float32'"),
        ({"staleness": -1, "timing": "awc"}, "staleness=-1"),
        ({"staleness": 1}, "staleness=1 with timing='atc'"),
        ({"chunk_bytes": 0}, "chunk_bytes=0"),
        ({"chunk_bytes": 63}, "chunk_bytes=63"),
        ({"chunk_bytes": 2**31}, f"chunk_bytes={2**31}"),
    ],
)
def test_invalid_options_are_refused(options: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        EngineOptions.take(options)


@pytest.mark.parametrize(
    ("options", "largest", "first"),
    [
        ({}, 1 << 22, 1 << 18),
        ({"asks": 2}, 1 << 22, 1 << 18),
        ({"chunk_bytes": 1 << 12}, 1 << 12, 1 << 12),
        ({"chunk_bytes": 1 << 20, "asks": 2}, 1 << 20, 1 << 20),
    ],
)
def test_messages_are_small_until_the_link_is_known(
    options: dict[str, int], largest: int, first: int
) -> None:
    made = EngineOptions.take(dict(options))
    assert (made.largest, made.traffic().piece_size(largest, 1.0)) == (largest, first)


@pytest.mark.parametrize("chunk_bytes", [65, 100, 1_000_001])
def test_chunk_bytes_is_a_multiple_of_64_or_refused(chunk_bytes: int) -> None:
    try:
        made = EngineOptions.take({"chunk_bytes": chunk_bytes})
    except ConfigError:
        return
    assert made.chunk_bytes % 64 == 0


# Time limits of waits, from our variables or Horovod's -------------------------------------------

INF = float("inf")
OURS_WARNING, OURS_TIMEOUT = f"{PREFIX}STALL_WARNING", f"{PREFIX}STALL_TIMEOUT"
CHECK, SHUTDOWN = "HOROVOD_STALL_CHECK_TIME_SECONDS", "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS"
DISABLE = "HOROVOD_STALL_CHECK_DISABLE"

LIMITS: list[tuple[dict[str, str], tuple[float, float]]] = [
    ({}, (60, 300)),
    ({CHECK: "20"}, (20, 300)),
    ({CHECK: "0"}, (60, 300)),
    ({SHUTDOWN: "900"}, (60, 900)),
    ({SHUTDOWN: "0"}, (60, INF)),
    ({SHUTDOWN: ""}, (60, 300)),
    ({DISABLE: "1"}, (INF, INF)),
    ({DISABLE: "True"}, (INF, INF)),
    ({DISABLE: "False"}, (60, 300)),
    ({DISABLE: "0", SHUTDOWN: "9"}, (60, 9)),
    ({DISABLE: "1", SHUTDOWN: "9"}, (INF, INF)),
    ({DISABLE: "1", OURS_TIMEOUT: "9"}, (INF, 9)),
    ({CHECK: "20", OURS_WARNING: "5"}, (5, 300)),
    ({SHUTDOWN: "20", OURS_TIMEOUT: "never"}, (60, INF)),
    ({SHUTDOWN: "0", OURS_TIMEOUT: "300"}, (60, 300)),
]


@pytest.mark.parametrize(("environ", "limits"), LIMITS)
def test_our_variables_for_time_limits_have_priority_over_horovods(
    environ: dict[str, str], limits: tuple[float, float]
) -> None:
    assert stall_limits(environ) == limits


@pytest.mark.parametrize("name", [CHECK, SHUTDOWN, DISABLE])
@pytest.mark.parametrize("text", ["soon", "-1", "nan", "1e10"])
def test_an_invalid_limit_of_horovod_is_an_error_that_names_it(name: str, text: str) -> None:
    with pytest.raises(ConfigError, match=f"{name}='{text}': expected a number of seconds"):
        stall_limits({name: text})


@pytest.mark.parametrize(
    ("environ", "seconds"),
    [
        ({}, INF),
        ({"GOSSIP_HVD_STALL_TIMEOUT": "5"}, INF),
        ({"GOSSIP_HVD_SHUTDOWN_TIMEOUT": "50"}, 50),
        ({"GOSSIP_HVD_MEET": "a:29500"}, 3600),
        ({SHUTDOWN: "0"}, INF),
        ({SHUTDOWN: "30"}, 0),
    ],
)
def test_a_busy_rank_has_no_limit_unless_one_is_given(
    environ: dict[str, str], seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    assert busy_limit() == seconds
