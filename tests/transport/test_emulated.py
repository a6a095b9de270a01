"""The emulated link delays messages by their bytes and its latency, and changes no value."""

import numpy as np
import pytest

from gossip_hvd.errors import ConfigError
from gossip_hvd.settings import setting
from gossip_hvd.transport.emulated import EmulatedLink, EmulatedWire
from gossip_hvd.transport.simulated import Switchboard


def test_messages_queue_for_the_link_and_then_take_half_a_round_trip():
    board, now = Switchboard(3, slowest=0), [0.0]
    link = EmulatedLink(16_000, 0.2, near=(0, 1), clock=lambda: now[0])  # 1,000 bytes/s a rank
    models = [EmulatedWire(board.wire(0, channel), link) for channel in (0, 1)]
    data, arrived = np.arange(250, dtype=np.uint8), {}
    sent = [models[0].send(2, 0, data), models[1].send(2, 0, data), models[0].send(1, 0, data)]
    assert models[0].backlog() == 500
    ends = {"first": board.wire(2), "second": board.wire(2, 1), "near": board.wire(1)}
    slots = {name: wire.receive(0, 0, np.zeros_like(data)) for name, wire in ends.items()}
    for tick in range(100):
        now[0] = tick / 100 + 1e-9
        done = models[0].test(sent)
        for name, wire in ends.items():
            if wire.test([slots[name]]):
                arrived.setdefault(name, tick)
    assert arrived == {"near": 0, "first": 35, "second": 60}
    assert done == [0, 1, 2]
    assert all(np.array_equal(slot.data, data) for slot in slots.values())


@pytest.mark.parametrize(
    ("text", "link"),
    [("20mbit", (20e6, 0)), ("1 Gbit/s, 40 ms", (1e9, 0.04)), ("'5MB/s,0ms'", (40e6, 0))],
)
def test_the_variable_is_read_as_people_type_it(text, link):
    assert setting("EMULATE_LINK", environ={"GOSSIP_HVD_EMULATE_LINK": text}) == link


@pytest.mark.parametrize("text", ["20", "40ms", "0mbit", "20mbit,40", "1gbit,-1ms", "1gbit,1min"])
def test_other_text_is_refused_with_an_example(text):
    with pytest.raises(ConfigError, match="such as 20mbit,40ms"):
        setting("EMULATE_LINK", environ={"GOSSIP_HVD_EMULATE_LINK": text})
