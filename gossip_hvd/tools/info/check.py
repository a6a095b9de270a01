"""The self-test: starts a few ranks on this machine, and reports what works and what does not."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from gossip_hvd.anywhere.rendezvous.launching.attended import Attended
from gossip_hvd.anywhere.rendezvous.launching.hosts import for_one_machine
from gossip_hvd.failures.redaction import redacted
from gossip_hvd.minimum_versions import version_in_use
from gossip_hvd.tools.info.ranks import MARK
from gossip_hvd.transport.mpi.implementations import HOROVODRUN_BINDING, horovodrun_hint

SECONDS = 240.0
LAST_LINES = 12
NAME_WIDTH = 42
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "TF_CPP_MIN_LOG_LEVEL": "3",
    "CUDA_MODULE_LOADING": "LAZY",
}
LAUNCHERS = {"mpirun": ("--bind-to", "none"), "horovodrun": (HOROVODRUN_BINDING,)}
_NOTICE = re.compile(
    r"(?ms)^-+\n(?:Primary job +terminated|\S+ detected that one or more processes).*?^-+$\n?"
)
"""Open MPI's lines after any rank has failed, which would push the cause out of sight."""
_NUMPY_MISMATCH = re.compile(
    r"compiled using NumPy 1\.x|Numpy is not available|_ARRAY_API not found|numpy\.dtype size "
    r"changed|numpy\.core\.\w+ failed to import|removed in the NumPy 2|module 'numpy' has no attr"
)
"""What a framework prints or raises if it was built for an older NumPy."""


@dataclass(frozen=True)
class Finding:
    """One result of the self-test.

    Attributes:
        name: what was tested.
        verdict: ``ok``, ``FAIL``, or ``none`` if it could not be tested.
        words: what was found.
    """

    name: str
    verdict: str
    words: str

    def __str__(self) -> str:
        return f"  {self.verdict:6}{self.name:{NAME_WIDTH}}  {self.words}".rstrip()


def check(ranks: int = 2) -> Iterator[Finding]:
    """Run the whole self-test.

    Args:
        ranks: number of processes, all on this machine; an even number forms two nodes.

    Yields:
        Each result as soon as it is known.
    """
    node_size = 1 if ranks % 2 else ranks // 2
    if importlib.util.find_spec("torch") and not importlib.util.find_spec("horovod"):
        yield Finding("Horovod", "none", "is not installed; only gossip_hvd.torch.ddp works")
        yield from _run("torchrun", ranks, node_size, "ddp")
        return
    if not importlib.util.find_spec("mpi4py"):
        yield Finding("mpi4py", "FAIL", "is missing; jobs with MPI need it: pip install mpi4py")
        return
    mpirun = _launcher("mpirun", ranks)
    yield from mpirun
    yield from _launcher("horovodrun", ranks)
    if mpirun[0].verdict == "FAIL":
        return
    backend = "torch" if os.environ.get("KERAS_BACKEND") == "torch" else "tensorflow"
    parts = {"torch": ("torch",), "keras": (backend, "keras")}
    for part, modules in parts.items():
        absent = [name for name in modules if importlib.util.find_spec(name) is None]
        if absent:
            yield Finding(part, "none", f"{absent[0]} is not installed")
        elif not _horovod_has(modules[0]):
            yield Finding(part, "FAIL", f"there is no Horovod built for {modules[0]}")
        else:
            yield from _run("mpirun", ranks, node_size, part)


def summary(found: Sequence[Finding], seconds: float) -> str:
    """The last line of the self-test."""
    failed = sum(one.verdict == "FAIL" for one in found)
    verdict = f"{failed} of {len(found)} failed" if failed else "all that was tried works"
    return f"{verdict} ({seconds:.0f} s)"


def _horovod_has(framework: str) -> bool:
    """Whether Horovod was built for a framework; imports nothing."""
    spec = importlib.util.find_spec("horovod")
    folders = [] if spec is None else list(spec.submodule_search_locations or ())
    return any(file for folder in folders for file in Path(folder, framework).glob("mpi_lib*.so"))


def _launcher(name: str, ranks: int) -> list[Finding]:
    """Test whether a launcher starts ranks that find each other, and which MPI they use."""
    title = f"launcher {name}"
    if shutil.which(name) is None:
        words = "is not on PATH; activate the environment, or load MPI"
        return [Finding(title, "FAIL", words)]
    found = list(_run(name, ranks, 1, "mpi"))
    failed = [one for one in found if one.verdict == "FAIL"]
    if failed:
        return [Finding(title, "FAIL", failed[0].words)]
    seen = {one.name: one for one in found}
    if seen["ranks"].words != f"{ranks}":
        words = f"started {ranks} ranks that see {seen['ranks'].words}: {shutil.which(name)} and "
        return [Finding(title, "FAIL", f"{words}mpi4py belong to different MPIs")]
    path, library = f"{shutil.which(name)}", seen["MPI library"]
    if name == "mpirun":
        return [Finding(title, "ok", path), library, seen["MPI threads"]]
    hint = horovodrun_hint(library.words)
    return [Finding(title, "ok", f"{path}, only with {hint}" if hint else path)]


def _run(launcher: str, ranks: int, node_size: int, part: str) -> Iterator[Finding]:
    """Start ranks that test one part, and read their results."""
    if launcher == "torchrun":
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
        command += [f"--nproc_per_node={ranks}", "-m"]
    else:
        command = [launcher, *LAUNCHERS[launcher], "-np", f"{ranks}", sys.executable, "-m"]
    command += ["gossip_hvd.tools.info.ranks", f"{node_size}", part]
    variables = ENVIRONMENT | for_one_machine(os.environ)
    started, said = time.monotonic(), []
    with Attended(command, variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as job:
        limit = threading.Timer(SECONDS, job.end)
        limit.daemon = True
        limit.start()
        for line in job.process.stdout or ():
            # A launcher may print the results of two ranks on one line.
            text, *results = line.decode(errors="replace").rstrip().split(MARK)
            yield from (Finding(*json.JSONDecoder().raw_decode(one)[0]) for one in results)
            if not results:
                said.append(text)
        code = job.process.wait()
        limit.cancel()
    if code != 0:
        late = time.monotonic() - started >= SECONDS
        ended = f"not done after {SECONDS:.0f} s" if late else f"exit code {code}"
        yield Finding(part, "FAIL", "\n".join([f"{ended}; it said:", *_cause(said)]))
    if any(map(_NUMPY_MISMATCH.search, said)):
        yield Finding(
            f"{part}: version of NumPy",
            "FAIL",
            f"a package was built for an older NumPy than {version_in_use('numpy')}. If pip has "
            'upgraded it, go back: pip install "numpy<2" ml_dtypes matplotlib',
        )


def _cause(said: Sequence[str]) -> list[str]:
    """The last lines of a job that has failed, and the remedy if one is known."""
    text = redacted(_NOTICE.sub("", "\n".join(said)))
    lines = text.splitlines()[-LAST_LINES:]
    if "cannot load MPI library" in text:
        lines.append("Try: export LD_LIBRARY_PATH=DIR:$LD_LIBRARY_PATH; see -L in `mpicxx -show`")
    return lines
