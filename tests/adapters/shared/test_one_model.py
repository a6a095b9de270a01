"""The check that machines end with one model, and the warning when rank 0 is lost."""

from __future__ import annotations

import json
from types import SimpleNamespace

import numpy as np
import pytest

from gossip_hvd import messages
from gossip_hvd.adapter.checks import one_model
from gossip_hvd.adapter.checks.one_model import MergedWeights, TrainedWeights, sampled
from gossip_hvd.anywhere.elastic.lost_rank_0 import LostRank0


def ending(*programs):
    """Run a function of the merged tensors for each machine, and return the error of the last."""
    sent = []

    def allgather(data, what):
        sent.append(data)
        return sent

    for node, program in enumerate(programs):
        tensors = {"a": np.zeros(100_000, np.float32), "b": np.ones(3)}
        weights = TrainedWeights(tensors, lambda one: one[sampled(one.size)].tobytes())
        merged = MergedWeights(0, "", weights)
        program(tensors)
        del merged  # as the model does when it is deleted
        current = SimpleNamespace(node=node, world=SimpleNamespace(allgather=allgather))
        error = one_model.compare_machines(current)
    assert all(len(json.dumps(json.loads(one))) < 200 for one in sent)
    return f"{error or ''}"


def loads(value):
    return lambda tensors: tensors["a"].fill(value)


def steps(tensors):
    tensors["a"].fill(7)
    one_model.forget_merges()


def converts(tensors):
    tensors["a"] = tensors["a"].astype(np.float16) + 1


@pytest.mark.parametrize(
    ("programs", "cause"),
    [
        ((len, len), ""),
        ((loads(1), loads(1)), ""),
        ((loads(1), steps), ""),
        ((converts, len), ""),
        ((len, loads(1)), "only machine 1 has changed them"),
        ((loads(1), loads(2)), "every machine has changed them in another way"),
    ],
)
def test_only_weights_that_differ_without_a_step_are_an_error(programs, cause):
    error = ending(*programs)
    assert bool(error) == bool(cause)
    assert cause in error
    assert not cause or ("'a'" in error and "'b'" not in error)


@pytest.mark.parametrize("number", ["rank", "data_rank"])
@pytest.mark.parametrize(
    ("survivors", "asks_for_main", "warnings"),
    [([1, 2], False, 1), ([0, 1], False, 0), ([1, 2], True, 0)],
)
def test_a_lost_rank_0_is_named_once(
    number, survivors, asks_for_main, warnings, caplog, monkeypatch
):
    lost = LostRank0()
    lost.check_view(0, 0, [0, 1, 2])
    lost.asked.add(number)
    if asks_for_main:
        lost.asked.add("is_main")
    monkeypatch.setattr(
        messages, "_job", messages.Job(lambda: survivors.index(1), lambda: 0, print)
    )
    for _ in range(2):
        lost.check_view(survivors[0], 0, survivors)
    assert caplog.text.count(".is_main_process() each time") == warnings
