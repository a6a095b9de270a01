"""Start a program on real ranks with a time limit, and leave no process behind."""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import warm
from cores import cores_for

from gossip_hvd.transport.mpi.implementations import HOROVODRUN_BINDING, MPICH_YIELDS, MPIRUN

MARK = "GOSSIP_TEST_LAUNCH"
"""Every process of a launch inherits this variable, so that all of them can be found."""


def _slower() -> float:
    """Return GOSSIP_TESTS_SLOWER, or the machine's load per core if that is higher."""
    load = os.getloadavg()[0] / (os.cpu_count() or 1)
    return max(float(os.environ.get("GOSSIP_TESTS_SLOWER", "1")), load)


SLOWER = _slower()
"""All time limits are multiplied by this factor, because a loaded machine is slower."""

ROOT = Path(__file__).resolve().parents[2]
HELPERS = ROOT / "tests" / "helpers"
PROGRAMS = ROOT / "tests" / "programs"

LAUNCHERS = {
    "mpirun": ["mpirun", "--bind-to", "none", "-np"],
    "horovodrun": ["horovodrun", HOROVODRUN_BINDING, "-np"],
    "horovodrun --gloo": ["horovodrun", "--gloo", "-np"],
    "torchrun": ["-m", "torch.distributed.run", "--standalone", "--no-python", "--nproc-per-node"],
    "python": [],
}

HIDDEN = ("matplotlib", "pandas", "scipy", "sklearn", "transformers", "datasets", "peft", "trl")
"""Packages that launched programs do not see; ``lean/sitecustomize.py`` says why."""

QUIET = {
    **MPIRUN,
    "OMPI_MCA_mpi_yield_when_idle": "1",
    **MPICH_YIELDS,
    "OMP_NUM_THREADS": "1",
    "TF_CPP_MIN_LOG_LEVEL": "3",
    "TF_ENABLE_ONEDNN_OPTS": "1",
    # On one core TensorFlow would have one thread, which a test that holds up backward occupies.
    "TF_NUM_INTEROP_THREADS": "2",
    "GOSSIP_HVD_STALL_TIMEOUT": "120",
    "GOSSIP_TESTS_HIDDEN": " ".join(HIDDEN),
    # Some containers set this to 1. Then `print` writes a line in parts, and ranks' lines mix.
    "PYTHONUNBUFFERED": "",
}

WITHOUT_NETWORK = {
    "Open MPI 4": {"OMPI_MCA_btl": "self,vader,tcp"},
    # Its "tcp" complains on a machine that has only a loopback interface.
    "Open MPI 5": {"OMPI_MCA_btl": "self,sm", "OMPI_MCA_pml": "ob1"},
    "MPICH": {"HYDRA_RMK": "user"},
}
"""Ranks of one machine need no network card, and "ofi" sleeps for a second when MPI ends."""

PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


@cache
def mpi_name() -> str:
    """Whose mpirun starts the ranks: a key of ``WITHOUT_NETWORK``."""
    mpirun = shutil.which("mpirun", path=PATH)
    said = subprocess.check_output([mpirun, "--version"], text=True) if mpirun else ""
    return "MPICH" if "HYDRA" in said else "Open MPI 4" if ") 4." in said else "Open MPI 5"


LEAN = {"GOSSIP_TESTS_HIDDEN": " ".join(HIDDEN), "PYTHONPATH": f"{HELPERS / 'lean'}"}
"""For programs that start their ranks themselves."""


def with_packages(*names: str) -> dict[str, str]:
    """The environment of a program that uses some of the hidden packages."""
    return {"GOSSIP_TESTS_HIDDEN": " ".join(name for name in HIDDEN if name not in names)}


def environment(mark: str) -> dict[str, str]:
    """The variables of every program of the launch with this mark."""
    return {
        **os.environ,
        **QUIET,
        **WITHOUT_NETWORK[mpi_name()],
        "PATH": PATH,
        "PYTHONPATH": os.pathsep.join(map(str, (ROOT, ROOT / "tests", HELPERS, HELPERS / "lean"))),
        "GOSSIP_TESTS_SLOWER": f"{SLOWER}",
        MARK: mark,
    }


