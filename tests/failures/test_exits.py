"""An exception ends the job, even if nothing can be printed. One in a child process does not."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from launch import launch

pytestmark = pytest.mark.slow

PROGRAM = """
import os, signal, sys, threading, time
from gossip_hvd import messages
from gossip_hvd import output_streams as streams
from gossip_hvd.failures.children import in_child, this_is_rank
from gossip_hvd.failures.exits import end_after_uncaught, end_on_errors, record_on_sigterm

streams.BLOCKED = 0.3
ENDED = 7

def end(why, code):
    os._exit(ENDED if (why, code) == ("LookupError: no data", 1) else 9)

def full():
    sys.stdout = open("/dev/full", "w")
    print("this stays in the buffer")

def nobody_reads():
    listening, speaking = os.pipe()
    os.dup2(speaking, 2)
    os.set_blocking(2, False)
    try:
        while True:
            os.write(2, bytes(4096))
    except BlockingIOError:
        os.set_blocking(2, True)

def broken():
    listening, speaking = os.pipe()
    os.close(listening)
    sys.stdout = os.fdopen(speaking, "w")
    os.dup2(speaking, 2)
    print("this stays in the buffer")

def fail(*_):
    raise LookupError("no data")

this_is_rank(3)
end_on_errors(3, end)
"""

STREAMS = {
    "whole": ("", True),
    "stdout full": ("full()", True),
    "stdout closed": ("sys.stdout.close()", True),
    "stdout none": ("sys.stdout = None", True),
    "stdout of another kind": ("sys.stdout = object()", True),
    "stderr closed in Python": ("sys.stderr.close()", True),
    "stderr none": ("sys.stderr = None", True),
    "stderr closed": ("os.close(2)", False),
    "stderr that nobody reads": ("nobody_reads()", False),
    "both to a pipe that is closed": ("broken()", False),
}


@pytest.mark.extended
@pytest.mark.parametrize("case", STREAMS, ids=lambda case: case.replace(" ", "-"))
def test_an_exception_ends_the_job(case: str) -> None:
    body, printed = STREAMS[case]
    outcome = launch(f"{PROGRAM}{body}\nfail()", 1, launcher="python", limit=60)
    assert outcome.code == 7, outcome.text
    assert ("rank 3 raised; the job ends." in outcome.err) == printed
    assert ("LookupError: no data" in outcome.err) == printed


HOOKS = {
    "one that holds back stderr, as torch.distributed's": (
        "def hook(*error, inner=sys.excepthook):\n"
        "    with contextlib.redirect_stderr(io.StringIO()) as held:\n"
        "        inner(*error)\n"
        "    print(held.getvalue(), file=sys.stderr)\n"
        "sys.excepthook = hook"
    ),
    "one that says nothing": "sys.excepthook = lambda *_: None",
    "one that raises": "sys.stderr = io.StringIO()\nsys.excepthook = lambda *_: 1 / 0",
    "one that exits": "sys.excepthook = lambda *_: sys.exit(0)",
    "one that logs to a buffer": (
        "logging.root.addHandler(logging.handlers.BufferingHandler(99))\n"
        "sys.excepthook = lambda *error: logging.error('failed', exc_info=error)"
    ),
    "a silent one, and a thread that never ends": (
        "sys.excepthook = lambda *_: None\nthreading.Thread(target=time.sleep, args=[999]).start()"
    ),
    "stderr in memory": "sys.stderr = io.StringIO()",
    "stderr that buffers and has the real fileno": (
        "class Held(io.StringIO):\n    fileno = lambda self: 2\nsys.stderr = Held()"
    ),
    "stderr whose write is patched": "sys.stderr.write = len",
    "stdout that blocks": (
        "class Stuck(io.StringIO):\n    flush = lambda self: time.sleep(999)\nsys.stdout = Stuck()"
    ),
}

IMPORTS = "import atexit, contextlib, io, logging.handlers, os, sys, threading, time\n"
GUARDED = """
from types import SimpleNamespace
from gossip_hvd.failures import exits
from gossip_hvd import output_streams as streams
from gossip_hvd.job import guard

streams.BLOCKED = exits.BLOCKED = 0.5
world = SimpleNamespace(Get_rank=lambda: 1, Get_size=lambda: 2, Abort=lambda code: os._exit(7))
guard.guarded(SimpleNamespace(COMM_WORLD=world, Is_finalized=lambda: False), world)
atexit.register(guard.end_if_uncaught)

def fail():
    raise LookupError("no data")
