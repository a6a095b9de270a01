"""The search for ranks that wait for each other in different models; other waits are no error."""

from __future__ import annotations

from typing import Any

import pytest

from gossip_hvd.failures.activity import Activity
from gossip_hvd.failures.deadlock import Waiter, find_cycle, sentence
from gossip_hvd.failures.waits import THE_JOB, Calls, Facts, waiting


def waiter(key: str, sequence: int, peers: tuple[int, ...], **begun: int) -> Waiter:
    return Waiter(key, sequence, peers, begun)


CROSSED = {
    0: waiter("a", 3, (1,), a=3, b=2),
    1: waiter("b", 3, (0,), a=2, b=3),
}


@pytest.mark.parametrize(
    ("waiters", "cycle"),
    [
        (CROSSED, (0, 1)),
        # Rank 1 has begun the exchange that rank 0 waits for, so its data may still arrive.
        ({0: CROSSED[0], 1: waiter("b", 3, (0,), a=3, b=3)}, ()),
        # Rank 1 waits for another rank, which may answer.
        ({0: CROSSED[0], 1: waiter("b", 3, (2,), a=2, b=3)}, ()),
        ({0: CROSSED[0]}, ()),
        # Rank 1 has dropped that model, so nothing is known about it.
        ({0: CROSSED[0], 1: waiter("b", 3, (0,), b=3)}, ()),
        # Both wait in the same model. Rank 1 is slow: it is still in the previous round.
        ({0: waiter("a", 3, (1,), a=3), 1: waiter("a", 2, (0,), a=2)}, ()),
        (
            {
                0: waiter("a", 1, (5, 1), a=1, b=0),
                1: waiter("b", 1, (2,), a=0, b=1),
                2: waiter("a", 1, (3,), a=1, b=0),
                3: waiter("b", 1, (0, 2), a=0, b=1),
                5: waiter("a", 1, (6,), a=1, b=0),
            },
            (0, 1, 2, 3),
        ),
    ],
)
def test_a_cycle_of_waits_is_found(waiters: dict[int, Waiter], cycle: tuple[int, ...]) -> None:
    assert find_cycle(0, waiters) == cycle


def test_the_sentence_names_ranks_and_models_and_says_what_to_do() -> None:
    waiters = {
        0: waiter("gossip_hvd.0", 1, (1,)),
        1: waiter("gossip_hvd.1", 1, (0,)),
    }
    assert sentence((0, 1), waiters) == (
        "ranks step their optimizers in different orders: rank 0 waits in the step of optimizer 1 "
        "(gossip_hvd.0) for rank 1, and rank 1 waits in the step of optimizer 2 (gossip_hvd.1) for "
        "rank 0. None of these waits can end. Step the optimizers in the same order on every rank. "
        "A node in hvd.join() steps them in the order of backward: that of the last layers first."
    )


GOOD: dict[str, Any] = {
    "state": "waiting",
    "key": "a",
    "sequence": 3,
    "peers": [1],
    "sequences": {"a": 3},
}


@pytest.mark.parametrize(
    "change",
    [
        {"state": "computing"},
        {"key": ""},
        {"key": 3},
        {"sequence": None},
        {"peers": None},
        {"peers": ["1"]},
        {"sequences": {"a": "3"}},
        {"sequences": [3]},
    ],
)
def test_an_answer_without_an_exchange_is_ignored(change: dict[str, Any]) -> None:
    assert Waiter.read(GOOD) == Waiter("a", 3, (1,), {"a": 3})
    assert Waiter.read({**GOOD, **change}) is None


def test_what_another_thread_may_begin_blocks_nobody() -> None:
    class Model:
        key, flights = "gossip_hvd.0", 4
        is_overdue = False

        def may_run(self) -> str:
            return self.key if self.is_overdue else ""

    activity, model = Activity(0, 2, "here"), Model()
    activity.operations = (Calls("operations", 7),)
    activity.recorders.add(model)
    activity.skipping.add(model)
    operation = Facts("rank 0 waits for allreduce", key="operations", sequence=7, partners=(1,))
    with waiting(operation) as wait:
        assert activity.begun(wait, operation) == {"gossip_hvd.0": 4, "operations": 7}
        model.is_overdue = True  # The round of a skipped step runs in the background.
        assert activity.begun(wait, operation) == {"operations": 7}
        wait.thread += 1  # The program's main thread goes on.
        assert activity.begun(wait, operation) == {}
        assert activity.begun(wait, Facts("a round")) == {"gossip_hvd.0": 4}


def test_a_rank_in_join_blocks_only_the_calls_of_the_whole_job() -> None:
    activity, calls = Activity(0, 2, "here"), [Calls(THE_JOB, 5), Calls("gradients", 3)]
    activity.calls.update(calls)
    joined = Facts("rank 0 has joined", key="steps", sequence=4, partners=(1,), follows=True)
    with waiting(joined) as wait:
        assert activity.begun(wait, joined) == {THE_JOB: 5}
