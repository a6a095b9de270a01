"""Runs the round of a skipped step in a background thread while the program is blocked.

No framework reports that a program has skipped a step, so its round normally runs at the next
``zero_grad`` or backward pass. If the program first calls a collective of its own, such as an
all-reduce of the loss, it waits for peers that wait for the round. The watchdog threads resolve
this deadlock with these messages:

    awaited   a rank that makes no progress in a round tells the ranks that it waits for
    blocked   such a rank, if its program is blocked before the step, tells its node's first rank
    run       the first rank tells its node to run the round, once all of its ranks are blocked
    resumed   a program goes on after "blocked"; it waits for the answer, "released"

The first rank decides for the node, and "run" arrives before "released". So either all ranks of a
node run the round before a step, or none does, and their weights stay equal.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable, Iterable
from typing import Any, ClassVar, Protocol

from gossip_hvd import messages
from gossip_hvd.adapter.operation_runner import OperationRunner
from gossip_hvd.engine.engine import Engine
from gossip_hvd.failures.activity import COLLECTIVES
from gossip_hvd.failures.collector import frame_of_thread
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.failures.waits import current_waits, facts_of, waiting
from gossip_hvd.job.context import Session

IN_COLLECTIVE, IN_OTHER_CALL = 1.0, 10.0
"""Seconds for which a program must be blocked: in a call that is known to be a collective, and in
any other call, which may be just slow."""

BACKWARD = "torch.autograd"
"""The module in which a program's thread stays during backward, which ends by itself."""

POLL = 0.01
"""Seconds between two checks of a program that waits for the background thread."""


class SkippingModel(Protocol):
    """A part of ``Model``."""

    key: str
    session: Session
    runner: OperationRunner

    @property
    def engine(self) -> Engine: ...  # noqa: D102
    def run_overdue(self, *, surely_skipped: bool) -> bool: ...  # noqa: D102


