"""Causes one fault on real ranks, and checks how the job ends and that nothing is left behind.

A fault is data; ``faults.py`` lists all faults. Each fault has its own launch in its own folder.
Several launches run at the same time, because they mostly wait.
"""

from __future__ import annotations

import re
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from launch import SLOWER, Outcome, launch, mpi_name

AT_ONCE = 5
"""The number of launches at the same time."""

LIMIT = 200.0
"""The time limit of a launch, in seconds. It is long, because a loaded machine starts it slowly."""

LATE = 50.0 * SLOWER
"""The maximum time from a fault to the end of its job, in seconds."""

DRAFTS = (".tmp", ".draft")
"""The suffixes of incomplete files: records and checkpoints."""

BASICS = """
import importlib, os, signal, sys, threading, time

def tell(*words):
    # A single write keeps the lines of different ranks apart.
    sys.stdout.write(" ".join(map(str, words)) + "\\n")
    sys.stdout.flush()

def mark():
    # The time until the job has ended is measured from here.
    tell("fault at", time.time())

def refuse(*_):
    mark()
    raise LookupError("the data of rank one is gone")

def interrupt(*_):
    mark()
    raise KeyboardInterrupt

def kill(number):
    mark()
    os.kill(os.getpid(), number)

def later(seconds, what, *arguments):
    timer = threading.Timer(seconds, what, arguments)
    timer.daemon = True
    timer.start()
"""

PRELUDE = (
    BASICS
    + """
import quick_torch, torch
import gossip_hvd.torch as hvd

class Data(torch.utils.data.Dataset):
    def __init__(self, fault):
        self.fault = fault
    def __len__(self):
        return 8000
    def __getitem__(self, i):
        if i == 80 and self.fault:
            refuse()
        return torch.ones(3)

def train(steps, at=20, fault=None, ranks=(1,), where="step", workers=0, width=2, pause=0.005,
          wait=False, method="gossip", options=(), **init):
    init.setdefault("node_size", 1)
    if workers:
        importlib.import_module("torch._prims.rng_prims")  # The workers' generators need it.
    hvd.init(**init)
    mine = fault is not None and hvd.rank() in ranks
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Linear(3, width)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1),
                                         model.named_parameters(), method=method, **dict(options))
    data = torch.utils.data.DataLoader(Data(mine and where == "loader"), 4, num_workers=workers)
    batches = iter(data)
    for step in range(steps):
        if mine and step == at:
            if where in ("step", "worker"):
                fault()
            elif where == "forward":
                model.register_forward_hook(fault)
            elif where == "backward":
                model.weight.register_hook(fault)
            elif where == "callback":
                optimizer.register_step_post_hook(fault)
            elif where == "skip":
                mark()
                continue
            elif where == "nan":
                mark()
                with torch.no_grad():
                    model.weight[0, 0] = float("nan")
        batch = next(batches) if workers else torch.ones(4, 3)
        optimizer.zero_grad()
        model(batch).sum().backward()
        optimizer.step()
        time.sleep(pause)
    hvd.average_parameters(model)
    tell("trained", float(model.weight.detach().double().sum()))
"""
)

SHORT_TIMEOUTS = {
    "GOSSIP_HVD_STALL_TIMEOUT": "6",
    "GOSSIP_HVD_STALL_WARNING": "3",
    "GOSSIP_HVD_SHUTDOWN_TIMEOUT": "6",
}
NEVER = {"GOSSIP_HVD_STALL_TIMEOUT": "300"}
TWO_NODES = "node_size=2"

RAISED = r"gossip_hvd: rank 1 raised; the job ends\.\nTraceback(.|\n)*LookupError: the data of rank"
STALLED = r"StallError: no progress for \d+ s on host \S+: rank \d \(node \d\)"
GONE = r"Rank 1 on host \S+ has left: its program ended, or called sys.exit or shutdown"
SILENT = r"Rank [123] does not answer: it is stopped, or its host or link is gone"


def differs(what: str) -> str:
    """A pattern for the error that is raised if a setting of rank 1 differs."""
    return rf"ConfigError: .*rank 1 and rank 0 differ in {what}"


def interrupted(rank: int, function: str = "") -> str:
    """A pattern for the output if a rank is interrupted in a function, or in one that it calls."""
    raised = rf"gossip_hvd: rank {rank} raised; the job ends\.\nTraceback"
    return rf"{raised}(.|\n)* in {function}(.|\n)*\nKeyboardInterrupt"


def killed(ranks: str) -> str:
    """A pattern for the launcher's output if one of these ranks is killed; "23" means 2 or 3."""
    return _signalled(ranks, 9, "Killed")


def terminated(ranks: str) -> str:
    """The same for SIGTERM."""
    return _signalled(ranks, 15, "Terminated")


def _signalled(ranks: str, number: int, name: str) -> str:
    if mpi_name() == "MPICH":
        return rf"EXIT STRING: {name} \(signal {number}\)"
    words = rf"process rank [{ranks}] with PID \d+ on node \S+ exited on signal {number} \({name}\)"
    return words.replace(" ", r"\s+")  # Open MPI 5 wraps the line.


