"""Agreement: a difference between ranks raises the same clear error on every rank."""

from __future__ import annotations

import threading

import pytest

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import require_agreement


class SharedMemory:
    """Memory through which the threads of a test exchange bytes."""

    def __init__(self, size: int) -> None:
        self.barrier = threading.Barrier(size, timeout=20)
        self.data: list[bytes] = [b""] * size
        self.calls = 0


class ThreadRank:
    """One rank: a thread that exchanges bytes through the shared memory."""

    def __init__(self, shared: SharedMemory, rank: int) -> None:
        self.shared, self.rank = shared, rank

    def allgather(self, data: bytes, what: str) -> list[bytes]:
        assert what
        self.shared.data[self.rank] = data
        self.shared.barrier.wait()
        every = list(self.shared.data)
        self.shared.calls += self.rank == 0
        self.shared.barrier.wait()
        return every


def compare(*facts: dict[str, object]) -> tuple[list[str], int]:
    """Return the error of each rank, "" if there is none, and the number of allgathers."""
    shared, answers = SharedMemory(len(facts)), ["no answer"] * len(facts)

    def rank_compares(rank: int) -> None:
        try:
            require_agreement(ThreadRank(shared, rank), "the test", facts[rank])
            answers[rank] = ""
        except ConfigError as error:
            answers[rank] = str(error)

    threads = [threading.Thread(target=rank_compares, args=(r,)) for r in range(len(facts))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
    return answers, shared.calls


def test_equal_ranks_need_one_allgather_and_no_error() -> None:
    assert compare(*[{"method": "crossover", "seed": 3}] * 4) == ([""] * 4, 1)
    assert compare({}, {}) == (["", ""], 1)
    assert compare({"alone": 1}) == ([""], 1)


def test_a_difference_is_the_same_error_on_every_rank() -> None:
    answers, _ = compare({"seed": 1}, {"seed": 1}, {"seed": 7}, {"seed": 8})
    assert len(set(answers)) == 1
    assert "the test: rank 2 and rank 0 differ in seed: rank 2 has 7, rank 0 has 1." in answers[0]


@pytest.mark.parametrize("odd", [0, 1, 2])
def test_the_error_names_the_rank_the_field_and_both_values(odd: int) -> None:
    facts: list[dict[str, object]] = [{"method": "gossip", "seed": 0} for _ in range(3)]
    facts[odd]["method"] = "crossover"
    answers, _ = compare(*facts)
    first = 1 if odd == 0 else odd
    values = ("gossip", "crossover") if odd == 0 else ("crossover", "gossip")
    assert set(answers) == {
        f"the test: rank {first} and rank 0 differ in method: rank {first} has {values[0]}, "
        f"rank 0 has {values[1]}. Give every rank the same settings and packages."
    }


def test_a_field_that_one_rank_lacks_is_named() -> None:
    answers, _ = compare({"seed": 1, "parameter 'w'": "(3,)"}, {"seed": 1})
    assert "differ in parameter 'w': rank 1 has (absent), rank 0 has (3,)" in answers[1]
    answers, _ = compare({"seed": 1}, {"seed": 1, "parameter 'w'": "(3,)"})
    assert "differ in parameter 'w': rank 1 has (3,), rank 0 has (absent)" in answers[0]


def test_values_are_compared_by_their_text() -> None:
    assert compare({"seed": 1}, {"seed": "1"})[0] == ["", ""]
    assert compare({"rate": 0.1}, {"rate": 0.1 + 1e-16})[0] != ["", ""]
    assert "γ" in compare({"name": "γ"}, {"name": "x"})[0][0]


def test_the_order_of_fields_does_not_matter() -> None:
    answers, _ = compare({"seed": 1, "method": "gossip"}, {"method": "gossip", "seed": 1})
    assert answers == ["", ""]
