"""Runs a function on machines that meet by address, each a fork of one process.

So a framework is imported once for many jobs. The program that calls ``run_job`` must not have
started a job or a thread itself. Machines of several ranks get a gloo group, as under torchrun.
"""

from __future__ import annotations

import atexit
import json
import os
import random
import signal
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import cryptography.x509  # noqa: F401  Each fork would import it for its key.
from launch import SLOWER
from ports import free_port

from gossip_hvd.anywhere.elastic.job import MEMBERSHIP
from gossip_hvd.anywhere.sockets.links import Links
from gossip_hvd.anywhere.sockets.secret import new_secret


@dataclass
class Ended:
    """How one rank has ended, and what it has written."""

    code: int
    text: str

    def said(self, key):
        """The values that it has given to ``say`` under this key."""
        lines = (line.partition(f"@{key} ") for line in self.text.splitlines())
        return [json.loads(value) for _, found, value in lines if found]


def say(key, value):
    os.write(1, f"\n@{key} {json.dumps(value)}\n".encode())


def die():
    os.kill(os.getpid(), signal.SIGKILL)


@contextmanager
def counting_messages(fatal=None):
    """Yield a list that gets an entry for each message; this process dies at number ``fatal``."""
    sent, send = [], Links.send

    def counted(links, channel, *message):
        if channel != MEMBERSHIP:
            if len(sent) == fatal:
                die()
            sent.append(channel)
        return send(links, channel, *message)

    Links.send = counted
    try:
        yield sent
    finally:
        Links.send = send


def die_inside(operation, prepare, seed, is_victim):
    """Run an operation twice; the second time the victim dies at one of its messages."""
    prepare()
    with counting_messages() as sent:
        operation()
    before = prepare()
    with counting_messages(random.Random(seed).randrange(len(sent)) if is_victim else None):
        result = operation()
    if is_victim:  # It has needed fewer messages this time.
        die()
    return before, result


def run_job(function, machines=2, ranks=1, limit=30, returning=(), **settings):
    """Call ``function(machine)`` on every rank; returns the ``Ended`` of each, by machine.

    ``ranks`` is one number for all machines, or a list with one for each.
    The ``returning`` machines are started again, with the next numbers, when a rank has ended.
    """
    ports = [free_port() for _ in range(machines)]
    settings = {
        "MEET": f"127.0.0.1:{ports[0]}",
        "SECRET": new_secret(),
        "MACHINES": machines,
        "LOSS_PATIENCE": 5 * SLOWER,
        **settings,
    }
    with tempfile.TemporaryDirectory() as folder:
        started = {}
        for machine, place in enumerate((*range(machines), *returning)):
            if machine >= machines:  # This leaves the ended process for ``_wait``.
                os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)
            own = {"NODE": place, "LISTEN": f"127.0.0.1:{ports[place]}", **settings}
            (home := Path(folder, f"{machine}")).mkdir()
            count = ranks if isinstance(ranks, int) else ranks[place]
            for rank in range(count):
                sys.stdout.flush()
                if not (pid := os.fork()):
                    _be_rank(function, machine, rank, count, home, own)
                started[pid] = home / f"output-{rank}"
        codes = _wait(started, limit * SLOWER)
        return [Ended(codes[pid], file.read_text()) for pid, file in started.items()]


def _be_rank(function, machine, rank, ranks, home, settings):
    code = 1
    try:
        os.chdir(home)
        output = os.open(f"output-{rank}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.environ.update({f"GOSSIP_HVD_{name}": f"{value}" for name, value in settings.items()})
        atexit._clear()
        if ranks > 1:
            import torch.distributed as dist

            os.environ.update(GLOO_SOCKET_IFNAME="lo", MASTER_ADDR="127.0.0.1")
            dist.init_process_group("gloo", f"file://{home}/store", rank=rank, world_size=ranks)
        function(machine)
        code = 0
    except SystemExit as error:
        code = error.code
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        os._exit(code)


def _wait(started, seconds):
    codes, deadline = {}, time.monotonic() + seconds
    while running := started.keys() - codes.keys():
        for pid in running:
            if time.monotonic() > deadline:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            if (status := os.waitpid(pid, os.WNOHANG))[0]:
                codes[pid] = os.waitstatus_to_exitcode(status[1])
        time.sleep(0.02)
    texts = "\n".join(f"{file}:\n{file.read_text()}" for file in started.values())
    assert time.monotonic() < deadline, f"the job hangs:\n{texts}"
    return codes


def main(cases):
    """Run the cases that the arguments name, or all; prints a line for each that has passed."""
    for name in sys.argv[1:] or [name for name in cases if name.startswith("case_")]:
        cases[name]()
        print(f"passed: {name}", flush=True)


def require(ends, codes):
    """Check the exit codes of all ranks."""
    texts = "\n".join(f"--- rank {rank}\n{end.text}" for rank, end in enumerate(ends))
    assert [end.code for end in ends] == codes, f"{[end.code for end in ends]}\n{texts}"
    return texts
