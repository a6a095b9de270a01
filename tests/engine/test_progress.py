"""The thread that polls flights leaves the core to backward while nothing travels."""

import queue

import pytest

from gossip_hvd.engine import progress


class Waiting:
    arrived = False

    def __init__(self, idle=False, needs_few_polls=False):
        self.idle, self.polls = idle, queue.Queue()
        self.poll_interval = 1000.0 if needs_few_polls else 0.0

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


def test_a_small_delayed_flight_is_polled_at_once_and_then_rarely(thread):
    for _ in range(2):  # The second one does not wait for the pause of the first.
        thread.take(flight := Waiting(needs_few_polls=True))
        flight.polls.get(timeout=30)
        with pytest.raises(queue.Empty):
            flight.polls.get(timeout=0.1)
        thread.release(flight)


@pytest.mark.parametrize("calm", ["idle", "needs_few_polls"])
def test_a_flight_that_is_polled_rarely_does_not_delay_another(thread, calm):
    thread.take(Waiting(**{calm: True}))
    thread.take(busy := Waiting(idle=False))
    for _ in range(5):
        busy.polls.get(timeout=30)
