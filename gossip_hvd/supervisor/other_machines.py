"""Lets the ``run`` commands of a job tell each other how their programs have ended.

A program that fails in its imports never reaches the others, so only its ``run`` can say why it is
missing. The commands keep the connections of ``rendezvous/preflight.py`` for this. One that is
typed again later has none. The reports are only printed; nothing is decided by them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

from gossip_hvd.rendezvous.preflight import Peer
from gossip_hvd.settings import setting
from gossip_hvd.transport.sockets.channel import MAX_REQUEST, encode

LONGEST_REPORT = 500
"""Characters."""

WAITS = "This machine waits until it is started there again."


class OtherMachines:
    """The connections of this ``run`` to those of the other machines; no call blocks."""

    def __init__(self, peers: Sequence[Peer]) -> None:
        self._peers = list(peers)
        self._job = setting("JOB")
        self._have_reported: set[Peer] = set()
        for peer in peers:
            peer.channel.socket.setblocking(False)

    def tell(self, predicate: str) -> None:
        """Send the rest of a sentence that begins with "the program on this machine"."""
        message = encode(self._job, {"report": predicate[:LONGEST_REPORT]})
        for peer in self._peers:
            with suppress(OSError):
                peer.channel.queue(message)
                peer.channel.flush()

    def news(self, *, is_training: bool) -> Iterator[str]:
        """Yield a line for each report that has arrived.

        Args:
            is_training: whether the job has begun. It then notices by itself if a machine is lost.
        """
        for peer in list(self._peers):
            try:
                message = peer.channel.receive_message(self._job, MAX_REQUEST)
            except BlockingIOError:
                continue
            except (OSError, ValueError):
                self._peers.remove(peer)
                peer.channel.socket.close()
                if not is_training and peer not in self._have_reported:
                    yield f"run on {peer.name} was killed, or its connection was cut. {WAITS}"
                continue
            self._have_reported.add(peer)
            report = "".join(c if c.isprintable() else " " for c in f"{message.get('report')}")
            line = f"the program on {peer.name} {report}"
            yield line if is_training else f"{line} {WAITS}"

    def close(self) -> None:
        """Close the connections."""
        for peer in self._peers:
            with suppress(OSError):  # Unread data would turn the close into a reset.
                peer.channel.socket.recv(MAX_REQUEST)
            peer.channel.socket.close()
