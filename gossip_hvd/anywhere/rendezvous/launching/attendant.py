"""Runs beside a program on its host: passes signals on, and leaves none of its processes behind.

The text of this file is sent to the host, so it uses Python's own library only. Its input is one
line of JSON, the task, and then one order a line: the number of a signal, or ``END``. An input that
ends without ``END`` is a lost connection, and the program goes on.
"""

from __future__ import annotations

import ctypes
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

END = "end"
"""The order to end the program, by force if need be."""

ANSWER = "gossip_hvd host: "
"""Stands before the answer of ``survey``; a login script may print too."""

MARK = "GOSSIP_LAUNCH_START"
"""The variable by which the processes of one start of a site are found: job.site.start."""

REACH = 2.0
"""Seconds in which a rank of the job accepts a connection, if this host can reach it."""

PATIENCE = 5.0
"""Seconds between SIGTERM and SIGKILL, and after which output that nobody takes is dropped."""

LOOK = 0.05
"""Seconds between two looks at processes that are to end."""

REST_OF_LINE = 0.2
"""Seconds for which output waits for the end of its line; a progress bar has none."""

CANNOT_RUN = 127
"""The exit code for a program that cannot be started, as in a shell."""

WARNING_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGXCPU, signal.SIGURG)
"""By these, schedulers warn a job of its time limit; they may send them to all its processes."""

PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36


def survey(task: dict[str, Any]) -> int:
    """Print what this host lacks for a job, what it is called, and which names it does not know."""
    try:
        os.chdir(task["folder"])
        absent = [name for name in task["programs"] if shutil.which(name) is None]
        problem = f"there is no program {absent[0]!r} that can be run" if absent else ""
    except OSError as error:
        problem = f"the working folder {task['folder']}: {error.strerror}"
    if "reach" in task and not problem:
        problem = "" if _reaches(task["reach"]) else "it reaches no rank of the job"
    if "clear" in task and not problem:
        _clear(*task["clear"])
    connection = os.environ.get("SSH_CONNECTION", "").split()
    answer = {
        "problem": problem,
        "machine": socket.gethostname(),
        "address": connection[2] if len(connection) > 2 else "",
        "unknown": [name for name in task["names"] if not _resolves(name)],
    }
    print(ANSWER + json.dumps(answer), flush=True)
    return 0


def _reaches(addresses: list[tuple[str, int]]) -> bool:
    """Whether any of these accepts a connection; all are tried at once."""
    reached = threading.Event()

    def call(host: str, port: int) -> None:
        with suppress(OSError), socket.create_connection((host, port), REACH):
            reached.set()

    for address in addresses:
        threading.Thread(target=call, args=address, daemon=True).start()
    return reached.wait(REACH)


def _clear(site: str, but: str) -> None:
    """Kill what earlier starts of a site have left here, which holds ports and GPUs.

    Exit notifiers stay: they are about to confirm the end of their ranks.
    """

    def is_left(process: int) -> bool:
        with suppress(OSError):
            variables = b"\0" + Path(f"/proc/{process}/environ").read_bytes()
            if f"\0{MARK}={site}.".encode() in variables:
                return not _is_notifier(process) and f"\0{MARK}={but}\0".encode() not in variables
        return False

    _kill_all(lambda: [one for some in _children().values() for one in some if is_left(one)])


def _is_notifier(process: int) -> bool:
    with suppress(OSError):
        return b"exit_notifier.py" in Path(f"/proc/{process}/cmdline").read_bytes()
    return False


def _resolves(name: str) -> bool:
    with suppress(OSError, UnicodeError):
        return bool(socket.getaddrinfo(name, None))
    return False


def attend(task: dict[str, Any]) -> int:
    """Run the program; returns its exit code, as a shell would."""
    if not task["supervised"]:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    for number in (signal.SIGHUP, signal.SIGQUIT, *WARNING_SIGNALS):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda *_: None)  # The program would inherit SIG_IGN.
    try:
        program = _start(task)
    except OSError as error:
        print(f"gossip_hvd: {error.filename}: {error.strerror}.", file=sys.stderr, flush=True)
        return CANNOT_RUN
    for number in (signal.SIGINT, signal.SIGTERM):
        if task["supervised"]:
            signal.signal(number, signal.SIG_IGN)
        else:
            signal.signal(number, lambda heard, _: _forward(program.pid, heard))
    threading.Thread(target=_obey, args=[program.pid], daemon=True).start()
    copies = [
        threading.Thread(target=_pass_on, args=(stream.fileno(), target), daemon=True)
        for stream, target in ((program.stdout, 1), (program.stderr, 2))
        if stream is not None
    ]
    for copy in copies:
        copy.start()
    ended, status = os.wait()
    while ended != program.pid:  # an orphan
        ended, status = os.wait()
    _wait_for_all(1.0)  # Helpers, such as MPI's, clean up and end by themselves.
    _end(_descendants())
    for copy in copies:
        copy.join(PATIENCE)
    return 128 + os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)