@dataclass(frozen=True)
class Fault:
    """One fault.

    Attributes:
        what: description for the table and for the test's id.
        body: the program after ``prelude``.
        code: exit status of the launcher.
        words: a pattern that the output must contain.
        ranks: number of processes.
        environ: further environment variables; ``{folder}`` means the launch's own folder.
        launcher: see ``launch``.
        patience: see ``launch``.
        cold: see ``launch``.
        then: a program that runs afterwards in the same folder; its exit status must be 0.
        then_words: a pattern that its output must contain.
        not_under: the MPIs whose launcher does not behave so.
    """

    what: str
    body: str
    code: int
    words: str
    ranks: int = 2
    environ: Mapping[str, str] = field(default_factory=lambda: NEVER)
    launcher: str = "mpirun"
    patience: float = 3.0
    cold: bool = False
    then: str = ""
    then_words: str = ""
    not_under: tuple[str, ...] = ()

    @property
    def prelude(self) -> str:
        """What the program can use: with TensorFlow, only functions that cause faults."""
        return BASICS if self.environ.get("KERAS_BACKEND") == "tensorflow" else PRELUDE


@dataclass(frozen=True)
class Seen:
    """The result of a launch.

    Attributes:
        outcome: outcome of the launch.
        after: seconds from the fault to the end.
        then: outcome of the program ``Fault.then``, if there is one.
        left: files that remain at the end: shared memory, drafts, temporary files of MPI.
    """

    outcome: Outcome
    after: float
    then: Outcome | None
    left: tuple[str, ...]

    def wrong(self, fault: Fault) -> list[str]:
        """Describe every difference between this result and the one that the fault requires."""
        found = []
        codes = [fault.code]
        if fault.code and "BAD TERMINATION" in self.outcome.text:
            # MPICH exits with a signal's number, also that with which it kills the other ranks.
            codes += [fault.code % 128, 9]
        if self.outcome.code is None:
            found.append("it was killed at the time limit")
        elif self.outcome.code not in codes:
            found.append(f"exit code {self.outcome.code} instead of {fault.code}")
        if fault.code and self.after > LATE:
            found.append(f"it ended only after {self.after:.0f} s")
        if not re.search(fault.words, self.outcome.text):
            found.append(f"the output lacks {fault.words!r}")
        if self.then is not None and self.then.code != 0:
            found.append(f"afterwards: exit code {self.then.code}\n{self.then.text}")
        elif self.then is not None and not re.search(fault.then_words, self.then.text):
            found.append(f"afterwards the output lacks {fault.then_words!r}\n{self.then.text}")
        processes = (*self.outcome.left, *(self.then.left if self.then else ()))
        if processes or self.left:
            found.append(f"left behind: processes {processes}, files {self.left}")
        return found


def run(fault: Fault) -> Seen:
    """Launch a fault. MPI, PyTorch and Python write all their files to the launch's own folders."""
    before = torch_memory()
    with (
        tempfile.TemporaryDirectory() as name,
        tempfile.TemporaryDirectory(dir="/dev/shm") as shared,
    ):
        folder, temporary = Path(name), Path(name) / "tmp"
        temporary.mkdir()
        places = {
            "TMPDIR": str(temporary),
            "TORCHINDUCTOR_CACHE_DIR": "{folder}/cache",  # PyTorch keeps its cache
            "OMPI_MCA_btl_vader_backing_directory": shared,
            "OMPI_MCA_btl_sm_backing_directory": shared,  # its name in Open MPI 5
            "GOSSIP_HVD_RECORD_DIR": "{folder}/records",
            "FOLDER": "{folder}",
        }
        environ = {k: v.format(folder=folder) for k, v in {**places, **fault.environ}.items()}
        options = {
            "launcher": fault.launcher,
            "limit": LIMIT,
            "environ": environ,
            "patience": fault.patience,
            "cold": fault.cold,
        }
        started = time.time()
        outcome = launch(fault.prelude + fault.body, fault.ranks, **options)
        ended = started + outcome.seconds
        then = launch(fault.prelude + fault.then, fault.ranks, **options) if fault.then else None
        began = re.findall(r"fault at ([0-9.]+)", outcome.out)
        after = ended - float(min(began)) if began else float("nan")
        drafts = [p for p in folder.rglob("*") if p.suffix in DRAFTS]
        # A killed Python process cannot delete the folder of its module `multiprocessing`.
        others = [p for p in temporary.iterdir() if not p.name.startswith("pymp-")]
        left = [*Path(shared).iterdir(), *drafts, *others, *leaked_since(before)]
        return Seen(outcome, after, then, tuple(map(str, left)))


def torch_memory(folder: Path = Path("/dev/shm")) -> set[Path]:
    """The files of PyTorch's shared memory, which are named ``torch_<process>_<more>``."""
    return set(folder.glob("torch_*_*"))


def leaked_since(before: set[Path], folder: Path = Path("/dev/shm")) -> set[Path]:
    """The files of ``torch_memory`` that are new, and whose process has ended.

    An old file never counts: its number may since have been given to a process that then ended.
    """
    return {path for path in torch_memory(folder) - before if not _lives(path.name.split("_")[1])}


def _lives(process: str) -> bool:
    """Whether a process runs. A process that has ended has no command line."""
    try:
        return bool(Path("/proc", process, "cmdline").read_bytes())
    except OSError:
        return False


def run_all(faults: Sequence[Fault]) -> Iterator[tuple[Fault, Seen]]:
    """Run several faults at the same time; yields their results in the same order."""
    with ThreadPoolExecutor(AT_ONCE) as pool:
        yield from zip(faults, pool.map(run, faults), strict=True)
