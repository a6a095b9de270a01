"""Runs the listed checks in order on one rank of a shared launch, and writes their results."""

from __future__ import annotations

import faulthandler
import gc
import importlib
import importlib.util
import inspect
import json
import os
import random
import sys
import time
import traceback
import uuid
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
from auto_wording import judging_lines_of_auto
from ranks import ADAPTERS, PATIENCE, Job
from repeats import Case, half
from which_keras import KERAS

from gossip_hvd.adapter import options
from gossip_hvd.auto.sampling import windows
from gossip_hvd.engine.flights import backward
from gossip_hvd.job import batching, context, session
from gossip_hvd.transport import FAR, mpi


class Rank:
    """The argument of every check.

    Attributes:
        job: how the check was started.
        has_twin: whether the check also runs in a job that differs only in its scope.
        rank: this rank's number in the world.
        size: number of ranks in the world.
        nodes: world ranks of every node.
        node: index of this rank's node.
    """

    def __init__(self, job: Job, comm: Any, folder: Path, has_twin: bool = False) -> None:
        self.job, self._comm, self.has_twin = job, comm, has_twin
        self._folder = folder
        self.rank, self.size = comm.Get_rank(), comm.Get_size()
        self.nodes = job.nodes
        self.node = next(i for i, ranks in enumerate(self.nodes) if self.rank in ranks)

    def gather(self, value: Any) -> list[Any]:
        """The values of all ranks in their order. This does not use the library that is tested."""
        self.settle()
        return list(self._comm.allgather(value))

    def new_store_url(self) -> str:
        """An ``init_method`` for ``torch.distributed``; all ranks must call this.

        Its folder is removed only after the ranks have ended. A ``FileStore`` opens its file when
        the last reference to its group is dropped, and aborts the process if that fails.
        """
        name = self.gather(uuid.uuid4().hex)[0]
        return f"file://{self._folder}/store-{name}"

    def new_path(self) -> Path:
        """A path that all ranks share, and that does not exist yet; all ranks must call this."""
        return self._folder / self.gather(uuid.uuid4().hex)[0]

    def share(self, count: int) -> range:
        """The numbers below ``count`` that this rank checks, so that ranks share long checks."""
        return range(self.rank, count, self.size)

    def in_this_scope(self, cases: Sequence[Case]) -> list[Case]:
        """This job's part of cases that do not depend on the scope; its twin has the others."""
        return half(cases, self.job.scope == "world") if self.has_twin else list(cases)

    def settle(self) -> None:
        """Wait until all ranks have called this."""
        request = self._comm.Ibarrier()
        since = time.monotonic()
        while not request.Test():
            pause(since)


def pause(since: float) -> None:
    """Sleep the longer, the longer a wait has lasted. MPI's own wait would keep a core busy."""
    time.sleep(min(1e-4 + (time.monotonic() - since) / 20, 5e-3))


COMPILING = {
    "test_ddp_around_a_gossiped_model_is_told_once",
    "test_loops_with_the_compiler",
    "test_compiled_models_and_steps_train_as_plain_ones",
}
"""The checks that need PyTorch's compiler. All have two ranks, so other launches import less."""


def main(folder: Path) -> None:
    todo = json.loads((folder / "todo.json").read_text())
    adapter = Job(**todo[0]["job"]).adapter
    compiles = not COMPILING.isdisjoint(entry["check"] for entry in todo)
    compiles |= any("sharded" in Path(entry["file"]).name for entry in todo)  # DTensor does too.
    if adapter != "tensorflow" and not compiles:
        importlib.import_module("quick_torch")
        importlib.import_module("torch._prims.rng_prims")  # torch.Generator needs it.
    # TensorFlow is imported before MPI starts: both contain hwloc, and a process can use only one.
    importlib.import_module(ADAPTERS[adapter][0])
    MPI = mpi.start()
    comm = MPI.COMM_WORLD.Dup()
    for entry in todo:
        module(entry["file"])
    gc.freeze()
    with (folder / f"rank{comm.Get_rank()}.jsonl").open("a") as log:
        for entry in todo:
            faulthandler.dump_traceback_later(PATIENCE, exit=True)
            before = time.process_time()
            with limits_of(entry["marks"]):
                failure = run(entry, comm, folder)
            seconds = time.process_time() - before
            verdict = {"id": entry["id"], "failure": failure, "seconds": seconds}
            log.write(json.dumps(verdict) + "\n")
            log.flush()
            failures = count_failures(comm, failure)
            if failures == comm.Get_size():
                session.shutdown()  # All ranks failed, so the next check can run.
            elif failures:
                os._exit(1)
            faulthandler.cancel_dump_traceback_later()


