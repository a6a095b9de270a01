"""Starts one run on simulated hosts, as a user would, and returns its times and losses."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from benchmarks.headline.entrants import (
    ALONE,
    ENTRANTS,
    OURS,
    ROUND_TRIP,
    TRANSFER,
    TUNING_SEED,
    UNLIMITED,
    Setting,
)
from benchmarks.headline.tasks import data_file
from benchmarks.race.launch import ContenderError, install
from benchmarks.race.saving import ROOT
from benchmarks.testbed import LINK, Testbed

TIMEOUT = 900.0

QUICK = OURS, ALONE, UNLIMITED
"""The entrants whose steps do not wait for the slow link."""

NAME = os.getenv("HEADLINE_HOSTS", "gh")
"""The prefix of the hosts' names; two commands at a time need two prefixes."""


def whole_run(
    setting: Setting, seed: int, checks: Sequence[int], kilobits: int | None
) -> dict[str, Any]:
    """Train until the first check that reaches the target, and return the result of ``train``.

    Args:
        setting: what to train, and how.
        seed: of the weights and of the order of the data.
        checks: the steps after which the replicas are merged and evaluated.
        kilobits: the rate of the slow link, in a second; None for a link without limit or latency.

    Raises:
        ContenderError: if a host fails, or the run takes longer than ``TIMEOUT``.
    """
    entrant = ENTRANTS[setting.entrant]
    slow = kilobits and entrant.limited
    link: dict[str, Any] = {"rate": f"{kilobits}kbit", "round_trip": ROUND_TRIP} if slow else {}
    script = ["-m", "benchmarks.headline.train", json.dumps(asdict(setting))]
    script += ["--data", f"{data_file(setting.task)}", "--seed", f"{seed}"]
    script += ["--checks", *map(str, checks)]
    env = {**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": LINK}
    if entrant.needs:
        env["PYTHONPATH"] = f"{install(*entrant.needs)}"
    with Testbed(entrant.hosts, name=NAME, **link) as bed, tempfile.TemporaryDirectory() as folder:
        hosts, log = bed.hosts, Path(folder, "log")
        script += ["--folder", folder, "--began", f"{time.monotonic()}"]
        with log.open("w") as file:
            options: dict[str, Any] = {"env": env, "cwd": ROOT, "stdout": file, "stderr": file}
            started = [
                subprocess.Popen(bed.command([*_launcher(hosts, host), *script], host), **options)
                for host in hosts
            ]
        deadline = time.monotonic() + TIMEOUT
        while None in (ends := [one.poll() for one in started]) and time.monotonic() < deadline:
            if any(ends):
                break
            time.sleep(0.1)
        if any(end != 0 for end in ends):
            raise ContenderError(f"{setting}: exit statuses {ends}\n{log.read_text()[-8000:]}")
        return dict(json.loads(Path(folder, "result.json").read_text()))


def step_seconds(setting: Setting, kilobits: int | None) -> float:
    """Return the seconds of a step, from a short run: a whole period, or a few seconds' worth."""
    count = setting.period if setting.period > 1 else 40 if setting.entrant in QUICK else 4
    before, after = whole_run(setting, TUNING_SEED, [4, 4 + count], kilobits)["checks"]
    return float(after["seconds"] - before["seconds"]) / count


def link_kilobits(setting: Setting) -> int:
    """Return the rate that carries the model in ``TRANSFER`` times a step of this batch alone."""
    alone = replace(setting, entrant=ALONE, options={})
    result = whole_run(alone, TUNING_SEED, [4, 64], None)
    before, after = result["checks"]
    compute = (after["seconds"] - before["seconds"]) / 60
    return round(float(32 * result["weights"] / (TRANSFER * compute)) / 1000)


def _launcher(hosts: Sequence[str], host: str) -> list[str]:
    """Give a host a core of its own, and ``torchrun`` unless it is alone."""
    cores = sorted(os.sched_getaffinity(0))
    python = ["taskset", "--cpu-list", f"{cores[hosts.index(host) % len(cores)]}", sys.executable]
    if len(hosts) == 1:
        return python
    where = ["--nnodes", f"{len(hosts)}", "--node-rank", f"{hosts.index(host)}"]
    return [*python, "-m", "torch.distributed.run", *where, "--master-addr", hosts[0]]
