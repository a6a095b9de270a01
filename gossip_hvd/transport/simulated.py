"""A wire between virtual ranks of one process, with a seeded order of delivery.

The same engine runs over MPI and over this wire, so a simulation is not a second implementation.
Each message is delivered after a random number of its receiver's tests, which depends on the seed.

Messages of one (sender, receiver, tag) keep their order, as MPI guarantees; they are numbered, so
that this also holds when ``Faults`` duplicate or reorder them. A message that is dropped never
arrives, and a truncated one is an error. Faults depend only on their seed.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.errors import PeerLostError
from gossip_hvd.seeded_random import word

Key = tuple[int, int, int]
"""Sender, receiver and tag."""

CHANNEL = 1 << 48
"""Larger than any tag; wires of different channels use different ones."""

HARMLESS = ("delay", "duplicate", "reorder")
HARMFUL = ("drop", "truncate")

LONGEST_DELAY = 40
"""A delayed message arrives after at most so many tests of its receiver."""

MESSAGES, LATENESS, TURNS = 0, 1, 2
"""Streams of random numbers; that of the turns of rank r is ``TURNS + r``."""


@dataclass(frozen=True)
class Faults:
    """The faults of messages and ranks.

    Attributes:
        seed: decides which messages and turns have faults.
        rates: by kind (``HARMLESS`` or ``HARMFUL``), the probability that a message has this fault.
        schedule: the fault of single messages, by their number among all that are sent.
        slow: by rank, the probability that it does nothing in a turn.
        stopped: by rank, the number of turns after which it does nothing any more.
    """

    seed: int = 0
    rates: Mapping[str, float] = field(default_factory=dict)
    schedule: Mapping[int, str] = field(default_factory=dict)
    slow: Mapping[int, float] = field(default_factory=dict)
    stopped: Mapping[int, int] = field(default_factory=dict)

    def fate(self, number: int) -> str:
        """Return the fault of the message with this number; empty if it has none."""
        if number in self.schedule:
            return self.schedule[number]
        chance = self._chance(MESSAGES, number)
        for kind, rate in self.rates.items():
            if chance < rate:
                return kind
            chance -= rate
        return ""

    def lateness(self, number: int) -> int:
        """The number of additional tests after which a delayed message arrives."""
        return 1 + int(LONGEST_DELAY * self._chance(LATENESS, number))

    def loses_turn(self, rank: int, turn: int) -> bool:
        """Whether this rank does nothing in its turn."""
        if rank in self.stopped and turn >= self.stopped[rank]:
            return True
        return rank in self.slow and self._chance(TURNS + rank, turn) < self.slow[rank]

    def _chance(self, about: int, number: int) -> float:
        """A number of [0, 1)."""
        return word(self.seed, about, 0, number) / 2**64


NONE = Faults()


@dataclass(slots=True, eq=False)
class SentMessage:
    """A message under way: its bytes stay in the sender's buffer until it is delivered.

    Attributes:
        number: among the messages of its key.
        data: its bytes, as many as are left of them.
        delay: for how many tests of its receiver it is still under way.
        done: whether its sender may use the buffer again.
    """

    number: int
    data: Bytes
    delay: int
    done: bool = False


@dataclass(slots=True, eq=False)
class _Slot:
    """A posted receive."""

    key: Key
    data: Bytes
    done: bool = False


@dataclass
class Switchboard:
    """Connects ``size`` virtual ranks.

    Attributes:
        size: number of ranks.
        seed: decides how long every message is under way.
        slowest: a message waits for at most this many tests of its receiver.
        faults: the faults of messages.
        sent: messages so far.
    """

    size: int
    seed: int = 0
    slowest: int = 4
    faults: Faults = NONE
    sent: int = 0
    _messages: dict[Key, deque[SentMessage]] = field(default_factory=dict)
    _slots: dict[Key, deque[_Slot]] = field(default_factory=dict)
    _numbers: Counter[Key] = field(default_factory=Counter)
    _taken: Counter[Key] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self._random = random.Random(self.seed)

    def wire(self, rank: int, channel: int = 0) -> MemoryWire:
        """The wire of one virtual rank; it is connected to those of the same channel."""
        return MemoryWire(rank, self, channel)

    def idle(self) -> bool:
        """True where no message is under way and no receive is open."""
        under_way = (
            message.number >= self._taken[key]
            for key, messages in self._messages.items()
            for message in messages
        )
        return not any(under_way) and not any(self._slots.values())

    def _post(self, key: Key, data: Bytes) -> SentMessage:
        """Send a message, with its fault if there is one."""
        message = SentMessage(self._numbers[key], data, self._random.randint(0, self.slowest))
        self._numbers[key] += 1
        fate = self.faults.fate(self.sent)
        queue = self._messages.setdefault(key, deque())
        if fate == "drop":
            # As over a network, the sender does not notice the fault.
            message.done = True
        elif fate == "reorder":
            queue.appendleft(message)
        else:
            queue.append(message)
        if fate in ("delay", "reorder"):
            message.delay += self.faults.lateness(self.sent)
        elif fate == "duplicate":
            queue.append(SentMessage(message.number, data.copy(), message.delay))
        elif fate == "truncate":
            message.data = data[: data.size // 2]
        self.sent += 1
        return message

    def _next(self, key: Key) -> SentMessage | None:
        """The next message in order; copies of earlier ones are dropped."""
        messages, number = self._messages.get(key), self._taken[key]
        if not messages or messages[0].number == number:
            return messages[0] if messages else None
        for message in list(messages):
            if message.number < number:
                messages.remove(message)
        return next((one for one in messages if one.number == number), None)


class MemoryWire:
    """One virtual rank's end of the switchboard; see ``transport.Wire``."""

    def __init__(self, rank: int, board: Switchboard, channel: int = 0) -> None:
        self.rank = rank
        self._board, self._channel = board, channel
        self.round_trip, self.fragment = 0.0, 0

    def backlog(self) -> int:
        """Return 0, since there are no sockets."""
        return 0

    def send(self, peer: int, tag: int, data: Bytes) -> SentMessage:
        """Put ``data`` on the way to ``peer``."""
        return self._board._post((self.rank, peer, self._channel * CHANNEL + tag), data)

    def receive(self, peer: int, tag: int, data: Bytes) -> _Slot:
        """Open a receive of exactly ``data.nbytes`` from ``peer``."""
        slot = _Slot((peer, self.rank, self._channel * CHANNEL + tag), data)
        self._board._slots.setdefault(slot.key, deque()).append(slot)
        return slot

    def test(self, handles: list[SentMessage | _Slot]) -> list[int]:
        """Deliver what has arrived, and return the positions of the complete handles."""
        under_way = self._board._messages
        for handle in handles:
            if not handle.done and isinstance(handle, _Slot) and handle.key in under_way:
                self._deliver(handle)
        return [i for i, handle in enumerate(handles) if handle.done]

    def _deliver(self, slot: _Slot) -> None:
        board, slots = self._board, self._board._slots[slot.key]
        message = board._next(slot.key) if slots[0] is slot else None
        if message is None:
            return
        if message.delay > 0:
            message.delay -= 1
            return
        if message.data.nbytes != slot.data.nbytes:
            sender, receiver, tag = slot.key
            raise PeerLostError(
                f"rank {receiver} expected {slot.data.nbytes} bytes from rank {sender} "
                f"(tag {tag % CHANNEL}) and got {message.data.nbytes}."
            )
        slot.data[...] = message.data
        slot.done = message.done = True
        messages = board._messages[slot.key]
        messages.remove(message)
        if not messages:
            del board._messages[slot.key]
        board._taken[slot.key] += 1
        slots.popleft()
