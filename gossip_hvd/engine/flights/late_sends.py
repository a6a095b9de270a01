"""Lets a step end although the receiver of its messages is late.

A round of gossip needs the values of the nodes that send to this one. It does not need the nodes
that this one sends to, but these have to request their messages, and on a quantized wire to answer
them. So a step copies what a late receiver has yet to get, and *detaches* the stage, which the
polling thread completes. The receiver gets the same bytes as without this.

One stage at a time is detached, so the copies take at most the memory of one round's messages. A
step that meets a second late receiver waits for one of the two. That makes steps with random delays
up to 2 % longer than unlimited copies would.
"""

from __future__ import annotations

from typing import Protocol

from gossip_hvd.engine.progress import Progress, Steps
from gossip_hvd.failures.waits import Facts
from gossip_hvd.transport.exchange import SEQUENCES, Exchange
from gossip_hvd.transport.recorder import DELIVERED, DETACHED, Recorder

MAX_AGE = SEQUENCES // 2 - 1
"""Flights that may follow a detached stage; the next one would use its tags again."""


class Detachable(Protocol):
    """The members of a ``StageRun`` that complete its sends."""

    exchange: Exchange

    def poll_sends(self) -> None:
        """Move the messages of a detached stage."""


class DetachedStage:
    """The sends that a finished round has left; a ``Progress`` polls it like a flight.

    Args:
        stage: has applied all its chunks, and uses only memory of its own.
        where: rank, node and round, for errors.
        record: is told when the stage is detached, and when it ends.

    Attributes:
        sequence: of its flight.
    """

    idle = False
    poll_interval = 0.0  # The receiver is late already, and waits for these messages.

    def __init__(self, stage: Detachable, where: str, record: Recorder) -> None:
        self._stage: Detachable | None = stage
        self._where, self._record, self.sequence = where, record, stage.exchange.flight
        record(DETACHED, self.sequence, 0)

    @property
    def arrived(self) -> bool:
        """Whether all messages are complete."""
        return self._stage is None

    def poll(self) -> bool:
        """Move the messages; return whether all are complete."""
        if (stage := self._stage) is not None:
            stage.poll_sends()
            if stage.exchange.done:
                self.close()
        return self._stage is None

    def close(self) -> None:
        """Free the copies, and send no more."""
        if self._stage is not None:
            self._record(DELIVERED, self.sequence, 0)
            self._stage = None

    def detach_from_engine(self) -> bool:
        """Return True: the sends of a deleted engine can still finish."""
        return True

    def moved(self) -> int:
        """Return a number that changes with every event."""
        return self._record.count

    def facts(self) -> Facts:
        """Name the receivers that are late; a timeout reports this."""
        stage = self._stage
        outstanding = stage.exchange.outstanding() if stage else []
        peers = tuple(dict.fromkeys(message.peer for _, message in outstanding))
        text = f"{self._where}: waits for ranks {list(peers)} to receive its messages"
        return Facts(text, peers, key=self._record.key, sequence=self.sequence)


class LateSends:
    """Holds the detached stage of one model on one rank, if there is one."""

    def __init__(self) -> None:
        self._held: tuple[DetachedStage, Progress] | None = None

    def hold(self, stage: DetachedStage, progress: Progress) -> None:
        """Let ``progress`` complete a stage; call it only after ``poll`` has returned True."""
        self._held = stage, progress
        progress.take(stage)

    def poll(self) -> bool:
        """Return whether no stage is detached any more; raise the error of a failed transfer."""
        if self._held is not None:
            stage, progress = self._held
            if progress.arrived(stage):
                self._held = None
        return self._held is None

    def blocks_flight_after(self, sequence: int) -> bool:
        """Return whether the detached stage must end before another flight follows this one."""
        return self._held is not None and sequence - self._held[0].sequence >= MAX_AGE

    def finish(self) -> Steps:
        """Wait until the late receivers have all their messages."""
        if self._held is not None:
            stage, progress = self._held
            progress.release(stage)
            while not stage.poll():
                yield stage
            self._held = None

    def drop(self) -> None:
        """Give up the sends, since the nodes have changed."""
        if self._held is not None:
            (stage, progress), self._held = self._held, None
            progress.release(stage)
            stage.close()
