"""The scheduler of rounds: tables of events and actions, and the engine's calls for each event.

``PYTHONPATH=tests/helpers python tests/engine/test_calendar.py`` writes their golden file anew.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from copy import copy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rows import ROWS, simulation

from gossip_hvd.adapter.broadcasts import Broadcasts
from gossip_hvd.adapter.first_meeting import FirstMeeting
from gossip_hvd.adapter.host_reduction import HostReduction
from gossip_hvd.adapter.model import Callbacks, Model
from gossip_hvd.adapter.operation_runner import OperationRunner
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.flights.flight import Flight
from gossip_hvd.engine.progress import CallerProgress, Steps
from gossip_hvd.engine.scheduler import Event, Scheduler
from gossip_hvd.job.batches.sample_weight import SampleWeight
from gossip_hvd.methods import SGP, AllReduce, Crossover, Method, Schedule

GOLDEN = Path(__file__).parents[1] / "golden" / "rounds.json"
EVENTS = (
    *("step", "step", "skip", "step", "skip", "skip", "step", "step", "drain", "step", "average"),
    *("step", "step", "replace", "step", "skip", "average", "step", "skip", "drain", "step"),
)
"""What happens on node 0; on node 1, which has two ranks, no step is skipped."""

ORDERS = {
    **{name: name for name in ("begin", "before_step", "after_step", "end_step", "levelled")},
    "observe": "post",
    "finish": "merged",
}
"""The calls of a method, and how the golden file names them."""

NAMES = (
    *("allreduce", "crossover", "decentlam", "gossip_aga", "gossip_pga", "noloco", "pga over sgp"),
    *("quasi_global", "schedule", "sgp", "slowmo"),
)
"""Rows of the table of methods that differ in when their rounds run, and in their hooks."""

CASES = [
    f"{name}, {timing}, staleness {staleness}"
    for name in NAMES
    for timing in ROWS[name].method.timings
    for staleness in range(3 if timing == "awc" else 1)
]


class AlwaysLate(CallerProgress):
    """Reports every exchange as unfinished until the engine waits for it."""

    def arrived(self, flight: Flight) -> bool:
        return False


def told(method: Method, log: list[str]) -> Method:
    """The method, which notes its calls."""

    def noting(name: str, action: str) -> Any:
        def call(self: Any, *args: Any) -> Any:
            numbers = [getattr(arg, "number", arg) for arg in args[1:2]]
            log.append(" ".join(map(str, (action, *numbers))))
            return getattr(type(method), name)(self, *args)

        return call

    made = copy(method)
    calls = {name: noting(name, action) for name, action in ORDERS.items()}
    object.__setattr__(made, "__class__", type("Told", (type(method),), calls))
    return made


class Program(Model):
    """A model whose engine takes turns with those of the other node."""

    def __init__(self, engine: Engine, others: list[Steps], log: list[str]) -> None:
        self._built, self.base_method, self._others, self._log = engine, engine.method, others, log
        self._record, self.skipped = engine.ctx.record, 0
        self.runner = OperationRunner(0, "model", self._record)
        self.at_next_reduction, self.delegated = {}, False
        self._weight, self._broadcasts = SampleWeight(), Broadcasts()
        self.callbacks, self.host = Callbacks(), HostReduction()
        self._compression, self.unused = "none", SimpleNamespace(needs_exact=False)
        self.first_meeting, self.options = FirstMeeting(keeps=False), EngineOptions()
        terminator = SimpleNamespace(stepped=lambda: log.append("completed"))
        equal = {
            "service": lambda kind, make=None: kind(),
            "roster": SimpleNamespace(data_rank_of=int),
            "status": None,
            "observation": None,
        }
        self.session = SimpleNamespace(terminator=terminator, **equal)

    def _keep_weights(self) -> None:
        self._log.append("aside")
        self.engine.defer()

    def run(self, steps: Steps) -> None:
        for turn, _ in enumerate(steps):
            for other in self._others:
                next(other, None)
            assert turn < 10_000, "it waits for ever"


def partner(engine: Engine) -> Iterator[Any]:
    """What the other node does at the same events."""
    for event in EVENTS:
        if event in ("step", "skip"):
            yield from engine.reduced() or ()
            engine.before_step()
            yield from engine.after_step()
        elif event == "replace":
            engine.replaced()
        else:
            yield from getattr(engine, event)()


def actions(case: str) -> list[str]:
    """For each event, the calls that follow from it."""
    name, timing, staleness = case.split(", ")
    sim = simulation(ROWS[name], 2, timing, staleness=int(staleness[-1]))
    sim.board.slowest = 0
    first, *others = sim.engines
    log: list[str] = []
    first.rounds.method = told(first.method, log)
    for engine in sim.engines:
        engine.rounds.progress, engine.loss = AlwaysLate(), 1.0
        engine.learn(0.1)
    program = Program(first, [partner(engine) for engine in others], log)
    lines = []
    for event in EVENTS:
        if event in ("step", "skip"):
            program.reduced()
        if event == "step":
            program.before_step()
            program.after_step()
            program.count_step()
        elif event == "replace":
            first.replaced()
        elif event != "skip":
            program.run(getattr(first, event)())
        lines.append(f"{event}: {', '.join(log)}")
        log.clear()
    return lines


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize("case", CASES)
def test_the_order_of_calls(case: str) -> None:
    assert actions(case) == json.loads(GOLDEN.read_text())[case]


def follow(scheduler: Scheduler, *events: Event) -> tuple[Scheduler, list[str]]:
    """The actions of each event, where no exchange arrives before it must."""
    lines = []
    for event in events:
        under_way = scheduler.next_round > 0
        actions = [
            action for action in scheduler.actions(event) if not (action.may_wait and under_way)
        ]
        for action in actions:
            scheduler = scheduler.after(action)
        lines.append(", ".join(f"{action.kind} {action.number}" for action in actions))
    return scheduler, lines


STEP: tuple[Event, ...] = ("reduced", "before_step", "after_step")


@pytest.mark.parametrize(
    ("method", "staleness", "events", "actions"),
    [
        (
            *(Crossover(), 0, STEP + STEP),
            [
                *("begin 0, count 0", "before_step 0", "after_step 0, post 0, end_step 0"),
                *("count 1", "before_step 1", "after_step 1, post 1, end_step 1"),
            ],
        ),
        # A step is left out.
        (Crossover(), 1, ("reduced", "after_step"), ["begin 0, count 0", "post 0"]),
        # The local step needs the mean gradient.
        (
            *(AllReduce(), 0, STEP),
            ["begin 0, count 0, post 0", "before_step 0", "after_step 0, end_step 0"],
        ),
        # A method that needs the result of a round keeps the next one waiting.
        (
            *(SGP(), 1, ("reduced", "after_step") * 3),
            ["begin 0, count 0", "post 0", "count 1", "", "count 2", "post 1"],
        ),
        # Not if the local step needs a later one.
        (
            *(Schedule({0: "sgp", 1: "allreduce"}), 2, ("reduced", "reduced")),
            ["begin 0, count 0", "begin 1, count 1, post 0, post 1"],
        ),
        # Other weights: the method begins anew.
        (Crossover(), 0, ("reduced", "replaced"), ["begin 0, count 0", "forget 0, begin 0"]),
    ],
)
def test_orders(method: Method, staleness: int, events: Any, actions: list[str]) -> None:
    assert follow(Scheduler.of(method, "awc", staleness), *events)[1] == actions


@pytest.mark.parametrize(
    ("method", "timing", "staleness", "late", "merged"),
    [
        (Crossover(), "atc", 0, False, [0, 1, 2]),
        (Crossover(), "awc", 0, True, [0, 1, 2]),
        (Crossover(), "awc", 2, True, [0]),
        (SGP(), "awc", 2, True, [0, 1, 2]),  # It needs the result of a round to send the next.
        (Schedule({0: "crossover", 3: "allreduce"}), "awc", 0, False, [0, 1, 2]),
    ],
)
def test_what_is_merged_before_round_3_and_whether_it_flies_late(
    method: Method, timing: str, staleness: int, late: bool, merged: list[int]
) -> None:
    scheduler = Scheduler.of(method, timing, staleness).continued_at(3)
    assert scheduler.is_delayed(method.plan(method.start(2, 1, 0), 3, 0)) == late
    assert list(filter(scheduler.must_apply, range(3))) == merged


def test_a_node_that_is_behind_skips_rounds_up_to_the_mean_of_new_nodes() -> None:
    behind, _ = follow(Scheduler.of(Crossover(), "atc", 0), *STEP, "reduced")
    now, actions = follow(behind.regrouped(3, together=False), "after_step", *STEP, *STEP, *STEP)
    assert actions == [
        "skip 1",
        *("begin 2, count 2", "before_step 2", "after_step 2, skip 2, end_step 2"),
        *("count 3", "before_step 3", "after_step 3, resynchronize 3"),
        *("count 4", "before_step 4", "after_step 4, post 4, end_step 4"),
    ]
    assert (now.next_round, now.pending, now.synchronized) == (5, 0, True)
    assert behind.regrouped(3, together=True).reductions == behind.reductions


if __name__ == "__main__":
    GOLDEN.write_text(json.dumps({case: actions(case) for case in CASES}, indent=1) + "\n")
