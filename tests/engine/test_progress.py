"""The thread that polls flights leaves the core to backward while nothing travels."""

import queue

import pytest

from gossip_hvd.engine import progress


class Waiting:
    arrived = False

    def __init__(self, idle):
        self.idle, self.polls = idle, queue.Queue()

    def poll(self):
        self.polls.put(None)
        return False


@pytest.fixture
def thread(monkeypatch):
    monkeypatch.setattr(progress, "IDLE_PAUSE", 1000.0)
    yield (made := progress.ThreadProgress())
    made.close()


def test_an_idle_flight_is_polled_again_when_it_has_more_to_send(thread):
    thread.take(flight := Waiting(idle=True))
    flight.polls.get(timeout=30)
    with pytest.raises(queue.Empty):
        flight.polls.get(timeout=0.1)
    thread.wake()
    flight.polls.get(timeout=30)


def test_an_idle_flight_does_not_delay_another(thread):
    thread.take(Waiting(idle=True))
    thread.take(busy := Waiting(idle=False))
    for _ in range(5):
        busy.polls.get(timeout=30)
