"""A switchboard whose virtual ranks may end, be cut off, or lose their connections."""

from dataclasses import dataclass, field

from benchmarks.virtual_network import TimedSwitchboard, TimedWire
from gossip_hvd.transport.simulated import CHANNEL


@dataclass
class LossySwitchboard(TimedSwitchboard):
    """Its wires answer what fault tolerance asks of sockets.

    Attributes:
        ended: ranks whose processes have ended; what they had sent still arrives.
        busy: ranks that do not poll, but whose processes are known to run.
        apart: ranks that are cut off from all others; messages between the two groups wait.
        reset: pairs of ranks whose connection is reset; messages wait until they have reconnected.
        excluded: a rank, and one without which it has continued; that one never learns of its end.
    """

    ended: set[int] = field(default_factory=set)
    busy: set[int] = field(default_factory=set)
    apart: frozenset[int] = frozenset()
    reset: set[frozenset[int]] = field(default_factory=set)
    excluded: set[tuple[int, int]] = field(default_factory=set)

    def wire(self, rank, channel=0):
        return LossyWire(rank, self, channel)

    def reaches(self, rank, other):
        """Whether messages arrive between two ranks."""
        if self.reset and frozenset((rank, other)) in self.reset:
            return False
        return (rank in self.apart) == (other in self.apart)

    def _under_way(self, sender, receiver, channel):
        """Whether a message between two ranks has not been delivered."""
        return any(
            message.number >= self._taken[key]
            for key, messages in self._messages.items()
            if key[:2] == (sender, receiver) and key[2] // CHANNEL == channel
            for message in messages
        )

    def _next(self, key):
        message = super()._next(key)
        return message if self.reaches(*key[:2]) else None


class LossyWire(TimedWire):
    def ended(self):
        """The ranks that have ended, once all that they had sent has been received."""
        board, me = self._board, self.rank
        return frozenset(
            rank
            for rank in board.ended
            if board.reaches(rank, me)
            and (rank, me) not in board.excluded
            and not board._under_way(rank, me, self._channel)
        )

    def take_running(self):
        """The ranks that are known to run although they do not poll."""
        return frozenset(rank for rank in self._board.busy if self._board.reaches(rank, self.rank))

    def exclude(self, peer):
        """Note that this rank continues without another, which must never learn of its end."""
        self._board.excluded.add((self.rank, peer))

    def close(self):
        """Release all buffers; what has been sent still arrives."""
        for key, messages in self._board._messages.items():
            if key[0] == self.rank and key[2] // CHANNEL == self._channel:
                for message in messages:
                    message.data = message.data.copy()
