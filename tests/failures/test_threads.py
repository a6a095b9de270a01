"""No thread of the package dies unnoticed."""

from __future__ import annotations

import ast
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from launch import ROOT, SLOWER

import gossip_hvd
from gossip_hvd.failures import threads

RANK = """
import os, threading, time
from gossip_hvd.failures.exits import end_on_errors
from gossip_hvd.failures.threads import start_thread
end_on_errors(3, lambda why, code: os._exit(40 + code))
threading.excepthook = lambda failure: None
start_thread("heartbeats", divmod, 1, 0)
time.sleep(600)
"""

WATCHED = """
import gc, threading
from gossip_hvd.failures.activity import in_debugger

def watch():
    for threshold in range(1, 50):  # One of these starts a collection while the stack is read.
        gc.collect()
        gc.set_threshold(threshold)
        garbage = [threading.local()]
        garbage.append(garbage)
        del garbage
        in_debugger()

thread = threading.Thread(target=watch)
thread.start()
thread.join()
"""

OWN_THREADS = {
    "failures/threads.py",
    "output_streams.py",  # Prints the error of a thread.
    "anywhere/rendezvous/launching/attendant.py",  # These two run without the package.
    "anywhere/sockets/exit_notifier.py",
}


@pytest.mark.slow
def test_an_error_in_a_thread_ends_the_job_whatever_hook_the_program_has() -> None:
    done = subprocess.run(
        [sys.executable, "-c", RANK], cwd=ROOT, capture_output=True, text=True, timeout=60 * SLOWER
    )
    assert done.returncode == 41
    assert "rank 3 raised; the job ends" in done.stderr
    assert "the thread gossip-heartbeats has failed with ZeroDivisionError" in done.stderr


def test_outside_a_job_python_gets_the_error(monkeypatch) -> None:
    failures = []
    monkeypatch.setattr(threads, "_end_job", None)
    monkeypatch.setattr(threading, "excepthook", failures.append)
    threads.start_thread("search", divmod, 1, 0).join()
    assert [(one.thread.name, one.exc_type) for one in failures] == [
        ("gossip-search", ZeroDivisionError)
    ]


def test_the_package_starts_its_threads_by_start_thread() -> None:
    package = Path(gossip_hvd.__file__).parent
    starting = {
        f"{path.relative_to(package)}"
        for path in package.rglob("*.py")
        if "Thread(" in (text := path.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("threading.Thread", "Thread")
        if node.args or node.keywords
    }
    assert starting == OWN_THREADS


@pytest.mark.slow
def test_a_garbage_collection_does_not_freeze_a_process_whose_stack_is_read() -> None:
    done = subprocess.run([sys.executable, "-c", WATCHED], cwd=ROOT, timeout=20 * SLOWER)
    assert done.returncode == 0


def test_the_package_reads_the_stacks_of_other_threads_by_frame_of_thread() -> None:
    package = Path(gossip_hvd.__file__).parent
    reading = [path.name for path in package.rglob("*.py") if "_current_frames" in path.read_text()]
    assert reading == ["collector.py"]
