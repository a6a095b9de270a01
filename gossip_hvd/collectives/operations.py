"""World-wide operations matched by name: any thread asks for them, one thread executes them.

A rank asks rank 0 for an operation (see ``coordinator``) and goes on computing. The handle is done
when all ranks have asked and the values have travelled. Frameworks pass flat NumPy arrays and their
real shapes, so nothing here knows a framework.

One thread at a time looks for messages and executes operations: the one that holds ``_turn``. This
is our own thread, or one that waits for a small operation: it has nothing else to do, and two
changes of threads are saved. ``_lock`` guards what was asked for.

    our thread
                    work             no message for ``spin`` s
        sleeping ---------> looking ---------------------------> pausing
            ^                |   ^                                  |
            +----------------+   +----------------------------------+
             no work left, or                 a message
             ``_turn`` is taken

    a thread that waits for a small operation
                  done, no message for ``help`` s, or a large operation is ready
        looking -----------------------------------------------------------------> waiting

A thread that stops looking while there is work wakes our thread up.

A ``Channel`` carries the requests to rank 0, which orders them, and its responses. Only one thread
at a time may use it.
"""

from __future__ import annotations

import itertools
import os
import threading
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from gossip_hvd import messages
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.collectives.coordinator import SHUT_DOWN, Coordinator
from gossip_hvd.collectives.encoding import decode_requests, decode_responses, encode
from gossip_hvd.collectives.executor import Asked, Executor
from gossip_hvd.collectives.inline import is_small, packed
from gossip_hvd.collectives.joining import ClearCache, Joined, Notice, Report, StepCounter
from gossip_hvd.collectives.named import Handle, NamedOperations, Place, Requests
from gossip_hvd.collectives.request import NAME_IN_USE, Request, Response
from gossip_hvd.errors import OperationError
from gossip_hvd.failures.children import refuse_in_child
from gossip_hvd.failures.exits import end_with
from gossip_hvd.failures.interrupts import put_off
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.failures.waits import Calls, Facts
from gossip_hvd.failures.watch import Watch
from gossip_hvd.transport.mpi import Post
from gossip_hvd.transport.world import World


@dataclass(frozen=True)
class Pacing:
    """How long threads look for messages without a pause, and how long they pause; in seconds.

    Attributes:
        help: time without a message after which a waiting thread leaves the work to our thread.
        spin: time without a message after which our thread pauses between looks. It is shorter,
            since our thread takes processor time from the program.
        pause: between two looks.
        patience: time without a message after which the pauses are long.
        long_pause: between two looks then; also on rank 0 while others wait for an operation that
            it has not asked for.
        idle: between two looks while no rank waits, as far as this rank knows.
    """

    help: float = 1e-2
    spin: float = 2e-3
    pause: float = 1e-4
    patience: float = 0.05
    long_pause: float = 1e-3
    idle: float = 0.1