def limits_of(marks: Sequence[str]) -> ExitStack:
    """A check has the settings that users get on a fast link, unless its marks say otherwise.

    The link is not measured, since a busy machine would make it look slow in some runs. For the
    same reason the clock of ``StepWindows`` stands still, unless a check uses ``paced``.
    A check that names no method is about Crossover-SGD, unless it has the mark ``default_method``.
    """

    def batch_bytes(world: Any, cluster: Any, _: Any) -> int:
        is_slow = "slow_link" in marks or world.round_trip >= FAR
        return 0 if is_slow or len(cluster.nodes) == 1 else batching.MAX_BATCH

    patches = ExitStack()
    patches.enter_context(mock.patch.object(context, "measure_batch_bytes", batch_bytes))
    patches.enter_context(mock.patch.object(windows, "time", SimpleNamespace(monotonic=lambda: 0)))
    if "default_method" not in marks:
        patches.enter_context(mock.patch.object(options, "_asks_for_gossip", return_value=True))
    if "large_model" in marks:
        patches.enter_context(mock.patch.object(backward, "MIN_PREDICTED", 0))
    return patches


def run(entry: dict[str, Any], comm: Any, folder: Path) -> str:
    """Run one check; returns its traceback, or "" if it passed."""
    job = Job(**entry["job"])
    test = getattr(module(entry["file"]), entry["check"])
    random.seed(0)
    np.random.seed(0)
    reset_framework(job.adapter)
    try:
        if not test.bare:
            importlib.import_module(ADAPTERS[job.adapter][0]).init(
                horovod_scope=job.scope, node_size=job.node_size, sites=job.sites
            )
        with judging_lines_of_auto():
            test.body(Rank(job, comm, folder, entry["has_twin"]))
            session.shutdown()
    except BaseException:
        return traceback.format_exc()
    finally:
        gc.collect()
        gc.freeze()  # What is left is a framework's million objects; no need to visit them again.
    return ""


def reset_framework(adapter: str) -> None:
    """Reset the adapter's framework to its initial state; no other framework is loaded."""
    if adapter == "torch":
        import torch

        torch.set_num_threads(1)
        torch.manual_seed(0)
        return
    keras = importlib.import_module(KERAS)
    keras.mixed_precision.set_global_policy("float32")
    frees = "free_memory" in inspect.signature(keras.backend.clear_session).parameters
    keras.backend.clear_session(**({"free_memory": False} if frees else {}))
    keras.utils.set_random_seed(0)


def count_failures(comm: Any, failure: str) -> int:
    """The number of ranks on which a check failed, or 1 if a rank does not answer in time."""
    from mpi4py import MPI

    mine, total = np.array([bool(failure)], np.int32), np.empty(1, np.int32)
    request = comm.Iallreduce(mine, total, MPI.SUM)
    since = time.monotonic()
    until = since + (5.0 if failure else 2 * PATIENCE)
    while not request.Test():
        if time.monotonic() > until:
            return 1
        pause(since)
    return int(total[0])


_modules: dict[str, ModuleType] = {}


def module(file: str) -> ModuleType:
    """A test file as a module, imported once."""
    if file not in _modules:
        spec = importlib.util.spec_from_file_location(Path(file).stem, file)
        assert spec is not None
        assert spec.loader is not None
        made = importlib.util.module_from_spec(spec)
        sys.modules[spec.name] = made
        sys.path.insert(0, str(Path(file).parent))
        spec.loader.exec_module(made)
        _modules[file] = made
    return _modules[file]


if __name__ == "__main__":
    main(Path(sys.argv[1]))
