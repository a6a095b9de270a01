"""Connects the ranks of all nodes with each other, and again when a connection breaks or stalls.

Whichever of two ranks can reach the other calls. One of them calls at once, and the other after a
delay if there is still no connection. The one that succeeds opens the further streams, and is the
first to call when a connection breaks. So one of two machines may be behind NAT or a firewall.

Each process has a random *instance* number, which its peers are told or learn when they first meet
it. So another process with the same rank, or at the same address, is never taken for it.
"""

from __future__ import annotations

import resource
import secrets
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from gossip_hvd import messages
from gossip_hvd.anywhere.sockets.channel import (
    TIMEOUT,
    WELCOME,
    CallError,
    Channel,
    Endpoint,
    call,
)
from gossip_hvd.anywhere.sockets.channel import Address as Address
from gossip_hvd.anywhere.sockets.exit_notifier import ENDED, ExitNotifier
from gossip_hvd.anywhere.sockets.links import BULK_TIMEOUT, Links, SocketPost
from gossip_hvd.anywhere.sockets.liveness import BeatReader
from gossip_hvd.anywhere.sockets.server import Server
from gossip_hvd.anywhere.sockets.streams import CONTROL, Peer
from gossip_hvd.errors import ConfigError, PeerLostError
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.transport.packet_loss import MIN_ROUND_TRIP

CONNECT = "connect"
"""A rank's request for a stream."""

WHO = "who takes part"
"""A request for the ranks of a running job and their addresses."""

BULK_STREAMS = 8
"""Connections to a peer for large messages: enough for 1 Gbit/s at a round trip of 200 ms."""

LOSSY_BULK_STREAMS = 32
"""The same on a link that loses packets, if one of the two ranks may not use BBR."""

MORE_STREAMS = (1 << 40) - 100
"""The channel on which a rank tells a peer so, since only one of the two opens bulk streams."""

BEATS = -1
"""The stream for the beats of the two ranks' exit notifiers; see ``liveness``."""

MAX_BULK_STREAMS = 1024
"""The most to all peers together; nor do they take more than a quarter of the open file limit."""

FIRST_PAUSE, CONTROL_PAUSE, BULK_PAUSE = 0.005, 0.2, 2.0
"""Seconds between two attempts to connect: at first, and at most for each kind of stream."""

REVERSE_DELAY = 1.0
"""Seconds, up to twice as many, after which a rank calls a peer that was expected to call it."""

LAST_CALLS = 1.0
"""Seconds for which a rank that closes waits for its calls; one to a dead host may take longer."""

TELL_EXCLUDED = 60.0
"""Seconds for which a rank that the others continue without is still called, to be told so."""