class Operations(NamedOperations):
    """Named operations in the order that rank 0 says; made and closed by all ranks together.

    Args:
        world: all ranks.
        watch: of this rank; an operation that lacks ranks fails after ``watch.patience``.
    """

    def __init__(self, world: World, watch: Watch) -> None:
        self._executor, self._channel = Executor(world), Channel(world, watch)
        super().__init__(world.rank, self._executor.sets, StepCounter())
        self._watch, self._pacing = watch, Pacing()
        self._leaving: Handle | None = None
        self._numbers: defaultdict[tuple[str, int], Iterator[int]] = defaultdict(itertools.count)
        self._epoch = 0
        self._others = tuple(rank for rank in range(world.size) if rank != world.rank)
        self._count_anew()
        self._asked: dict[tuple[int, str], Asked] = {}
        self._ready: list[Response] = []  # received, and not executed yet
        self._ended: BaseException | None = None
        self._lock = threading.Lock()
        self._turn = threading.Lock()
        self._work = threading.Event()  # wakes our thread up
        self._thread = start_thread("operations", self._run)

    def _submit(
        self, request: Request, inputs: Sequence[Array], outputs: list[Array], awaited: bool
    ) -> Handle:
        kind, name = request.kind, request.name
        awaited = awaited and is_small(request)
        work = self._help if awaited else None
        handle = Handle(request, self.rank, self._known_by, work, self._executor.moved)
        asked = Asked(handle, list(inputs), outputs)
        key = request.members, name
        with self._lock:
            if self._ended is not None:
                raise OperationError(str(self._ended))
            if self._leaving is not None:
                raise OperationError(SHUT_DOWN)
            if kind == "shutdown":
                self._leaving = handle
            if key in self._asked:
                raise OperationError(NAME_IN_USE.format(kind=kind, name=name))
            self._asked[key] = asked
            if kind in ("join", "shutdown"):  # From now on this rank takes part without requests.
                self._watch.activity.operations = ()
            elif not request.members and self._watch.activity.operations:
                handle.place = self._own.count()
            self._channel.new.append(packed(request, inputs, self.rank))
        if not awaited:
            self._work.set()
        return handle

    def next_name(self, kind: str, members: int = 0) -> str:
        """The name of an operation that was given none: calls match by their order."""
        return f"{kind}.noname.{self._epoch}.{next(self._numbers[kind, members])}"

    def renumber(self) -> None:
        """Count from the start again, on all ranks, after some have made fewer calls."""
        self._epoch += 1
        self._numbers.clear()
        self._count_anew()

    def _count_anew(self) -> None:
        self._own = Requests(f"the operations of phase {self._epoch}", self._others)
        self._horovods = Requests(f"Horovod's operations of phase {self._epoch}", self._others)
        self._made = Calls(f"the steps of phase {self._epoch}", self.steps)
        self._watch.activity.operations = (self._own.calls, self._horovods.calls, self._made)

    def step(self, key: str) -> int:  # noqa: D102 - inherits its text
        self._made.begun = number = super().step(key)
        return number

    def _with_next_step(self, facts: Facts) -> Facts:
        # A rank that has joined too no longer tells of its steps, so it blocks nobody.
        return replace(facts, key=self._made.key, sequence=self.steps + 1, partners=self._others)

    def count_horovod_request(self) -> Place | None:  # noqa: D102 - inherits its text
        refuse_in_child()
        return self._horovods.count() if self._watch.activity.operations else None

    def _report(self, reports: Sequence[Report]) -> None:
        self._channel.new.extend(reports)
        self._work.set()

    def ask_to_clear_cache(self, framework: str) -> None:  # noqa: D102 - inherits its text
        self._report([ClearCache(framework)])

    def _begin_to_join(self) -> Handle:
        self._channel.new.append(self._steps.report())
        return self.submit("join", "join")

    def _known_by(self) -> tuple[int, ...]:
        """The ranks that this rank's operations wait for, or that know them."""
        return self._watch.awaited if self.rank == 0 else (0,)

    def leave(self) -> None:
        """Submit nothing any more; operations of other ranks that need this one fail from now on.

        Operations that it has submitted before are still carried out.
        """
        if self._ended is None and self._leaving is None:
            self.submit("shutdown", "shutdown")

    def close(self) -> None:
        """Wait until all ranks have left, then end the thread; what is under way fails."""
        self.leave()
        if self._leaving is not None:
            self._leaving.wait()
        self._thread.join()
        self._executor.free()
        self._channel.free()

    # The thread -----------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while self._ended is None:
                self._work.wait(self._nap())
                self._work.clear()
                self._serve()
        except BaseException as error:
            # Other ranks would wait for ever for this one, so the job ends, as for errors of the
            # main thread.
            end_with(error)
            self._end(error)

    def _nap(self) -> float:
        """Seconds to sleep while this rank has no pending operation."""
        coordinator = self._channel.coordinator
        if coordinator is None:
            return self._pacing.idle
        apart = any(0 not in ranks for ranks in coordinator.sets.values())
        return self._pacing.long_pause if apart or not coordinator.idle else self._pacing.idle

    @property
    def _busy(self) -> bool:
        """Whether this rank has any pending work."""
        return bool(self._asked or self._channel.new or self._ready)

    def _serve(self) -> None:
        """Work until no work is pending; on our thread."""
        pacing, last = self._pacing, time.monotonic()
        while self._ended is None:
            if not self._turn.acquire(blocking=False):
                return  # The thread that holds the turn wakes this one up when it stops.
            try:
                if self._advance():
                    last = time.monotonic()
            finally:
                self._turn.release()
            if not self._busy:
                return
            waited = time.monotonic() - last
            if waited > pacing.spin:
                self._work.wait(pacing.pause if waited < pacing.patience else pacing.long_pause)
                self._work.clear()
            else:
                time.sleep(0)

    def _help(self, handle: Handle) -> None:
        """Work while messages arrive quickly; on a thread that waits for a small operation."""
        if self._turn.acquire(blocking=False):
            try:
                limit, last = self._pacing.help, time.monotonic()
                while not (handle.done or self._ready) and time.monotonic() - last < limit:
                    if self._channel.quiet:
                        os.sched_yield()
                    else:
                        self._advance_uninterrupted()
                        last = time.monotonic()
            finally:
                self._turn.release()
        if self._busy:
            self._work.set()

    def _advance_uninterrupted(self) -> None:
        """Do all short work, or end; on a thread that can be interrupted."""
        with put_off():
            try:
                self._advance(briefly=True)
            except BaseException as error:
                self._end(error)
                raise

    def _advance(self, briefly: bool = False) -> bool:
        """Send, receive and execute what is pending now; returns whether there was anything.

        Args:
            briefly: skip operations that call MPI's collectives, which cannot be interrupted.
        """
        moved = False
        if not self._ready:
            moved = self._channel.send() | self._channel.coordinate()
            if received := self._channel.receive():
                self._ready = self._responses(received)
                moved = True
        if self._ready and (not briefly or all(one.values for one in self._ready)):
            ready, self._ready = self._ready, []
            self._execute(ready)
            moved = True
        return moved

    def _responses(self, received: Sequence[Response | Notice]) -> list[Response]:
        """The responses to operations among these; what concerns joined ranks is done at once."""
        responses = []
        for one in received:
            if isinstance(one, Response):
                if one.request.kind == "join":
                    # Before the next notice: a rank may have joined again since.
                    self._steps.restart()
                responses.append(one)
            elif isinstance(one, Joined):
                self._channel.new.append(self._steps.confirm(one))
            elif isinstance(one, ClearCache):
                self.on_clear_cache(one.framework)
            else:
                self._steps.to_follow.put(one.optimizer)
        return responses

    def _execute(self, responses: Sequence[Response]) -> None:
        """Execute responses in the agreed order."""
        for batch in self._executor.batches(responses):
            mine = [self._take(response) for response in batch]
            self._executor.run(batch, mine)
            if batch[0].request.kind == "join":
                if batch[0].order:  # All ranks get this response.
                    self.renumber()
                self._steps.to_follow.put(None)
            if batch[0].request.kind == "shutdown":
                self._end(OperationError(SHUT_DOWN))

    def _take(self, response: Response) -> Asked | None:
        """What this rank asked for under a response's name; None if it has joined."""
        with self._lock:
            asked = self._asked.pop((response.request.members, response.request.name), None)
            if asked is not None and asked.handle.place is not None and response.order:
                asked.handle.place.complete()
            return asked

    def _end(self, error: BaseException) -> None:
        """Fail all pending operations, so that none waits for ever."""
        self._watch.awaited = ()
        with self._lock:
            self._ended = error
            left = list(self._asked.values())
            self._asked.clear()
        self._steps.to_follow.put(None)
        for asked in left:
            asked.handle.fail(OperationError(str(error)))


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
        self.new: deque[Request | Report] = deque()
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
            messages.warn("late operation", sentence)
        coordinator.warnings.clear()

    def _respond(self, outgoing: dict[int, list[Response | Notice]]) -> None:
        """Send the responses to every other rank; most ranks get the same message."""
        encoded: dict[tuple[int, ...], bytes] = {}
        for rank, items in outgoing.items():
            if rank and items:
                same = tuple(map(id, items))
                if same not in encoded:
                    encoded[same] = encode(items)
                self._post.send(rank, encoded[same])
        for rank, items in outgoing.items():
            if rank:
                items.clear()