"""
TRACEBACK = re.compile(r"in fail\n(.*\n)*LookupError: no data")


@pytest.mark.release
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("case", HOOKS, ids=lambda case: case.replace(" ", "-"))
def test_the_traceback_is_printed_whatever_hooks_and_streams_are(case: str, when: str) -> None:
    first, second = (HOOKS[case], GUARDED) if when == "before" else (GUARDED, HOOKS[case])
    outcome = launch(f"{IMPORTS}{first}\n{second}\nfail()", 1, launcher="python")
    assert outcome.code == 7, outcome.text
    assert TRACEBACK.search(outcome.err), outcome.text


def test_an_earlier_hook_is_called_and_cannot_hold_up_the_end() -> None:
    hook = "sys.excepthook = lambda *error: (print(error[1], flush=True), time.sleep(999))"
    outcome = launch(f"{IMPORTS}{hook}\n{GUARDED}fail()", 1, launcher="python")
    assert (outcome.code, outcome.out) == (7, "no data\n"), outcome.text


def test_a_replaced_hook_in_a_program_that_runs_as_a_module(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(f"{IMPORTS}{GUARDED}sys.excepthook = lambda *_: None\nfail()")
    start = "import os, sys\nos.chdir(sys.argv[1])\nos.execlp(*[sys.executable] * 2, '-m', 'job')"
    outcome = launch(start, 1, f"{tmp_path}", launcher="python")
    assert outcome.code == 7, outcome.text
    assert TRACEBACK.search(outcome.err), outcome.text


IN_THREADS = {
    "the program's": ("run = fail", 0),
    "the program's, with stderr in memory": ("run = fail\nsys.stderr = io.StringIO()", 0),
    "ours, with a silent hook": (
        "sys.excepthook = lambda *_: None\n"
        "def run():\n"
        "    try:\n        fail()\n    except LookupError as error:\n        exits.end_with(error)",
        7,
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("case", IN_THREADS, ids=lambda case: case.replace(" ", "-"))
def test_the_traceback_of_a_thread_is_printed_once(case: str) -> None:
    body, code = IN_THREADS[case]
    program = f"{IMPORTS}{GUARDED}{body}\nthreading.Thread(target=run).start()"
    outcome = launch(program, 1, launcher="python")
    assert outcome.code == code, outcome.text
    assert outcome.err.count("in fail\n") == 1, outcome.text


CHILDREN = {
    "its exception is its own": ("fail()", 1, "LookupError: no data"),
    "a hook of the user's own that calls ours": (
        "sys.excepthook = (lambda ours: lambda *error: ours(*error))(hook)\nfail()",
        1,
        "LookupError: no data",
    ),
    "SIGTERM ends it, and leaves no record": (
        "os.kill(os.getpid(), signal.SIGTERM)\ntime.sleep(9)",
        -15,
        "",
    ),
    "a child of the child": (
        "if os.fork():\n    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))\nfail()",
        1,
        "LookupError: no data",
    ),
}

FORKED = """
hook = sys.excepthook
def write(why, cause):
    os._exit(8)
record_on_sigterm(write)
child = os.fork()
if child:
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    print("child:", code, in_child(), sys.excepthook is hook, flush=True)
    os._exit(0)
"""


@pytest.mark.extended
@pytest.mark.parametrize("case", CHILDREN, ids=lambda case: case.replace(" ", "-"))
def test_a_forked_child(case: str) -> None:
    body, code, words = CHILDREN[case]
    outcome = launch(f"{PROGRAM}{FORKED}{body}", 1, launcher="python", limit=60)
    assert outcome.code == 0, outcome.text
    assert f"child: {code} False True" in outcome.out, outcome.text
    assert words in outcome.err
    assert "the job ends" not in outcome.err


@pytest.mark.extended
def test_a_child_that_is_terminated_at_once_really_ends() -> None:
    body = (
        "record_on_sigterm(lambda *_: os._exit(8))\n"
        "for _ in range(200):\n"
        "    child = os.fork()\n"
        "    if not child:\n"
        "        time.sleep(20)\n"
        "        os._exit(6)\n"
        "    os.kill(child, signal.SIGTERM)\n"
        "    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -15\n"
        "os._exit(0)"
    )
    outcome = launch(PROGRAM + body, 1, launcher="python", limit=90)
    assert outcome.code == 0, outcome.text


UNCAUGHT = {
    "a hook that has replaced ours": ("sys.excepthook = lambda *_: None\nfail()", 7),
    "the program ends well": ("", 0),
    "sys.exit": ("sys.exit(4)", 4),
    "an exception that is not the program's": (
        "try:\n    fail()\nexcept LookupError as error:\n"
        "    sys.last_value = error\n    sys.last_traceback = error.__traceback__.tb_next\n",
        0,
    ),
}


@pytest.mark.parametrize("case", UNCAUGHT, ids=lambda case: case.replace(" ", "-"))
def test_an_exception_at_the_end_of_the_program(case: str) -> None:
    body, code = UNCAUGHT[case]
    start = "import atexit\natexit.register(end_after_uncaught, 3, end)\n"
    outcome = launch(f"{PROGRAM}{start}{body}", 1, launcher="python", limit=60)
    assert outcome.code == code, outcome.text
    assert ("rank 3 raised" in outcome.err) == (code == 7)


LOGGING = {
    "as it was": "",
    "disabled by a dictionary": "logging.config.dictConfig({'version': 1})",
    "disabled by a file": "logging.config.fileConfig(io.StringIO(FILE))",
    "all levels off": "logging.disable(logging.CRITICAL)",
    "only to a file": "logging.basicConfig(filename=os.devnull)",
    "to stderr": "logging.basicConfig()",
    "stderr closed in Python": "sys.stderr.close()",
    "stderr in memory": "sys.stderr = io.StringIO()",
    "to stderr in memory": "sys.stderr = io.StringIO()\nlogging.basicConfig()",
}

FILE = """
import io, logging.config
FILE = '''[loggers]
keys=root
[handlers]
keys=
[formatters]
keys=
[logger_root]
level=WARNING
handlers=
'''
"""


@pytest.mark.extended
@pytest.mark.parametrize("case", LOGGING, ids=lambda case: case.replace(" ", "-"))
def test_the_reason_for_the_end_is_written_to_stderr_once(case: str) -> None:
    body = f"{FILE}{LOGGING[case]}\nmessages.fail('no progress')\nos._exit(0)"
    outcome = launch(PROGRAM + body, 1, launcher="python", limit=60)
    assert outcome.err.count("gossip_hvd: no progress") == 1, outcome.text


@pytest.mark.parametrize("case", ["disabled by a dictionary", "disabled by a file"])
def test_a_warning_is_not_disabled(case: str) -> None:
    body = f"{FILE}{LOGGING[case]}\nmessages.warn('wait', 'long wait')\nos._exit(0)"
    outcome = launch(PROGRAM + body, 1, launcher="python", limit=60)
    assert "gossip_hvd: long wait" in outcome.err
