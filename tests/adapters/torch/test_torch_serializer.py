"""The state that is sent to a new node: complete at first, later without its large tensors."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from gossip_hvd.checkpoint.serializer import LARGE, StateSerializer, in_common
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


def test_tensors_that_all_receivers_have_do_not_travel() -> None:
    def state_with(base: float, head: float) -> dict[str, torch.Tensor]:
        return {"base": torch.full((LARGE,), base), "head": torch.full((LARGE,), head)}

    taken: list[Any] = []
    sender = StateSerializer(FORMAT, lambda: state_with(1.0, 2.0), taken.append)
    # Its head has the values of the sender's base, but a tensor counts only in its own place.
    receiver = StateSerializer(FORMAT, lambda: state_with(1.0, 1.0), taken.append)
    other = StateSerializer(FORMAT, lambda: state_with(3.0, 2.0), taken.append)
    data, _ = sender.serialize({}, None, receiver.inventory())
    assert 4 * LARGE < len(data) < 5 * LARGE
    receiver.load(data)
    torch.testing.assert_close(taken[0], state_with(1.0, 2.0))
    data, _ = sender.serialize({}, None, in_common([receiver.inventory(), other.inventory()]))
    assert len(data) > 8 * LARGE
