"""A transfer in batches: their limit, their overlap, and the progress that it reports."""

import pytest

from gossip_hvd.buffer import pieces
from gossip_hvd.errors import OperationError, StallError
from gossip_hvd.job import pipelining


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ([], [0]),
        ([4, 6], [0, "begin ab 0", "end ab", 10]),
        (
            [4, 6, 25, 1, 2],
            [0, "begin ab 0", "begin c 1", "end ab", 10, "begin de 0", "end c", 35, "end de", 38],
        ),
    ],
)
def test_two_batches_are_under_way_and_only_finished_ones_count(monkeypatch, sizes, expected):
    events = []

    def begin(batch, number):
        events.append(f"begin {batch} {number}")
        return lambda: events.append(f"end {batch}")

    monkeypatch.setattr(pieces, "PIECE", 10)
    monkeypatch.setattr(pipelining, "report_transfer_once", lambda _, done, __: events.append(done))
    pipelining.transfer_in_batches("abcde"[: len(sizes)], sizes, begin, "copying")
    assert events == expected


@pytest.mark.parametrize(("error", "awaited"), [(OperationError, "ab"), (StallError, "a")])
def test_after_a_failed_batch_the_next_is_awaited_unless_it_stalls(monkeypatch, error, awaited):
    ended = []

    def begin(batch, number):
        def fail():
            ended.append(batch)
            raise error(batch)

        return fail

    monkeypatch.setattr(pieces, "PIECE", 10)
    monkeypatch.setattr(pipelining, "report_transfer_once", lambda *_: None)
    with pytest.raises(error, match="a"):
        pipelining.transfer_in_batches("abc", [10] * 3, begin, "copying")
    assert ended == [*awaited]
