"""The state that is sent to a new node: complete at first, later without its large tensors."""

from __future__ import annotations

import tracemalloc
from typing import Any

import pytest
import torch

from gossip_hvd.anywhere.elastic import state_sender
from gossip_hvd.anywhere.sockets.links import SocketMessage
from gossip_hvd.buffer import pieces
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


def messages_of(stream, size):
    return iter(lambda: stream.read(size), b"")


def test_the_sender_holds_no_copy_and_the_receiver_one(monkeypatch) -> None:
    monkeypatch.setattr(pieces, "PIECE", 1 << 20)
    state = {f"t{i}": torch.randn(500, 1000).t() for i in range(10)} | {"empty": torch.ones(0)}
    taken: list[Any] = []
    sender = StateSerializer(FORMAT, lambda: state, taken.append)
    receiver = StateSerializer(FORMAT, dict, taken.append)
    tracemalloc.start()
    try:
        assert sum(map(len, messages_of(sender.stream({}, None), 1 << 18))) > 20e6
        assert tracemalloc.get_traced_memory()[1] < 1e6
        facts = [receiver.load(one) for one in messages_of(sender.stream({}, None), 1 << 18)]
        assert tracemalloc.get_traced_memory()[1] < 21.5e6
    finally:
        tracemalloc.stop()
    assert facts == [None] * (len(facts) - 1) + [{}]
    assert receiver.done == receiver.total == 20e6
    torch.testing.assert_close(taken, [state], rtol=0, atol=0)


def test_a_state_that_was_cut_short_is_replaced_by_the_next() -> None:
    taken: list[Any] = []
    receiver = StateSerializer(FORMAT, dict, taken.append)
    lost = StateSerializer(FORMAT, lambda: [torch.zeros(LARGE)] * 3, print).stream({}, None)
    for _ in range(2):
        assert receiver.load(lost.read(1)) is None
    other = StateSerializer(FORMAT, lambda: [torch.ones(LARGE)] * 3, print).stream({}, None)
    for message in messages_of(other, 1):
        receiver.load(message)
    torch.testing.assert_close(taken, [[torch.ones(LARGE)] * 3])


def test_a_tensor_that_either_side_has_offloaded_does_not_travel() -> None:
    real = torch.ones(LARGE)
    meta = real.to("meta")
    taken: list[Any] = []
    sender = StateSerializer(FORMAT, lambda: [real, meta, meta[:2]], print)
    receiver = StateSerializer(FORMAT, lambda: [meta, real, real[:2]], taken.append)
    data, _ = sender.serialize({}, None, receiver.inventory())
    assert len(data) < LARGE
    receiver.load(data)
    assert [tensor.is_meta for tensor in taken[0]] == [True, False, False]
    with pytest.raises(ConfigError, match="on the sender's device meta"):
        StateSerializer(FORMAT, dict, print).load(data)


class SlowLink:
    """Carries so many bytes between two commits."""

    def __init__(self, nbytes, receiver):
        self.nbytes, self.receiver, self.queued = nbytes, receiver, []

    def send(self, _channel, _rank, _tag, data):
        self.queued.append(SocketMessage(data.data))
        return self.queued[-1]

    def carry(self):
        left = self.nbytes
        while self.queued and left > 0:
            message = self.queued.pop(0)
            self.receiver.load(bytes(message.data))
            message.done = True
            left -= len(message.data)


@pytest.mark.parametrize(("carried", "most_commits"), [(100_000, 45), (10**9, 7)])
def test_a_training_machine_queues_what_its_link_carries(monkeypatch, carried, most_commits):
    reports = []
    monkeypatch.setattr(pieces, "PIECE", 100_000)
    monkeypatch.setattr(state_sender, "MESSAGE", 30_000)
    monkeypatch.setattr(state_sender, "SMALLEST_WINDOW", 50_000)
    monkeypatch.setattr(state_sender, "report_transfer_once", lambda *one: reports.append(one[1:]))
    moments = {i: {"m": torch.zeros(10_000), "v": torch.zeros(10_000)} for i in range(50)}
    taken: list[Any] = []
    link = SlowLink(carried, StateSerializer(FORMAT, dict, taken.append))
    sender = state_sender.StateSender(link, 1, interval=0.0)
    sender.add(StateSerializer(FORMAT, lambda: {"state": moments}, print).stream({}, None))
    for _ in range(most_commits):
        sender.advance()
        assert sum(len(message.data) for message in link.queued) < 4 * carried
        link.carry()
        for pair in moments.values():  # A step.
            pair["m"] += 1
            pair["v"] += 1
    sender.advance()
    received = taken[0]["state"].values()
    steps = [torch.cat([pair["m"], pair["v"]]).unique().tolist() for pair in received]
    assert all(len(one) == 1 for one in steps), "the moments of a parameter are of one step"
    assert steps[0] < steps[-1]
    assert reports == sorted(reports)
    assert reports[0][0] == 0
    assert reports[-1][0] == reports[-1][1] > 4e6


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
