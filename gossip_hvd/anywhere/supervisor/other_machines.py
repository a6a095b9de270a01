"""Lets the ``run`` commands of a job tell each other how their programs have ended.

A program that fails in its imports never reaches the others, so only its ``run`` can say why it is
missing. The commands keep the connections of ``rendezvous/preflight.py`` for this. One that is
typed again later has none. So the reports decide nothing about the training; they only spare a
machine the wait for a job that has ended.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

from gossip_hvd.anywhere.rendezvous.preflight import Peer
from gossip_hvd.anywhere.sockets.channel import MAX_REQUEST, encode
from gossip_hvd.settings import setting
from gossip_hvd.transport.tcp import set_option

LONGEST_REPORT = 500
"""Characters."""

WAITS = "This machine waits until it is started there again."


class OtherMachines:
    """The connections of this ``run`` to those of the other machines; no call blocks."""

    def __init__(self, peers: Sequence[Peer]) -> None:
        self._peers: list[Peer] = []
        self._job = setting("JOB")
        self._have_reported: set[Peer] = set()
        self._have_ended: set[Peer] = set()
        self.replace(peers)

    def replace(self, peers: Sequence[Peer]) -> None:
        """Use the connections of a new meeting of all machines."""
        self._disconnect()
        self.forget_ended()
        self._peers = list(peers)
        for peer in peers:
            peer.channel.socket.setblocking(False)
            set_option(peer.channel.socket, "SO_KEEPALIVE", 1)  # NAT forgets idle connections.
            set_option(peer.channel.socket, "TCP_KEEPIDLE", 60)

    @property
    def ended(self) -> int:
        """The number of machines whose ``run`` has said that it ends."""
        return len(self._have_ended)

    def forget_ended(self) -> None:
        """Call it when a machine has joined the job, since that may be one that had ended."""
        self._have_ended.clear()

    def tell(self, predicate: str) -> None:
        """Send the rest of a sentence that begins with "the program on this machine"."""
        self._send({"report": predicate[:LONGEST_REPORT]})

    def _send(self, content: dict[str, object]) -> None:
        message = encode(self._job, content)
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
            if message.get("ends"):
                self._have_ended.add(peer)
                continue
            report = "".join(c if c.isprintable() else " " for c in f"{message.get('report')}")
            line = f"the program on {peer.name} {report}"
            yield line if is_training else f"{line} {WAITS}"

    def close(self) -> None:
        """Tell the others that this ``run`` ends, and close the connections."""
        self._send({"ends": True})
        self._disconnect()

    def _disconnect(self) -> None:
        for peer in self._peers:
            with suppress(OSError):  # Unread data would turn the close into a reset.
                peer.channel.socket.recv(MAX_REQUEST)
            peer.channel.socket.close()