@dataclass(frozen=True)
class Outcome:
    """The result of a launch.

    Attributes:
        code: exit status of the launcher; None if it was killed at the time limit.
        seconds: time from start to end.
        out: standard output of all ranks.
        err: standard error of all ranks.
        left: ids of processes that still ran after the launcher had ended. They were killed.
    """

    code: int | None
    seconds: float
    out: str
    err: str
    left: tuple[int, ...]

    @property
    def text(self) -> str:
        """Everything that was printed."""
        return f"{self.out}\n{self.err}"


def launch(
    program: Path | str,
    ranks: int,
    *arguments: str,
    launcher: str = "mpirun",
    limit: float = 60.0,
    environ: Mapping[str, str] | None = None,
    patience: float = 3.0,
    adapter: str | None = None,
    cold: bool = False,
) -> Outcome:
    """Run a Python program on ``ranks`` ranks until it ends or the time limit is reached.

    Args:
        program: a file, or the program's text.
        ranks: number of processes.
        arguments: arguments of the program.
        launcher: one of ``LAUNCHERS``; ``"python"`` for one process.
        limit: seconds, on a machine without other load.
        environ: further environment variables.
        patience: seconds within which all processes must end after the launcher.
        adapter: what a warm start has imported, if the program does not name it.
        cold: True if the test is about imports, or about the launcher as the ranks' parent.
    """
    mark, environ = uuid.uuid4().hex, dict(environ or {})
    adapter = adapter or ("ddp" if launcher == "torchrun" else warm.adapter_of(program, environ))
    python = warm.python(None if cold or launcher.startswith("horovodrun") else adapter, environ)
    command = [*(python if launcher == "torchrun" else []), *LAUNCHERS[launcher]]
    command += [] if launcher == "python" else [str(ranks)]
    command += [*python, str(program)] if isinstance(program, Path) else [*python, "-c", program]
    with cores_for(ranks) as cores:
        started = time.monotonic()
        code, out, err = _run([*command, *arguments], environment(mark) | environ, cores, limit)
    return Outcome(code, time.monotonic() - started, out, err, _left(mark, patience * SLOWER))


def run_cases(program: str, hidden: str = "", limit: float = 180.0) -> None:
    """Run all cases of a program on ``forked_machines``, with some further packages hidden."""
    file = PROGRAMS / program
    environ = {"GOSSIP_TESTS_HIDDEN": f"{warm.FOR_TRANSFORMERS['GOSSIP_TESTS_HIDDEN']} {hidden}"}
    outcome = launch(file, 1, launcher="python", limit=limit, environ=environ, cold=True)
    assert outcome.code == 0, outcome.text
    assert outcome.out.count("passed: ") == file.read_text().count("def case_") > 0


def _run(
    command: list[str], environ: dict[str, str], cores: set[int], limit: float
) -> tuple[int | None, str, str]:
    """The exit code of a launcher, None at the time limit, and both of its outputs."""
    job = subprocess.Popen(
        command,
        env=environ,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        errors="replace",
        start_new_session=True,
        preexec_fn=partial(_in_the_child, cores),
    )
    try:
        out, err = job.communicate(timeout=limit * SLOWER)
    except subprocess.TimeoutExpired:
        _end(processes(environ[MARK]))
        return None, *job.communicate()
    except BaseException:
        _end(processes(environ[MARK]))
        raise
    return job.returncode, out, err


def _in_the_child(cores: set[int]) -> None:
    """Make Linux end the launcher, and so its ranks, if the test process is killed."""
    os.sched_setaffinity(0, cores)
    # Commands that a shell starts in the background ignore SIGINT, and their children inherit this.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    set_parent_death_signal = 1
    ctypes.CDLL(None).prctl(set_parent_death_signal, signal.SIGTERM)


def processes(mark: str) -> tuple[int, ...]:
    """The ids of all processes of one launch."""
    needle = f"{MARK}={mark}".encode()
    return tuple(int(p.name) for p in Path("/proc").glob("[0-9]*") if needle in _environ(p))


def _left(mark: str, patience: float) -> tuple[int, ...]:
    """Wait until all processes of a launch have ended; kill and return those that remain."""
    until = time.monotonic() + patience
    while (left := processes(mark)) and time.monotonic() < until:
        time.sleep(0.05)
    _end(left)
    return left


def _end(ids: Sequence[int]) -> None:
    for process in ids:
        try:
            os.kill(process, signal.SIGKILL)
        except ProcessLookupError:
            continue


def _environ(process: Path) -> bytes:
    try:
        if "\nState:\tZ" in (process / "status").read_text():
            return b""
        return (process / "environ").read_bytes()
    except OSError:
        return b""
