"""Messages of named operations are decoded unchanged, and all other bytes are refused."""

from __future__ import annotations

import json
import struct
import tracemalloc
from math import prod
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from repeats import repeats

from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.collectives.coordinator import Coordinator
from gossip_hvd.collectives.encoding import (
    DTYPES,
    decode_requests,
    decode_responses,
    encode,
)
from gossip_hvd.collectives.inline import is_small, nbytes, packed
from gossip_hvd.collectives.joining import ClearCache, Follow, Joined, StepReport
from gossip_hvd.collectives.request import KINDS, OPS, Request, Response
from gossip_hvd.errors import ProtocolError

SIZE = 3
SENDER = 1

names = st.text(max_size=6)
numbers = st.integers(-(1 << 40), 1 << 40)
counts = st.integers(0, 1 << 40)
shapes = st.lists(st.lists(st.integers(0, 5), max_size=3).map(tuple), max_size=2).map(tuple)


@st.composite
def requests(draw: st.DrawFn) -> Request:
    """An arbitrary valid request."""
    kind = draw(st.sampled_from(KINDS))
    tensors = kind in KINDS[:5]
    shape = draw(shapes) if tensors else ()
    if kind == "alltoall":
        shape = ((4, 2),)
    dtypes = tuple(draw(st.sampled_from(sorted(DTYPES))) for _ in shape)
    made = Request(
        kind,
        draw(names),
        draw(st.integers(0, 3)),
        shape,
        dtypes,
        draw(st.sampled_from(OPS)) if kind in KINDS[:2] else "",
        draw(st.integers(-1, SIZE - 1)),
        draw(st.floats(allow_nan=False)),
        draw(st.floats(allow_nan=False)),
        tuple(draw(st.lists(numbers, max_size=3))),
        tuple(draw(st.lists(numbers, max_size=3))),
        draw(numbers),
    )
    zeros = [
        np.zeros(prod(s) * dtype_of(d).itemsize, np.uint8)
        for s, d in zip(shape, dtypes, strict=True)
    ]
    return packed(made, zeros, SENDER)


keys = st.lists(names, max_size=3).map(tuple)
reports = st.builds(StepReport, numbers, keys, numbers, numbers) | st.builds(ClearCache, names)
notices = (
    st.builds(Joined, numbers, numbers) | st.builds(Follow, names) | st.builds(ClearCache, names)
)


@given(st.lists(requests() | reports, max_size=4))
def test_requests_are_read_as_they_were_written(written: list[Request | StepReport]) -> None:
    read = decode_requests(SENDER, encode(written))
    assert read == written
    assert [*map(type, read)] == [*map(type, written)]


@given(
    st.lists(requests(), max_size=4),
    st.lists(st.lists(counts, max_size=2), max_size=2),
    st.lists(notices, max_size=2),
)
def test_responses_are_read_as_they_were_written(
    written: list[Request], rows: Any, news: list[Joined | Follow]
) -> None:
    made = [
        Response(
            Request(*one.terms),
            "" if one.values else "an error",
            tuple(map(tuple, rows)),
            (i,),
            i + 1,
            one.values,
        )
        for i, one in enumerate(written)
    ]
    read = decode_responses(0, encode([*made, *news]))
    assert read == [*made, *news]
    assert [*map(type, read)] == [*map(type, [*made, *news])]


# Invalid bytes -----------------------------------------------------------------------------------

anything: Any = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner),
    max_leaves=8,
)


@st.composite
def damaged(draw: st.DrawFn) -> bytes:
    """A message in which some bytes were changed, removed or inserted."""
    out = bytearray(encode(draw(st.lists(requests() | reports, min_size=1, max_size=3))))
    for _ in range(draw(st.integers(1, 3))):
        start = draw(st.integers(0, len(out)))
        out[start : start + draw(st.integers(0, 4))] = draw(st.binary(max_size=4))
    return bytes(out)


@st.composite
def with_an_arbitrary_field(draw: st.DrawFn) -> bytes:
    """A message in which one field has an arbitrary value."""
    message = encode(
        [draw(requests())._replace(name="x") if draw(st.booleans()) else draw(reports)]
    )
    head = message[: message.index(b'["')]
    fields = json.loads(message[len(head) :])
    fields[draw(st.integers(0, len(fields) - 1))] = draw(anything)
    return head + json.dumps(fields).encode()


@st.composite
def with_an_arbitrary_head(draw: st.DrawFn) -> bytes:
    head = draw(st.lists(st.integers(-(1 << 63), (1 << 63) - 1), min_size=1, max_size=5))
    return struct.pack(f"<{len(head)}q", *head) + draw(st.binary(max_size=40))


messages = (
    st.binary(max_size=100)
    | damaged()
    | with_an_arbitrary_field()
    | with_an_arbitrary_head()
    | anything.map(lambda v: struct.pack("<q", 0) + json.dumps(v).encode())
    | anything.map(lambda v: struct.pack("<4q", 1, 0, 0, 0) + json.dumps(v).encode())
    | st.just(struct.pack("<4q", 1, 0, 0, 0) + b"[" * 100_000)
)


