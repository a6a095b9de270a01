"""World-wide operations matched by name, whichever way ranks agree on them, and their handles.

There are two ways: rank 0 orders them (``operations``), or all ranks agree, so that any of them may
be lost (``elastic/operations``).
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from queue import Empty
from typing import Any, NamedTuple

from gossip_hvd.buffer.memory import aligned_bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.collectives.joining import CONFIRMED, StepCounter, StepReport
from gossip_hvd.collectives.request import Request, Response, request_for
from gossip_hvd.failures.children import refuse_in_child
from gossip_hvd.failures.deadlock import JOINED
from gossip_hvd.failures.waits import Calls, Facts, errands, waiting
from gossip_hvd.transport import PAUSE

MARGIN = 5.0
"""Seconds that a wait may last longer than the coordinator's limit, whose error names the ranks."""

LOOK = 0.25
"""Seconds after which a waiting thread checks whether its wait must end."""

OF_STEPS = "gossip_hvd."
"""The names of the operations that belong to a step begin so."""


class NamedOperations(ABC):
    """The named operations of one rank.

    Attributes:
        rank: this one, as the program counts.
        sets: world ranks of every process set, by number.
        on_submit: is called for every operation until the next step of an optimizer, but not for
            those that belong to a step.
        on_clear_cache: is called on all ranks after ``ask_to_clear_cache``; it must not wait.
    """

    def __init__(self, rank: int, sets: dict[int, tuple[int, ...]], steps: StepCounter) -> None:
        self.rank, self.sets, self._steps = rank, sets, steps
        self.on_submit: Callable[[], None] | None = None
        self.on_clear_cache: Callable[[str], None] = lambda framework: None

    def submit(
        self,
        kind: str,
        name: str | None,
        inputs: Sequence[Array] = (),
        shapes: Sequence[Sequence[int]] = (),
        outputs: Sequence[Array] | None = None,
        awaited: bool = False,
        **details: Any,
    ) -> Handle:
        """Ask for an operation; returns at once.

        Args:
            kind: one of ``request.KINDS``.
            name: unique among operations under way; None takes the next number of this kind.
            inputs: contiguous 1-D arrays, not to be changed before the handle is done.
            shapes: their real shapes.
            outputs: where to write results that have the inputs' shapes; may be the inputs. The
                root of a broadcast needs none.
            awaited: whether the caller's next call is ``wait``, which may then do the work.
            details: further fields of ``Request``.

        Raises:
            OperationError: if the name is in use, or the operations have ended.
        """
        refuse_in_child()
        if (listener := self.on_submit) is not None and not (name or "").startswith(OF_STEPS):
            listener()
        if name is None:
            name = self.next_name(kind, details.get("members", 0))
        request = request_for(kind, name, inputs, shapes, details)
        return self._submit(request, inputs, list(outputs or ()), awaited)

    def compute(
        self, kind: str, name: str | None, arrays: Sequence[Array], **details: Any
    ) -> tuple[list[Array], Handle]:
        """Submit contiguous arrays and wait; returns new ones in their shapes, and the handle."""
        flat, shapes = [array.reshape(-1) for array in arrays], [array.shape for array in arrays]
        same = kind in ("allreduce", "broadcast")
        outputs = [aligned_bytes(one.nbytes).view(one.dtype) for one in flat] if same else []
        handle = self.submit(kind, name, flat, shapes, outputs, awaited=True, **details)
        pairs = zip(handle.wait(), shapes, strict=False)  # ``alltoall`` also gives its splits.
        return [one.reshape(shape if same else (-1, *shape[1:])) for one, shape in pairs], handle

    @contextmanager
    def unheard(self) -> Iterator[None]:
        """Keep the library's own operations from ``on_submit``, which listens for the script's."""
        listener, self.on_submit = self.on_submit, None
        try:
            yield
        finally:
            self.on_submit = listener

    def step(self, key: str) -> int:
        """Count one step of the optimizer with this key; cheap while nobody has joined.

        Call it when this rank's part of the step can no longer be taken back, and before waiting
        for any other rank's.
        """
        self.on_submit = None
        report = self._steps.add(key)
        if self._steps.reporting:
            self._report([report])
        return report.first

    @property
    def steps(self) -> int:
        """How many steps this rank has made or followed."""
        return self._steps.count

    @property
    def has_joined_ranks(self) -> bool:
        """Whether this rank knows of any rank that is in ``join``."""
        return bool(self._steps.joined)

    def shadowed(self, step: int, ranks: Iterable[int]) -> bool:
        """Whether any of these ranks has joined before this step, and only follows it.

        The answer is certain for a step that they have completed together with this rank.
        """
        joined = self._steps.joined
        return any(joined.get(rank, step) < step for rank in ranks)

    def join(
        self, follow: Callable[[str], None], on_confirmed: Callable[[], None] = lambda: None
    ) -> tuple[int, ...]:
        """Say that this rank is out of data; returns once all ranks have said so.

        Args:
            follow: repeats one step of the optimizer with the given key, which calls ``step``.
            on_confirmed: is called before that, once all ranks know that this one has joined.

        Returns:
            All ranks, in the order in which they joined.
        """
        handle = self._begin_to_join()
        while (key := self._next_to_follow()) is not None:
            if key == CONFIRMED:
                on_confirmed()
            else:
                follow(key)
        handle.wait()
        assert handle.response is not None
        return handle.response.joined

    def _next_to_follow(self) -> str | None:
        facts = self._with_next_step(Facts(f"rank {self.rank} {JOINED}", follows=True))
        with waiting(facts, margin=float("inf")) as wait:
            while True:
                with suppress(Empty):
                    return self._steps.to_follow.get(timeout=PAUSE if errands.get() else LOOK)
                wait.check()

    def _with_next_step(self, facts: Facts) -> Facts:
        """Return the facts of a wait for the others' next step, by which a deadlock is found."""
        return facts

    @abstractmethod
    def next_name(self, kind: str, members: int = 0) -> str:
        """The name of an operation that was given none: calls match by their order."""

    @abstractmethod
    def _submit(
        self, request: Request, inputs: Sequence[Array], outputs: list[Array], awaited: bool
    ) -> Handle:
        """Let the other ranks know of a request."""

    @abstractmethod
    def _report(self, reports: Sequence[StepReport]) -> None:
        """Let the ranks that are out of data know of steps."""

    @abstractmethod
    def _begin_to_join(self) -> Handle:
        """Let the other ranks know that this one is out of data."""

    def count_horovod_request(self) -> Place | None:
        """Count a request for an operation over all ranks that Horovod carries out."""
        return None

    def ask_to_clear_cache(self, framework: str) -> None:  # noqa: B027
        """Tell all ranks to empty the cache of this framework's Horovod, if that spans them."""

    def renumber(self) -> None:  # noqa: B027
        """Count from the start again, if some ranks can have made fewer calls."""

    def leave(self) -> None:  # noqa: B027
        """Submit nothing any more."""

    def close(self) -> None:  # noqa: B027
        """Free what the operations hold, once all ranks have left."""