class Mesh(Links):
    """Makes a rank's connections; an exit notifier confirms the rank's end to its peers.

    Args:
        rank: this one.
        addresses: by rank, those of the ranks that start together, including this one.
        job: a number that only the ranks of this job know.
        listener: listens at this rank's address, or serves it already; it is taken over.
        timeout: seconds for which a peer may be silent.
        instances: by rank, the instance numbers that are known; perhaps also this rank's.

    Attributes:
        instance: of this process.
        instances: of the peers, as far as they are known.
        endpoints: by rank, those of this rank and of all that it has known.
        server: answers at this rank's port.
        answer_others: answers the requests that are not about connections.
    """

    def __init__(
        self,
        rank: int,
        addresses: Mapping[int, Address | Endpoint],
        job: int,
        listener: socket.socket | Server,
        timeout: float = TIMEOUT,
        instances: Mapping[int, int] | None = None,
    ) -> None:
        if not isinstance(listener, Server):
            listener = Server(socket.socket(fileno=listener.detach()), job)
        self.server, self.answer_others = listener, listener.answer
        self.instances = dict(instances or {})
        self.instance = self.instances.setdefault(rank, secrets.randbits(62))
        self.endpoints = {number: Endpoint(*address) for number, address in addresses.items()}
        self._size = len(addresses)
        self._met: set[int] = set()  # the peers with which there has been a connection
        self._calls_first: set[int] = set()  # the peers that this rank calls without a delay
        self._calling: dict[tuple[int, int], threading.Thread] = {}  # by peer and stream
        self._routes: dict[int, Endpoint] = {}  # by peer, where this rank calls it
        self._beats: dict[int, BeatReader] = {}  # by peer
        self._wants_beats = self._has_named_loss = False
        self._lossy: set[int] = set()  # the peers that get ``LOSSY_BULK_STREAMS``
        self._failures: dict[int, dict[str, str]] = {}  # by peer and address, why a call failed
        self._exit_notifier = ExitNotifier(self.server, rank, self.instance)
        if self._exit_notifier.problem:
            _warn_of_notifier(rank, f"cannot be started ({self._exit_notifier.problem})")
        super().__init__(rank, {}, timeout)
        with self._lock:
            others = sorted(addresses.keys() - {rank})
            for peer in others:
                self._add_peer(peer, calls=peer < rank)
            self.server.accept, self.server.answer = self._accept, self._answer
            for peer in others:
                self._connections_changed(peer)

    @property
    def met(self) -> frozenset[int]:
        """The peers with which this rank is or was connected."""
        with self._lock:
            return frozenset(self._met)

    @property
    def missing(self) -> list[int]:
        """The peers that have never been connected, and are not known to have ended."""
        with self._lock:
            return sorted(self._peers.keys() - self._met - self._ended)

    def wait_for_peers(self, seconds: float, until: Callable[[], bool] | None = None) -> list[int]:
        """Wait until no peer is missing, or else ``until`` is true; returns the missing ones."""
        deadline = time.monotonic() + seconds
        while True:
            self.poll()
            if (until() if until else not self.missing) or time.monotonic() > deadline:
                return self.missing
            time.sleep(0.01)

    def attempts(self, peer: int) -> str:
        """Say at which addresses this rank has called a peer, and why the calls have failed."""
        with self._lock:
            failures = self._failures.get(peer) or {f"{self.endpoints[peer]}": "no answer yet"}
            return ", ".join(f"{address} ({why})" for address, why in failures.items())

    def introduce(self, peer: int, address: Address | Endpoint, instance: int, calls: bool) -> None:
        """Add a peer that has not started with this rank; ``calls`` if this rank calls first."""
        with self._lock:
            self.instances[peer], self.endpoints[peer] = instance, Endpoint(*address)
            self._add_peer(peer, calls)
            self._connections_changed(peer)

    def knows(self, peer: int, instance: int) -> bool:
        """Whether this process is the one that is known as this rank."""
        return peer in self.instances and self.instances[peer] == instance

    def exchange_beats(self) -> None:
        """Let the exit notifiers say which ranks are running; see ``Links.take_running``."""
        with self._lock:
            self._wants_beats = True
            for peer in self._peers:
                self._connections_changed(peer)

    def exclude(self, peer: int) -> None:
        """See ``Links.exclude``. The peer is not told of this rank's end: it must not take over."""
        with self._lock:
            self._exit_notifier.remove(peer)
            self._close_beats(peer)
            super().exclude(peer)

    def close(self) -> None:
        """Close all connections and the port; for its peers this rank has then ended."""
        self.server.close()
        super().close()
        # At exit OpenSSL frees its memory, and a thread that is in a handshake then would crash.
        with self._lock:
            calls = {*self._calling.values()} - {threading.current_thread()}
        deadline = time.monotonic() + LAST_CALLS
        for thread in calls:
            thread.join(max(0.0, deadline - time.monotonic()))

    def close_sockets(self) -> None:
        """See ``Links.close_sockets``."""
        super().close_sockets()
        for reader in self._beats.values():
            reader.socket.close()
        self._exit_notifier.close()

    def _add_peer(self, peer: int, calls: bool) -> None:
        endpoint = self.endpoints[peer]
        if self._shares_port(peer):
            endpoint = Endpoint(*self.server.address, endpoint.slot)
        self._peers.setdefault(peer, Peer())
        self._routes[peer] = endpoint
        self._exit_notifier.add(peer, endpoint)
        if calls:
            self._calls_first.add(peer)

    def _shares_port(self, peer: int) -> bool:
        mine, theirs = self.endpoints[self.rank], self.endpoints[peer]
        # Two machines in different private networks may have equal addresses.
        return mine[:2] == theirs[:2] and self.rank - mine.slot == peer - theirs.slot

    def _add_channel(self, peer: int, channel: Channel, request: Mapping[str, Any]) -> None:
        """Use the connection of a call, whichever of the two ranks has made it."""
        if request["stream"] == BEATS:
            self._add_beats(peer, channel, request["key"])
            return
        if self._shares_port(peer):  # These bytes do not leave the machine.
            channel.stop_encrypting()
        self._met.add(peer)
        self.add(peer, channel, request["stream"])

    # Beats -----------------------------------------------------------------------------------

    def _add_beats(self, peer: int, channel: Channel, key: str) -> None:
        self._close_beats(peer)
        if self._closed.is_set() or peer in self._excluded:
            channel.socket.close()
            return
        self._beats[peer] = BeatReader(channel, peer, key)
        self._exit_notifier.send_beats(channel.socket, key)

    def _close_beats(self, peer: int) -> None:
        if reader := self._beats.pop(peer, None):
            reader.close()

    def _check_progress(self, seconds: float) -> None:
        for peer, reader in list(self._beats.items()):
            try:
                if reader.read(seconds):
                    self._running.add(peer)
            except OSError:
                self._close_beats(peer)
        if not self._exit_notifier.problem and self._exit_notifier.has_died:
            self._exit_notifier.problem = "has died"
            _warn_of_notifier(self.rank, "has died")
        self._check_loss()
        super()._check_progress(seconds)

    # Packet loss -----------------------------------------------------------------------------

    def _check_loss(self) -> None:
        """Switch lossy links to BBR; where the kernel refuses, ask for more streams, and warn."""
        while message := self._channels[MORE_STREAMS].take():
            self._lossy.add(message[0])
        for rank, peer in self._peers.items():
            if rank in self._excluded or self._round_trips.get(rank, 0.0) < MIN_ROUND_TRIP:
                continue
            peer.check_loss()
            if peer.loss.lacks_bbr and rank not in self._lossy:
                self._lossy.add(rank)
                SocketPost(self, MORE_STREAMS).send(rank, b"")
            speaks = not (self._has_named_loss or self.endpoints[self.rank].slot)
            if speaks and (text := peer.loss.warning(self.endpoints[rank].host)):
                self._has_named_loss = True
                messages.warn("packet loss", text)

    # Calls of this rank ----------------------------------------------------------------------

    def _connections_changed(self, peer: int) -> None:
        wanted = LOSSY_BULK_STREAMS if peer in self._lossy else BULK_STREAMS
        bulk = bulk_streams(len(self._peers) - len(self._excluded), wanted)
        for stream in (CONTROL, *[BEATS] * self._wants_beats, *range(1, 1 + bulk)):
            if (peer, stream) not in self._calling and self._lacks(peer, stream):
                # Python 3.12 may start no thread at exit; the peer then counts as silent.
                with suppress(RuntimeError):
                    self._calling[peer, stream] = start_thread("connect", self._call, peer, stream)

    def _works(self, peer: int, stream: int) -> bool:
        if stream == BEATS:
            return peer in self._beats and self._beats[peer].quiet < BULK_TIMEOUT * self.timeout
        return self._peers[peer].works(stream)

    def _lacks(self, peer: int, stream: int) -> bool:
        """Whether this rank is to connect this stream now."""
        if self._works(peer, stream) or self._closed.is_set() or peer in self._confirmed:
            return False
        if peer in self._excluded:
            return stream == CONTROL and time.monotonic() < self._excluded[peer] + TELL_EXCLUDED
        return stream == CONTROL or (self._works(peer, CONTROL) and peer in self._calls_first)

    def _call(self, peer: int, stream: int) -> None:
        """Call a peer until this stream is connected, or no longer needed."""
        pause, longest = FIRST_PAUSE, CONTROL_PAUSE if stream == CONTROL else BULK_PAUSE
        request = {"what": CONNECT, "rank": self.rank, "from": self.instance, "size": self._size}
        while True:
            delay = REVERSE_DELAY * (1 + secrets.randbelow(100) / 100)  # Not both at one time.
            self._closed.wait(pause if peer in self._calls_first else delay)
            pause = min(2 * pause, longest)
            with self._lock:
                if not self._lacks(peer, stream):
                    del self._calling[peer, stream]
                    return
                request |= {"to": peer, "instance": self.instances.get(peer), "stream": stream}
                route = self._routes[peer]
            if stream == BEATS:
                request["key"] = secrets.token_hex(16)
            try:
                answer, channel = call(
                    route, self.server.job, request, self.timeout, self.server.tls
                )
                if answer.get(WELCOME):
                    self._keep_call(peer, request, answer["from"], channel)
                    pause = FIRST_PAUSE
                elif answer.get("what") != ENDED or self._answer(answer) is None:
                    raise CallError("it does not know this rank")
            except CallError as error:
                reasons = error.reasons or {route.host: f"{error}"}
                with self._lock:
                    self._failures[peer] = {
                        f"{Endpoint(host, route.port)}": why for host, why in reasons.items()
                    }

    def _keep_call(
        self, peer: int, request: Mapping[str, Any], instance: int, channel: Channel
    ) -> None:
        """Use the connection of a call; if both ranks have called at once, that of the higher."""
        stream = request["stream"]
        with self._lock:
            if self._works(peer, stream) and peer > self.rank:
                channel.socket.close()
                return
            self.instances[peer] = instance
            if stream == CONTROL:
                self._calls_first.add(peer)
            self._add_channel(peer, channel, request)

    # Calls of others -------------------------------------------------------------------------

    def _answer(self, request: Mapping[str, Any]) -> dict[str, Any] | None:
        if request.get("to", self.rank) != self.rank:
            return None  # It is meant for an earlier rank at this address.
        what = request["what"]
        with self._lock:
            if what == CONNECT:
                return {WELCOME: self._admit(request), "from": self.instance}
            if what == ENDED:
                if not self.knows(request["rank"], request["from"]):
                    return None
                self.confirm_end(request["rank"])
                return {}
        return self.answer_others(request)

    def _admit(self, request: Mapping[str, Any]) -> bool:
        """Whether the caller is a peer, and this process is the one that it means."""
        peer, stream = request["rank"], request["stream"]
        if peer not in self._peers or peer in self._confirmed:
            return False
        if request["instance"] is None and request["size"] == self._size:
            self.instances.setdefault(peer, request["from"])
        elif request["instance"] != self.instance:
            return False
        return self.knows(peer, request["from"]) and stream in range(BEATS, 1 + LOSSY_BULK_STREAMS)

    def _accept(self, request: Mapping[str, Any], channel: Channel) -> None:
        with self._lock:
            if request["stream"] == CONTROL:
                self._calls_first.discard(request["rank"])
            self._add_channel(request["rank"], channel, request)


