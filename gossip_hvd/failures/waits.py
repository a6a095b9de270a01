"""The list of all waits under way in this process, which the watch reads.

    with waiting(subject) as wait:
        while not ready():
            wait.check()

A wait costs about a microsecond. Its subject is asked for a description only when it is long.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from types import TracebackType
from typing import NamedTuple, Protocol

from gossip_hvd.errors import GossipError
from gossip_hvd.failures.children import off_in_children, refuse_in_child

THE_JOB = "the job"
"""The key of the ``Calls`` that all ranks make together, outside their steps."""


@dataclass(frozen=True)
class Facts:
    """What is waited for.

    Attributes:
        text: a sentence that begins with who waits.
        peers: world ranks that are waited for.
        round: of gossip; -1 elsewhere.
        segment: its name; empty elsewhere.
        key: of the model whose flight it is, or of the ``Calls``; empty elsewhere.
        sequence: number of that flight or call.
        travels: whether what is waited for may still be on its way from a peer that has left.
        known_by: world ranks that are not waited for, but know who is.
        partners: world ranks that must begin the same operation, of which any may be missing.
        follows: whether the rank is in ``join``, and so takes part in the steps of others.
    """

    text: str
    peers: tuple[int, ...] = ()
    round: int = -1
    segment: str = ""
    key: str = ""
    sequence: int = 0
    travels: bool = False
    known_by: tuple[int, ...] = ()
    partners: tuple[int, ...] = ()
    follows: bool = False

    def facts(self) -> Facts:
        """This; a wait whose description is known from the start is its own subject."""
        return self

    def moved(self) -> int:
        """Always 0: no progress can be seen before the end."""
        return 0


@dataclass(eq=False)
class Calls:
    """What some ranks do together, again and again: the same calls in the same order.

    Attributes:
        key: what identifies them on every rank.
        begun: how many this rank has begun.
    """

    key: str
    begun: int = 0


class Subject(Protocol):
    """What a wait is about; called by the watch's thread."""

    def facts(self) -> Facts:
        """Who waits for whom, now."""

    def moved(self) -> int:
        """A number that changes with every progress."""


class LazyFacts(NamedTuple):
    """The subject of a frequent, short wait; ``facts`` is called only if the wait gets long."""

    facts: Callable[[], Facts]
    moved: Callable[[], int] = int


class Wait:
    """One wait of one thread, from ``with`` to its end.

    Attributes:
        subject: what is waited for; may be replaced while the wait goes on.
        margin: seconds that it may last longer than other waits, whose errors say more.
        since: when it began, or made progress last; seconds of the monotonic clock.
        progress: what ``subject.moved()`` was then; None before the watch has looked.
        excused: the seconds after ``since`` at which another rank was last seen to be busy.
        warned: whether a warning has named it.
        over: the error with which it must end, once the watch has decided so.
        thread: the one that waits.
    """

    __slots__ = ("excused", "margin", "over", "progress", "since", "subject", "thread", "warned")

    def __init__(self, subject: Subject, margin: float = 0.0) -> None:
        self.subject, self.margin = subject, margin
        self.progress: int | None = None
        self.excused, self.warned = 0.0, False
        self.over: GossipError | None = None

    def __enter__(self) -> Wait:
        refuse_in_child()
        self.since = time.monotonic()
        self.thread = threading.get_ident()
        _current[id(self)] = self
        _waited.enter(self.since)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        del _current[id(self)]
        _waited.leave()

    def check(self) -> None:
        """Return unless the wait must end; for loops that poll.

        Raises:
            StallError: past the limit, or a peer has left; names who waits for whom.
            OrderError: ranks step their optimizers in different orders.
        """
        if self.over is not None:
            raise self.over
        for errand in errands.get():
            errand()


errands: ContextVar[tuple[Callable[[], None], ...]] = ContextVar("errands", default=())
"""What this thread does between two polls, whatever it waits for."""


@contextmanager
def while_waiting(errand: Callable[[], None]) -> Iterator[None]:
    """Within it, this is one of the ``errands``."""
    token = errands.set((*errands.get(), errand))
    try:
        yield
    finally:
        errands.reset(token)


class _Waited(threading.local):
    """Adds up the outermost waits of the program's threads; the library's own are not counted."""

    seconds = 0.0  # of all threads

    def __init__(self) -> None:
        self._depth, self._since = 0, 0.0
        self._counts = not threading.current_thread().name.startswith("gossip-")

    def enter(self, now: float) -> None:
        if not self._depth:
            self._since = now
        self._depth += 1

    def leave(self) -> None:
        self._depth -= 1
        if self._counts and not self._depth:
            _Waited.seconds += time.monotonic() - self._since


def seconds_waited() -> float:
    """How long the program has waited for other ranks, in all waits that are over."""
    return _Waited.seconds


_waited = _Waited()
_current: dict[int, Wait] = {}

waiting = Wait
"""``with waiting(Facts("rank 3 waits for …")) as wait:`` announces a wait."""


def current_waits() -> list[Wait]:
    """All waits under way in this process, the oldest first."""
    return list(_current.values())


def facts_of(wait: Wait) -> Facts | None:
    """What a wait is about; None where it moved on while another thread looked at it."""
    with suppress(RuntimeError, IndexError, KeyError, AttributeError):
        return wait.subject.facts()
    return None


@off_in_children
def forget() -> None:
    """No wait of the rank is one of its child."""
    _current.clear()