def as_sent_by(one: Request | StepReport, rank: int) -> Request | StepReport:
    """The same request from another rank. Only the root of a broadcast sends values."""
    if isinstance(one, Request) and one.kind == "broadcast" and rank == one.root and is_small(one):
        return one._replace(values=bytes(sum(nbytes(one))))
    return one


@pytest.mark.extended
@settings(max_examples=repeats(1000))
@given(messages)
def test_any_bytes_are_requests_for_the_coordinator_or_are_refused(
    data: bytes,
) -> None:
    try:
        found = decode_requests(SENDER, data)
    except ProtocolError as error:
        assert str(error).startswith(f"rank {SENDER} sent {len(data)} bytes that are no message")
        assert len(str(error)) < 600
        return
    coordinator = Coordinator(SIZE, limit=10)
    # All ranks make the same requests, because otherwise the coordinator would only wait.
    for rank in (0, 2, SENDER):
        coordinator.announce(rank, [as_sent_by(one, rank) for one in found], 0)
    for rank in range(SIZE):
        responses = coordinator.outgoing[rank]
        assert decode_responses(0, encode(responses)) == responses


@pytest.mark.extended
@settings(max_examples=repeats(1000))
@given(messages | requests().map(lambda one: encode([Response(one, values=one.values)])))
def test_any_bytes_are_responses_or_are_refused(data: bytes) -> None:
    try:
        decode_responses(0, data)
    except ProtocolError as error:
        assert "rank 0 sent" in str(error)


@pytest.mark.parametrize("count", [1 << 62, 1 << 40, 1 << 28, -1, -(1 << 63)])
def test_a_wrong_length_in_a_message_allocates_no_memory(count: int) -> None:
    tracemalloc.start()
    try:
        for data in (
            struct.pack("<q", count) + bytes(64),
            struct.pack("<4q", 1, 0, count, 0) + bytes(64),
            struct.pack("<4q", 1, 0, 0, count) + bytes(64),
        ):
            for decode in (decode_requests, decode_responses):
                with pytest.raises(ProtocolError):
                    decode(SENDER, data)  # type: ignore[operator]
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


def test_values_whose_length_does_not_fit_their_shapes_are_refused() -> None:
    one = Request("allreduce", "x", shapes=((2, 3),), dtypes=("float32",), op="sum", values=b"123")
    with pytest.raises(ProtocolError, match="allreduce with 3 bytes in place of 24"):
        decode_requests(SENDER, encode([one]))
    with pytest.raises(ProtocolError, match="allreduce with 0 bytes in place of 24"):
        decode_responses(0, encode([Response(Request(*one.terms))]))


@pytest.mark.parametrize(
    ("one", "why"),
    [
        (
            Request("allreduce", "x", shapes=((2,),), dtypes=("O",), op="sum"),
            "allreduce of tensors with shapes",
        ),
        (Request("allgather", "x", shapes=((2,),), dtypes=("x",)), "and dtypes \\('x',\\)"),
        (Request("allgather", "x", shapes=((2,),)), r"and dtypes \(\)"),
        (Request("alltoall", "x"), "alltoall of 0 tensors"),
        (Request("remove_process_set", "x", process_set=(1, 2)), "in place of a whole number"),  # type: ignore[arg-type]
        (Request("watch", "watch"), "'watch' in place of one of"),
        (Request("allreduce", "x", op="xor"), "'xor' in place of one of"),
        (Request("allreduce", "x"), "'' in place of one of"),
        (Request("barrier", "x", shapes=((-1,),), dtypes=("int8",)), r"with shapes \(\(-1,\),\)"),
        (Request("barrier", "x", splits=(1 << 60,)), "in place of a whole number"),
    ],
)
def test_an_impossible_request_is_refused_with_its_reason(one: Request, why: str) -> None:
    with pytest.raises(ProtocolError, match=f"rank {SENDER} sent .*{why}"):
        decode_requests(SENDER, encode([one]))


def test_a_joined_message_has_two_numbers() -> None:
    for numbers in ((), (1,), (1, 2, 3)):
        text = json.dumps(["Joined", *numbers]).encode()
        with pytest.raises(ProtocolError, match="in place of a list of 2"):
            decode_responses(0, struct.pack("<4q", 1, 0, 0, 0) + text)


def test_a_process_set_that_does_not_exist_is_an_error_on_all_ranks() -> None:
    coordinator = Coordinator(2, limit=10)
    for rank in (0, 1):
        coordinator.announce(rank, [Request("remove_process_set", "r", process_set=7)], 0)
        coordinator.announce(rank, [Request("add_process_set", "a", ranks=(0, 5))], 0)
        coordinator.announce(rank, [Request("remove_process_set", "all", process_set=0)], 0)
    for rank in (0, 1):
        errors = [response.error for response in coordinator.outgoing[rank]]
        assert errors[0] == "There is no process set 7."
        assert errors[1].startswith("A process set of ranks [0, 5]; there are ranks [0, 1].")
        assert errors[2] == "The process set of all ranks cannot be removed."
