"""Starts the jobs that make runs, under ``horovodrun``."""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from benchmarks.papers.cases import Case, read_runs
from benchmarks.papers.entrants import (
    ARRAYS,
    BERT_VOCABULARY,
    BERT_WEIGHTS,
    DATA,
    ENTRANTS,
    HOROVOD_KERAS,
    OURS_KERAS,
    OURS_LIGHTNING,
)
from benchmarks.papers.links import HOSTS, frames_of, rate_of
from benchmarks.race.contenders import TUNED, Contender
from benchmarks.race.launch import environment_of, horovodrun
from benchmarks.race.saving import ROOT, about
from benchmarks.testbed import Testbed, refusal
from gossip_hvd.tools.simulation.problems.fashion import fashion_samples
from gossip_hvd.tools.simulation.problems.samples import Samples

CYCLE = {"HOROVOD_CYCLE_TIME": "5"}
"""Milliseconds between two negotiations of Horovod, in runs that sleep. With the default of 1 they
keep both cores busy, and take a part of a slow link."""

RING = {
    "OMPI_MCA_coll_tuned_use_dynamic_rules": "1",
    "OMPI_MCA_coll_tuned_allreduce_algorithm": "4",
}
"""Makes Open MPI's all-reduce a ring, as NCCL's is. With its own choice for so small a model,
Horovod's step on the slow link takes a third longer."""

PROGRAMS = {
    HOROVOD_KERAS: "keras_program",
    OURS_KERAS: "keras_program",
    OURS_LIGHTNING: "lightning_program",
}
"""The ranks' modules, for the libraries that a loop of PyTorch does not use."""

OFFLINE = {
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
    "TRANSFORMERS_VERBOSITY": "error",
}
"""The hosts reach no model hub, so they read BERT from the cache, and without a report each."""


def prepare_bert() -> Samples:
    """Download the pretrained model, save what the ranks need of it, and return its samples."""
    from benchmarks.studies.bert import Guesser, docstrings

    samples, vocabulary = docstrings()
    np.save(BERT_VOCABULARY, vocabulary)
    weights = Guesser(vocabulary).state_dict()
    np.savez(BERT_WEIGHTS, **{name: values.numpy() for name, values in weights.items()})
    return samples


SAMPLES = {"images": fashion_samples, "docstrings": prepare_bert}


def save_samples(data: str) -> None:
    """Write the data to files that all ranks map, so that they share one copy in memory."""
    folder = DATA / data
    if not (folder / f"{ARRAYS[-1]}.npy").exists():
        folder.mkdir(parents=True, exist_ok=True)
        samples = SAMPLES[data]()
        for name in ARRAYS:
            np.save(folder / name, getattr(samples, name))


def prepare_runs(benchmark: str, own: Path, saved: Path | None) -> Path:
    """Return the file for the runs: ``saved`` if they are to be committed, otherwise ``own``.

    Raises:
        SystemExit: if hosts cannot be simulated, or saved runs could not name their commit.
    """
    if reason := refusal():
        sys.exit(f"{benchmark}: {reason}")
    if saved and about(benchmark)["commit"].endswith("-dirty"):
        sys.exit(f"{benchmark}: commit your changes first, since every run names its commit.")
    file = saved or own.resolve()
    file.parent.mkdir(parents=True, exist_ok=True)
    return file


def launch(
    cases: Sequence[Case], file: Path, benchmark: str = "papers", package: str = "papers"
) -> None:
    """Train cases that share a library and a testbed, one after the other in one job.

    Under PyTorch they may differ in the rate of the links, which the program sets.

    Args:
        cases: the runs to make.
        file: in which they are stored.
        benchmark: whose command the runs name.
        package: whose program the ranks run.
    """
    for data in {case.data for case in cases}:
        save_samples(data)
    case = cases[0]
    entrant = ENTRANTS[case.entrant]
    variables = {} if entrant.gossips else dict(TUNED)
    if case.sleep or not case.megabits:
        variables |= CYCLE
    if not entrant.gossips and case.megabits:
        variables |= RING
    variables |= OFFLINE
    hosts = case.ranks // entrant.node_size if case.megabits else 1
    if not case.megabits:
        variables["GOSSIP_HVD_NODE_SIZE"] = f"{entrant.node_size}"
    module = PROGRAMS.get(entrant.library, "program")
    job = {"cases": cases, "file": f"{file}", "about": about(benchmark)}
    program = [sys.executable, "-m", f"benchmarks.{package}.{module}", json.dumps(job)]
    rate, frames = rate_of(case.megabits), frames_of(case)
    with Testbed(hosts, rate, name=HOSTS, network=62, congestion="cubic", **frames) as bed:
        environment = environment_of(Contender(case.entrant, module, env=variables), bed)
        if not case.megabits:
            environment["GLOO_SOCKET_IFNAME"] = "lo"
        command = [*horovodrun(bed, case.ranks // hosts), *program]
        bed.run(command, env=environment, cwd=ROOT, check=True)


def measure(cases: Sequence[Case], file: Path) -> None:
    """Make the runs that the file lacks."""
    stored, jobs = read_runs(file), defaultdict(list)
    for case in dict.fromkeys(cases):
        if case not in stored:
            entrant = ENTRANTS[case.entrant]
            # Only the plain loop of PyTorch sets the links' rate anew for each case.
            link = case.megabits if entrant.library in PROGRAMS else bool(case.megabits)
            testbed = entrant.node_size, case.ranks, link, bool(case.sleep)
            jobs[entrant.library, testbed].append(case)
    for job in jobs.values():
        launch(job, file)
