"""The end of a pass is found in every form of a loop, after its last line and before the next."""

from __future__ import annotations

import sys
import threading
from contextlib import ExitStack, nullcontext
from textwrap import indent

import pytest

from gossip_hvd.failures.loop_tracer import LoopTracer


def for_loop(event, note):
    for _ in range(2):
        note("(")
        event("a")
        note(")")


def one_line(event, note):
    for _ in range(2): event("a")  # fmt: skip  # noqa: E701


def while_loop(event, note):
    batches = iter("xy")
    while note("?") or next(batches, None):
        event("a")
        note(")")


def long_test(event, note):
    done = 0
    while (
        note("?") is None  # on several lines
        and note("!") is None
        and done < 2
    ):
        event("a")
        done += 1


def endless(event, note):
    done = 0
    while True:
        note("(")
        if done == 2:
            break
        event("a")
        done += 1


def branches(event, note):
    for i in range(3):
        with nullcontext():
            event(
                "a",
            )
        if i == 0:
            continue
        for _ in range(2):
            note("-")
        if i == 1:
            note(")")


def handlers(event, note):
    for _ in range(2):
        try:
            event("a")
            raise LookupError
        except LookupError:
            note("-")
        note(")")


def nested(event, note):
    def inner():
        for _ in range(2):
            event("b")

    for _ in range(2):
        event("a")
        for _ in range(2):
            event("c")
        inner()
        note(")")


LOOPS = {
    for_loop: "(a)[a](a)[a]",
    one_line: "a[a]a[a]",
    while_loop: "?a)[a]?a)[a]?",
    long_test: "?!a[a]?!a[a]?!",
    endless: "(a[a](a[a](",
    branches: "a[a]a--)[a]a--[a]",
    handlers: "a-)[a]a-)[a]",
    nested: "ac[c]c[c]b[b]b[b])[accbb]" * 2,
}


@pytest.mark.parametrize("elsewhere", [False, True], ids=["same-thread", "other-thread"])
@pytest.mark.parametrize("loop", LOOPS)
def test_passes_end_where_they_should(loop, elsewhere):
    log, here, before = [], threading.get_ident(), sys.gettrace()
    tracer = LoopTracer(lambda events: log.append(f"[{''.join(events)}]"))

    def event(name):
        log.append(name)
        if not elsewhere:
            return tracer.mark(name, here)
        done = threading.Lock()
        done.acquire()
        waiting.append((name, done))
        return (go.release(), done.acquire())

    def other_thread():
        while go.acquire() and waiting:
            name, done = waiting.pop()
            tracer.mark(name, here)
            done.release()

    waiting, go = [], threading.Semaphore(0)
    threading.Thread(target=other_thread, daemon=True).start()
    try:
        loop(event, log.append)
    finally:
        tracer.close()
        go.release()
    assert "".join(log) == LOOPS[loop]
    assert sys.gettrace() is before


STOPPED = [
    "for _ in range(3): event()",
    "while True: event()",
    "[event() for _ in range(3)]",
    "for i in range(3):\n  event()\n  if i > 5:\n    i = 0",
    "while log != 0:\n  event()\n  if not log: break",
    "while True:\n  try:\n    event()\n  except KeyError:\n    pass",
]


@pytest.mark.parametrize("around", ["try:\n{}\nfinally:\n  log.append('f')", "with stack:\n{}"])
@pytest.mark.parametrize("loop", STOPPED)
def test_what_is_raised_between_passes_runs_the_programs_cleanup(loop, around):
    log, stack = [], ExitStack()
    stack.callback(log.append, "f")

    def stop(_):
        tracer.close()
        raise SystemExit

    def event():
        log.append("a")
        tracer.mark("a", threading.get_ident())

    tracer, names = LoopTracer(stop), {"event": event, "log": log, "stack": stack}
    exec("def program():\n" + indent(around.format(indent(loop, "  ")), "  "), names)
    with pytest.raises(SystemExit):
        names["program"]()
    assert log == ["a", "f"]
