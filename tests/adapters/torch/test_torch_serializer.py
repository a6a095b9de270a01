"""The state that is sent to a new node: complete at first, later without its large tensors."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from gossip_hvd.checkpoint.serializer import LARGE, StateSerializer
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.core.model.saved import FORMAT


def test_large_tensors_are_sent_once() -> None:
    state = {"weights": torch.arange(float(LARGE)), "step": torch.tensor(3.0), "sizes": [4, 3]}
    taken: list[Any] = []
    sender = StateSerializer(FORMAT, lambda: state, taken.append)
    receiver = StateSerializer(FORMAT, dict, taken.append)
    data, known = sender.serialize({"commit": 0}, None)
    assert receiver.load(data) == {"commit": 0}
    state["weights"], state["step"] = state["weights"] + 1, torch.tensor(4.0)
    data, known_again = sender.serialize({"commit": 9}, known)
    assert known_again == known
    assert len(data) < 4 * LARGE
    assert receiver.load(data) == {"commit": 9}
    assert [float(one["step"]) for one in taken] == [3.0, 4.0]
    assert all(torch.equal(one["weights"], torch.arange(float(LARGE))) for one in taken)
    assert taken[1]["sizes"] == [4, 3]
    # If the state has other large tensors, it is sent completely again.
    state["more"] = torch.zeros(2 * LARGE, dtype=torch.bfloat16)
    receiver.load(sender.serialize({}, known)[0])
    assert torch.equal(taken[2]["weights"], state["weights"])
    assert taken[2]["more"].dtype == torch.bfloat16


def test_if_the_state_cannot_be_sent_only_the_new_node_gets_an_error() -> None:
    sender = StateSerializer(FORMAT, lambda: {"file": object()}, lambda _: None)
    data, _ = sender.serialize({}, None)
    with pytest.raises(ConfigError, match=r"cannot join with the state of the others: .*file"):
        sender.load(data)