class SkippedSteps:
    """Resolves the deadlock for one model; the watchdog's thread calls ``look`` and ``hear``.

    Args:
        model: its rounds are run.
        allowed: whether another thread may run a round now; false during a step.

    Attributes:
        engaged: whether the program's threads must call ``reclaim`` before they use the engine.
    """

    KINDS: ClassVar[tuple[str, ...]] = ("awaited", "blocked", "run", "resumed", "released")

    def __init__(self, model: SkippingModel, allowed: Callable[[], bool | None]) -> None:
        self._model, self._allowed, self._key = weakref.ref(model), allowed, model.key
        self._session, self._watch = model.session, model.session.watch
        self.engaged = False
        self._awaited = self._offered = -1  # each a number of reductions
        self._place: object = None
        self._since = self._awaited_at = 0.0
        self._node = [self._watch.rank]
        self._blocked: dict[int, int] = {}  # on the first rank: by rank, its number of reductions
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None
        self._lock, self._released = threading.RLock(), threading.Event()
        self._watch.add_listener(self)
        self._watch.activity.skipping.add(self)

    # The watchdog's thread ---------------------------------------------------------------------

    def look(self, now: float) -> None:
        """Tell the ranks that this one waits for, or report that the program is blocked."""
        model = self._model()
        if model is None:
            return
        engine = model.engine
        number = engine.reductions
        if model.runner.is_waiting:
            self._tell_awaited(number, now)
        if now - self._awaited_at > 2 * IN_OTHER_CALL:  # A restore may have set the count back.
            self._awaited = -1
        if self._awaited < number or self._offered == number:
            self._place = None
            return
        with self._lock:
            if not engine.in_step and model.runner.is_waiting and engine.defers:
                self._report_blocked(engine)  # The program is running the round itself.
            elif engine.overdue and self._is_blocked(now):
                self.engaged = True
                # The program may have gone on just before it could see the flag.
                self.engaged = self._is_blocked(now)
                if self.engaged:
                    self._report_blocked(engine)

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """Handle a message of one of the ``KINDS``."""
        number, model = message.get("number"), self._model()
        if message.get("key") != self._key or not isinstance(number, int) or model is None:
            return
        with self._lock:
            match message["kind"]:
                case "awaited" if number >= self._awaited:
                    self._awaited, self._awaited_at = number, time.monotonic()
                case "blocked":
                    self._blocked[sender] = number
                    node = [self._watch.rank, *model.engine.siblings]
                    if all(self._blocked.get(rank) == number for rank in node):
                        self._blocked.clear()
                        self._send(node, "run", number)
                case "run" if self.engaged and number == self._offered:
                    self._thread = start_thread("skipped", self._run, model)
                case "resumed":
                    self._blocked.pop(sender, None)
                    self._send([sender], "released", number)
                case "released":
                    self._released.set()

    def may_run(self) -> str:
        """See ``BackgroundRounds``."""
        model = self._model()
        return self._key if model and (model.engine.overdue or self.engaged) else ""

    def _tell_awaited(self, number: int, now: float) -> None:
        for wait in current_waits():
            if now - wait.since > IN_COLLECTIVE and (facts := facts_of(wait)):
                self._send(set(facts.peers) - {self._watch.rank}, "awaited", number)

    def _is_blocked(self, now: float) -> bool:
        """Whether the program has stayed in one call for long enough, outside of any round."""
        frame = frame_of_thread(self._session.terminator.thread)
        models = (one._model() for one in self._watch.listeners if isinstance(one, SkippedSteps))
        module = frame.f_globals.get("__name__", "") if frame else ""
        busy = module.startswith(BACKWARD) or any(one and one.runner.is_waiting for one in models)
        undecided = self._session.terminator.agreement.undecided
        if frame is None or busy or undecided or not self._allowed():
            self._place = None
            return False
        waits = current_waits()  # This library's own operations poll, so their frames change.
        place = waits[0] if waits else (id(frame), frame.f_code, frame.f_lasti)
        if place != self._place:
            self._place, self._since = place, now
        limit = IN_COLLECTIVE if waits or module.startswith(COLLECTIVES) else IN_OTHER_CALL
        return now - self._since >= limit

    def _report_blocked(self, engine: Engine) -> None:
        self._offered = number = engine.reductions
        self._node = sorted([self._watch.rank, *engine.siblings])
        self._send(engine.siblings, "awaited", number)  # Peers may wait for one shard only.
        self._send(self._node[:1], "blocked", number)

    def _send(self, ranks: Iterable[int], kind: str, number: int) -> None:
        me, content = self._watch.rank, {"key": self._key, "number": number}
        self._watch.mailbox.send([rank for rank in ranks if rank != me], kind, **content)
        if me in ranks:
            self.hear(me, {"kind": kind, **content})

    # The background thread ---------------------------------------------------------------------

    def _run(self, model: SkippingModel) -> None:
        if self._watch.rank == self._node[0]:
            messages.warn(
                "blocked before a step",
                f"rank {self._watch.rank}: other nodes wait for a round while this one is blocked "
                "between backward and optimizer.step(), so the step counts as skipped; if it still "
                "follows, the next round mixes its update. To avoid the delay, call "
                "optimizer.zero_grad() as soon as you skip a step.",
                once_for=self,
            )
        try:
            model.run_overdue(surely_skipped=True)
        except BaseException as error:
            self._error = error
            messages.warn(
                "skipped step failed",
                f"rank {self._watch.rank}: the round of a skipped step failed: {error}",
            )

    # The program's threads ---------------------------------------------------------------------

    def reclaim(self) -> None:
        """Wait until no other thread runs a round or may start one; raises that round's error."""
        if threading.current_thread().name.startswith("gossip-"):
            return
        with self._lock:
            if not self.engaged:
                return
            self._released.clear()
            self._send(self._node[:1], "resumed", self._offered)
        facts = self._session.waits_for(self._node[:1], "decide on the round of a skipped step")
        with waiting(facts) as wait:
            while not self._released.wait(POLL):
                wait.check()
        if self._thread is not None:
            self._thread.join()  # The watchdog limits the thread's own wait.
        with self._lock:
            self.engaged, self._thread, self._offered, self._place = False, None, -1, None
            error, self._error = self._error, None
        if error is not None:
            raise error
