"""The messages of named operations: requests to rank 0, and its responses.

Rank 0 receives all requests, orders them (see ``coordinator``) and responds. Only one thread at a
time may use a channel.
"""

from __future__ import annotations

from collections import deque

from gossip_hvd.collectives.coordinator import Coordinator
from gossip_hvd.collectives.encoding import decode_requests, decode_responses, encode
from gossip_hvd.collectives.joining import Notice, StepReport
from gossip_hvd.collectives.request import Request, Response
from gossip_hvd.failures import output
from gossip_hvd.failures.watch import Watch
from gossip_hvd.transport.mpi import Post
from gossip_hvd.transport.world import World


class Channel:
    """The messages of one rank.

    Args:
        world: all ranks.
        watch: of this rank; an operation that lacks ranks fails after ``watch.patience``.

    Attributes:
        new: requests and reports that have not been sent yet; any thread may append.
        coordinator: orders the operations; on rank 0.
    """

    def __init__(self, world: World, watch: Watch) -> None:
        self.new: deque[Request | StepReport] = deque()
        self.coordinator: Coordinator | None = None
        self._watch, self._looked = watch, -1.0
        self._post: Post = world.post()
        if world.rank == 0:
            patience = watch.patience
            self.coordinator = Coordinator(
                world.size, patience.stop_after, patience.warn_after, watch.known
            )

    def free(self) -> None:
        """Free the communicator once all messages have been sent; collective."""
        self._post.free()

    @property
    def quiet(self) -> bool:
        """Whether there is nothing to send and nothing to receive; safe to interrupt."""
        return not self.new and not self._post.arrived()

    def send(self) -> bool:
        """Send new requests to the coordinator; returns whether there were any."""
        requests = []
        while self.new:
            requests.append(self.new.popleft())
        if requests:
            if self.coordinator is not None:
                self.coordinator.announce(0, requests, self._watch.clock)
            else:
                self._post.send(0, encode(requests))
        return bool(requests)

    def coordinate(self) -> bool:
        """Receive requests and send responses to those that are ready; on rank 0."""
        coordinator = self.coordinator
        if coordinator is None:
            return False
        moved = False
        now = self._watch.clock
        while (message := self._post.receive()) is not None:
            coordinator.announce(message[0], decode_requests(*message), now)
            moved = True
        if now != self._looked:
            self._look(coordinator, now)
        self._respond(coordinator.outgoing)
        return moved

    def receive(self) -> list[Response | Notice]:
        """What one message from the coordinator holds; the same for every rank that gets it."""
        if self.coordinator is not None:
            found = list(self.coordinator.outgoing[0])
            self.coordinator.outgoing[0].clear()
            return found
        message = self._post.receive()
        return [] if message is None else decode_responses(*message)

    def _look(self, coordinator: Coordinator, now: float) -> None:
        """Update the late ranks, and log warnings, whenever the clock has advanced."""
        self._looked = now
        self._watch.awaited = coordinator.awaited(now - self._watch.ask_after)
        coordinator.look(now)
        for sentence in coordinator.warnings:
            output.warn(sentence)
        coordinator.warnings.clear()

    def _respond(self, outgoing: dict[int, list[Response | Notice]]) -> None:
        """Send the responses to every other rank; most ranks get the same message."""
        messages: dict[tuple[int, ...], bytes] = {}
        for rank, items in outgoing.items():
            if rank and items:
                same = tuple(map(id, items))
                if same not in messages:
                    messages[same] = encode(items)
                self._post.send(rank, messages[same])
        for rank, items in outgoing.items():
            if rank:
                items.clear()
