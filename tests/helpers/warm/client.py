"""Stands in for a rank that a server forks: passes signals on to it, and ends as it has ended.

Usage: ``client.py SERVERS ARGUMENT...``, with the arguments of Python.
"""

import marshal
import os
import resource
import signal
import socket
import sys
from contextlib import suppress

PASSED_ON = ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGCONT")


def twin() -> int:
    """0, 1, 1, 0, …: ranks of a node of two differ, and so do their peers in the next node."""
    names = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "RANK", "GOSSIP_HVD_NODE")
    numbers = (os.environ.get(name, "") for name in names)
    return sum(int(number).bit_count() for number in numbers if number.isdecimal()) % 2


def ask_for_rank(line: socket.socket, address: str, arguments: list[str]) -> bool:
    """Hand over what a new process would inherit; returns whether the rank has started."""
    if hasattr(os, "memfd_create"):
        order = os.memfd_create("order")
    else:  # conda-forge's Python 3.10 is built for an older C library.
        order = os.open(os.path.dirname(address), os.O_TMPFILE | os.O_RDWR)
    inherited = arguments, dict(os.environ), os.getcwd(), os.sched_getaffinity(0)
    os.pwrite(order, marshal.dumps(inherited), 0)
    to_mpich = [int(os.environ["PMI_FD"])] if "PMI_FD" in os.environ else []
    try:
        line.connect(address)
        socket.send_fds(line, [b"?"], [0, 1, 2, order, *to_mpich])
        return bool(line.recv(1))
    except OSError:
        return False


def wait_for_rank(line: socket.socket) -> int:
    """The rank's exit code, or minus the signal that has ended it."""

    def pass_on(number: int, _: object) -> None:
        with suppress(OSError):
            line.send(bytes([number]))

    for name in PASSED_ON:
        signal.signal(signal.Signals[name], pass_on)
    with suppress(OSError, ValueError):
        return int(line.recv(16))
    sys.exit("The server of this warm start is gone; GOSSIP_TESTS_COLD=1 needs none.")


def main(servers: str, *arguments: str) -> None:
    line = socket.socket(socket.AF_UNIX)
    if not ask_for_rank(line, f"{servers}{twin()}", list(arguments)):
        os.execv(sys.executable, [sys.executable, *arguments])
    code = wait_for_rank(line)
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


if __name__ == "__main__":
    main(*sys.argv[1:])