def _start(task: dict[str, Any]) -> subprocess.Popen[bytes]:
    """Start the program so that it dies with this process, and its orphans become our children."""
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1)

    def prepare() -> None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # A shell's background jobs ignore it.
        prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL))

    output = subprocess.PIPE if task["remote"] else None
    return subprocess.Popen(
        task["command"],
        cwd=task["folder"],
        stdin=subprocess.DEVNULL if task["input"] is None else task["input"],
        stdout=output,
        stderr=output,
        start_new_session=True,
        preexec_fn=prepare,
    )


def _obey(program: int) -> None:
    for line in sys.stdin:
        if line.strip() == END:
            _end([program])
        elif int(line) == signal.SIGKILL:
            _kill_all(_descendants)
        else:
            _forward(program, int(line))


def _forward(program: int, number: int) -> None:
    """Pass a signal on. SIGTERM goes to the ranks of an Open MPI, which may save a checkpoint.

    Its mpirun would kill them one second later, and that of Open MPI 5 at once. A warning goes to
    the processes that handle it, since it would kill a launcher or a shell above them.
    """
    if number in WARNING_SIGNALS:
        for process in _handlers_of(number, program, _children()) or [program]:
            _signal(process, number)
        return
    children = _children().get(program, []) if number == signal.SIGTERM else []
    ranks = [] if _is_open_mpi_rank(program) else list(filter(_is_open_mpi_rank, children))
    for process in [-rank for rank in ranks] or [program]:  # A rank leads a process group.
        _signal(process, number)


def _handlers_of(number: int, process: int, children: dict[int, list[int]]) -> list[int]:
    """This process if it has a handler for a signal, or else its nearest descendants that have."""
    with suppress(OSError, IndexError):
        mask = Path(f"/proc/{process}/status").read_bytes().partition(b"SigCgt:")[2].split()[0]
        if int(mask, 16) & (1 << (number - 1)):
            return [process]
    below = children.get(process, [])
    return [one for child in below for one in _handlers_of(number, child, children)]


def _is_open_mpi_rank(process: int) -> bool:
    with suppress(OSError):
        return b"\0OMPI_COMM_WORLD_RANK=" in b"\0" + Path(f"/proc/{process}/environ").read_bytes()
    return False


def _signal(process: int, number: int) -> None:
    """Send a signal; an interrupt goes to the whole group, as from a terminal."""
    with suppress(OSError):
        os.kill(-process if number == signal.SIGINT else process, number)


def _end(asked: list[int]) -> None:
    """Ask some processes to end; then kill all that are left.

    Exit notifiers come last. Without their notice the other machines cannot tell the end of a rank
    from a cut link, and a minority of them would have to stop.
    """
    for process in asked:
        _signal(process, signal.SIGTERM)
    _wait_for_all(PATIENCE)
    _kill_all(lambda: [one for one in _descendants() if not _is_notifier(one)])
    _wait_for_all(PATIENCE)
    _kill_all(_descendants)


def _wait_for_all(seconds: float) -> None:
    until = time.monotonic() + seconds
    while _descendants() and time.monotonic() < until:
        time.sleep(LOOK)


def _kill_all(find: Callable[[], list[int]]) -> None:
    until = time.monotonic() + PATIENCE
    while time.monotonic() < until and (left := find()):
        for process in left:
            _signal(process, signal.SIGKILL)
        time.sleep(LOOK)


def _children() -> dict[int, list[int]]:
    """The living children of every process."""
    children: dict[int, list[int]] = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, ValueError):
            state, parent = Path("/proc", name, "stat").read_bytes().rpartition(b")")[2].split()[:2]
            if state != b"Z":
                children.setdefault(int(parent), []).append(int(name))
    return children


def _descendants() -> list[int]:
    """The living processes below this one; ranks have process groups of their own."""
    children, found = _children(), [os.getpid()]
    for process in found:
        found.extend(children.pop(process, ()))
    return found[1:]


def _pass_on(source: int, target: int) -> None:
    """Copy one stream to the launcher, as long as somebody takes it."""
    os.set_blocking(target, False)
    while data := _read_lines(source):
        while data and select.select([], [target], [], PATIENCE)[1]:
            try:
                data = data[os.write(target, data) :]
            except BlockingIOError:
                continue
            except OSError:
                break


def _read_lines(source: int) -> bytes:
    """The next output; an unbuffered ``print`` comes in parts, between which other nodes write."""
    data = more = os.read(source, 1 << 16)
    until = time.monotonic() + REST_OF_LINE
    while more and not more.endswith(b"\n") and len(data) < select.PIPE_BUF:
        if not select.select([source], [], [], max(0.0, until - time.monotonic()))[0]:
            break
        data += (more := os.read(source, 1 << 16))
    return data


def main() -> int:
    """Read the task, and carry it out."""
    task = json.loads(sys.stdin.readline())
    os.environ.update(task["variables"])
    return attend(task) if "command" in task else survey(task)


if __name__ == "__main__":
    os._exit(main())  # A thread may read for ever.