class Requests:
    """Counts one rank's requests for operations over all ranks, to find deadlocks.

    Attributes:
        calls: what this rank tells the others.
        partners: the other ranks.
        complete: how many of the operations all ranks have asked for.
    """

    def __init__(self, key: str, partners: tuple[int, ...]) -> None:
        self.calls, self.partners, self.complete = Calls(key), partners, 0

    def count(self) -> Place:
        """Count one more request."""
        self.calls.begun += 1
        return Place(self, self.complete + 1)


class Place(NamedTuple):
    """Shows which ranks have not asked for an operation over all ranks.

    All ranks have asked for the operations that were complete before this one was submitted. A rank
    that has asked for no more than those has not asked for this one, whatever their order.

    Attributes:
        requests: have counted it.
        sequence: one more than the number of those complete operations.
    """

    requests: Requests
    sequence: int

    def added_to(self, facts: Facts) -> Facts:
        """Return the facts of a wait for this operation."""
        key, partners = self.requests.calls.key, self.requests.partners
        return replace(facts, key=key, sequence=self.sequence, partners=partners)

    def complete(self) -> None:
        """Note that all ranks have asked for the operation."""
        self.requests.complete += 1


class Handle:
    """The handle of one operation.

    Args:
        request: what is asked for.
        rank: this rank.
        known_by: returns the ranks that know which ranks it waits for.
        work: called by ``wait``, which may do work for the operation itself; None to only wait.
        moved: returns a number that changes while data travel, of this or of earlier operations.

    Attributes:
        request: what was asked for.
        results: flat arrays, once it is done; the outputs, if they were given.
        response: of the coordinator, once it is done.
        place: see ``Place``; None if nothing shows which ranks have not asked for it.
    """

    place: Place | None = None

    def __init__(
        self,
        request: Request,
        rank: int,
        known_by: Callable[[], tuple[int, ...]],
        work: Callable[[Handle], None] | None = None,
        moved: Callable[[], int] = int,
    ) -> None:
        self._moved = moved
        self.request, self._rank, self._known_by, self._work = request, rank, known_by, work
        self.results: list[Array] = []
        self.response: Response | None = None
        self._error: BaseException | None = None
        self._done = False
        self._ending = threading.Lock()  # Held until the end; an Event costs five times as much.
        self._ending.acquire()

    @property
    def done(self) -> bool:
        """Whether ``wait`` would return, or raise, at once."""
        return self._done

    def wait(self) -> list[Array]:
        """Wait for the results, and return them.

        Raises:
            OperationError: on every rank, if ranks asked for different things or some are missing.
            StallError: past the limit, if the coordinator has not answered.
        """
        if not self._done:
            with waiting(self, MARGIN) as wait:
                if self._work is not None:
                    self._work(self)
                while not self._done:
                    if self._ending.acquire(timeout=LOOK):
                        self._ending.release()  # Other threads may wait too.
                    else:
                        wait.check()
        if self._error is not None:
            raise self._error
        return self.results

    def facts(self) -> Facts:
        """Who waits for what."""
        text = f"rank {self._rank} waits for {self.request.kind} {self.request.name!r}"
        facts = Facts(text, known_by=self._known_by())
        return self.place.added_to(facts) if self.place else facts

    def moved(self) -> int:
        """A number that changes with every progress."""
        return self._moved()

    def finish(self, response: Response, results: list[Array]) -> None:
        """Finish the operation and wake up all waiting threads."""
        self.response, self.results = response, results
        self._end()

    def fail(self, error: BaseException) -> None:
        """Fail the operation and wake up all waiting threads."""
        self._error = error
        self._end()

    def _end(self) -> None:
        self._done = True
        self._ending.release()
