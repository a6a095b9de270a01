"""Imports a framework once, and forks a rank for every client. It ends with its standard input.

Usage: ``server.py SOCKET MODULE...``, with the descriptor of a socket that listens. A rank dies
with its client and with this server. Clients of a server that has ended start cold.
"""

import atexit
import ctypes
import gc
import importlib
import importlib.util
import marshal
import os
import select
import signal
import socket
import sys
import tempfile
import weakref
from contextlib import suppress
from pathlib import Path
from types import CodeType, ModuleType

MARK = b"GOSSIP_TEST_LAUNCH"
PR_SET_PDEATHSIG = 1
LIBC = ctypes.CDLL(None)

FRAMEWORKS = ("torch", "sympy", "mpmath", "tensorflow", "keras")
"""A rank does not free these packages at its end. This library and Horovod end as usual."""

Ranks = dict[socket.socket, int]
"""The process of each rank, by the line to its client."""


def readable(*sockets: socket.socket, seconds: float | None = None) -> list[socket.socket]:
    """Wait for these sockets; ends this server if the tests have ended."""
    ready, _, _ = select.select([sys.stdin, *sockets], [], [], seconds)
    if sys.stdin in ready:
        os._exit(0)
    return ready


def skip_destructors_so_far() -> None:
    """PyTorch's take longer than many a rank's program. Horovod's come later, and still run."""
    LIBC.on_exit(LIBC._exit, None)
    LIBC.__cxa_atexit(LIBC.fflush, None, None)


def keep_to_the_end(names: list[str]) -> None:
    """Hide modules from Python, which would free all their objects, and so copy a fork's memory."""
    kept = [sys.modules.pop(name, None) for name in names]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(kept))


def preload(modules: list[str]) -> dict[str, str]:
    """Import modules; returns the environment variables that they have set."""
    before, frameworks = dict(os.environ), []
    atexit.register(keep_to_the_end, frameworks)  # It runs after all that are registered later.
    for name in modules:
        importlib.import_module(name)
        if name == "torch":
            skip_destructors_so_far()
    if len(os.listdir("/proc/self/task")) > 1:
        os._exit(1)  # A fork would lack the other threads, such as those of CUDA.
    for finalizer in list(weakref.finalize._registry):
        _, function, _, _ = finalizer.peek()
        if getattr(function, "__module__", "") == "torch.library":
            finalizer.atexit = False  # Every rank would end by removing thousands of operators.
    frameworks += [name for name in sys.modules if name.partition(".")[0] in FRAMEWORKS]
    gc.freeze()
    return dict(os.environ.items() - before.items())


def serve(door: socket.socket) -> list[int]:
    """Returns only in a forked rank, with the descriptors that its client has sent."""
    ranks: Ranks = {}
    while True:
        for line in readable(door, *ranks, seconds=0.01 if ranks else None):
            if line is not door:
                pass_on_signal(line, ranks[line])
            elif descriptors := fork_rank(door, ranks):
                return descriptors
        report_ends(ranks)


def fork_rank(door: socket.socket, ranks: Ranks) -> list[int]:
    """Returns the next client's descriptors in its rank, and none in the server."""
    line, _ = door.accept()
    _, descriptors, _, _ = socket.recv_fds(line, 1, 5)
    try:
        line.send(b"!")
    except OSError:  # The client was killed while it waited.
        line.close()
    else:
        if not (process := os.fork()):
            LIBC.prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL))
            for inherited in (door, line, *ranks):
                inherited.close()
            os.setpgid(0, 0)
            return descriptors
        with suppress(OSError):
            os.setpgid(process, process)  # As under mpirun, a signal reaches a rank's children too.
        ranks[line] = process
    for descriptor in descriptors:
        os.close(descriptor)
    return []


def pass_on_signal(line: socket.socket, process: int) -> None:
    """Send the signal that a client has got, or SIGKILL if it is gone."""
    number: int = signal.SIGKILL
    with suppress(OSError, IndexError):
        number = line.recv(1)[0]
    with suppress(ProcessLookupError):
        os.killpg(process, number)
    if number == signal.SIGKILL:
        readable(seconds=0.01)  # The line stays readable until the rank has ended.


def report_ends(ranks: Ranks) -> None:
    for line, process in list(ranks.items()):
        ended, status = os.waitpid(process, os.WNOHANG)
        if ended:
            del ranks[line]
            with line, suppress(OSError):
                line.send(b"%d" % os.waitstatus_to_exitcode(status))


def take_over(descriptors: list[int], set_by_imports: dict[str, str]) -> list[str]:
    """Make this fork what a new process in its client's place would be; returns its arguments."""
    streams, (order, *to_mpich) = descriptors[:3], descriptors[3:]
    with open(order, "rb") as file:
        arguments, environ, folder, cores = marshal.load(file)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    sys.stdout.reconfigure(line_buffering=os.isatty(1))
    os.chdir(folder)
    os.sched_setaffinity(0, cores)
    show_mark(environ.get(MARK.decode(), "").encode())
    os.environ.clear()
    os.environ.update(set_by_imports | environ)
    if to_mpich:  # MPICH's ranks inherit a socket to their launcher.
        os.environ["PMI_FD"] = f"{to_mpich[0]}"
    tempfile.tempdir = None
    if hide := getattr(sys.modules.get("sitecustomize"), "hide_packages", None):
        hide()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Python seeds its own generator anew in every fork.
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()
    return arguments


def show_mark(mark: bytes) -> None:
    """Write the launch's mark over the server's, since /proc shows only the first environment."""
    LIBC.getenv.restype = ctypes.c_void_p
    ctypes.memmove(LIBC.getenv(MARK), mark, min(len(mark), len(os.environb[MARK])))


def as_main(arguments: list[str]) -> tuple[CodeType, dict[str, object]]:
    """The code and the namespace of ``python FILE``, ``python -c TEXT`` or ``python -m NAME``."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    sys.orig_argv = [sys.executable, *arguments]
    if arguments[0] == "-c":
        sys.argv[:], sys.path[0] = ["-c", *arguments[2:]], ""
        return compile(arguments[1], "<string>", "exec"), vars(main)
    if arguments[0] == "-m":
        spec = importlib.util.find_spec(arguments[1])
        sys.argv[:], sys.path[0], main.__spec__ = [spec.origin, *arguments[2:]], os.getcwd(), spec
        return spec.loader.get_code(spec.name), vars(main)
    file = Path(arguments[0]).absolute()
    sys.argv[:], sys.path[0], main.__file__ = arguments, f"{file.parent}", f"{file}"
    return compile(file.read_bytes(), file, "exec"), vars(main)


if __name__ == "__main__":
    listening = socket.socket(fileno=int(sys.argv[1]))
    readable(listening)
    variables = preload(sys.argv[2:])
    # Nothing is caught here: Python ends the rank as it ends any program.
    exec(*as_main(take_over(serve(listening), variables)))
