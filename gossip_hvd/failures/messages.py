"""Short messages between the watches of ranks: JSON over a transport of bytes."""

from __future__ import annotations

import json
import threading
from collections.abc import Collection, Iterable
from typing import Any, Protocol

from gossip_hvd import messages
from gossip_hvd.json_values import parsed

MOST = 1000
"""Messages that are read at once, at most."""

LONGEST = 2000
"""Maximum length of a text field, so that MPI sends the message eagerly."""


class Transport(Protocol):
    """Sends and receives bytes of any length between ranks; never blocks."""

    def send(self, peer: int, message: bytes) -> None:
        """Start to send."""

    def receive(self) -> tuple[int, bytes] | None:
        """The sender and the bytes of one message that has arrived; None where there is none."""


class Mailbox:
    """Sends and receives messages as dictionaries; may be used from several threads.

    Args:
        transport: None before other ranks can be reached. Until then nothing is sent or received.
    """

    def __init__(self, transport: Transport | None = None) -> None:
        self._transport, self._lock = transport, threading.Lock()
        self._unread: list[tuple[int, dict[str, Any]]] = []

    @property
    def connected(self) -> bool:
        """Whether other ranks can be reached."""
        return self._transport is not None

    def connect(self, transport: Transport) -> None:
        """From now on other ranks can be reached."""
        self._transport = transport

    def send(self, ranks: Iterable[int], kind: str, **content: Any) -> None:
        """Send the same message to some ranks; a rank that cannot be reached is left out."""
        if self._transport is None:
            return
        short = {k: v[:LONGEST] if isinstance(v, str) else v for k, v in content.items()}
        message = json.dumps({"kind": kind, **short}).encode()
        with self._lock:
            for rank in ranks:
                try:
                    self._transport.send(rank, message)
                except Exception as error:
                    messages.debug(f"no message reaches rank {rank}: {error}")

    def receive(self, kinds: Collection[str] | None = None) -> list[tuple[int, dict[str, Any]]]:
        """Sender and content of all messages that have arrived; anything malformed is dropped.

        Args:
            kinds: if given, messages of other kinds are left for a later call.
        """
        if self._transport is None:
            return []
        with self._lock:
            for _ in range(MOST):
                if (one := self._transport.receive()) is None:
                    break
                if content := _read(one[1]):
                    self._unread.append((one[0], content))
            wanted = [one for one in self._unread if kinds is None or one[1]["kind"] in kinds]
            self._unread = [one for one in self._unread if kinds and one[1]["kind"] not in kinds]
        return wanted


def _read(text: bytes) -> dict[str, Any]:
    try:
        content = parsed(text)
    except ValueError:
        return {}
    return content if isinstance(content, dict) and isinstance(content.get("kind"), str) else {}