def _warn_of_notifier(rank: int, problem: str) -> None:
    messages.warn(
        "notifier",
        f"the process that tells others whether rank {rank} runs or has ended {problem}. If the "
        "rank is lost, the others continue only if they are the majority.",
    )


def bulk_streams(peers: int, wanted: int = BULK_STREAMS) -> int:
    """The number of bulk streams to one of so many peers."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    total = MAX_BULK_STREAMS if files < 0 else min(MAX_BULK_STREAMS, files // 4)
    return min(wanted, total // max(1, peers))


def connect_all(
    rank: int,
    addresses: Sequence[Address | Endpoint],
    job: int,
    patience: float,
    listener: socket.socket | Server,
) -> Mesh:
    """Connect this rank with all others; every rank must call.

    Args:
        rank: this one.
        addresses: of every rank, by rank.
        job: a number that only the ranks of this job know.
        patience: seconds after which all ranks must be connected.
        listener: listens at this rank's address; see ``listen``. It is taken over.

    Raises:
        PeerLostError: names the ranks that are not connected.
    """
    mesh = Mesh(rank, dict(enumerate(addresses)), job, listener)
    if missing := mesh.wait_for_peers(patience):
        mesh.close()
        names = ", ".join(f"{r} at {mesh.attempts(r)}" for r in missing)
        raise PeerLostError(
            f"rank {rank} has waited {patience:.0f} s for a connection to ranks {names}. Are their "
            f"programs running, and can they reach {addresses[rank][0]}, port {addresses[rank][1]}?"
        )
    return mesh


def listen(rank: int, address: Address) -> socket.socket:
    """Listen at a rank's port, on all interfaces, until the job ends.

    Raises:
        ConfigError: if the port is already in use.
    """
    try:
        return bind("", address[1])
    except OSError as error:
        raise ConfigError(
            f"rank {rank} cannot listen on port {address[1]}: {error.strerror}. Does another job "
            "use this port? Choose other ports."
        ) from None


def bind(host: str, port: int) -> socket.socket:
    """Listen at one address of this machine; with an empty host at all, by IPv4 and IPv6."""
    both = not host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both or ":" in host else socket.AF_INET
    return socket.create_server(
        (host, port), family=family, backlog=MAX_BULK_STREAMS, dualstack_ipv6=both
    )
