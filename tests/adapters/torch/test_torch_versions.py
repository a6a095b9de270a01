"""``init`` names a framework whose release differs between ranks, and accepts other differences."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec

import pytest
from launch import Outcome, launch, run_cases

pytestmark = pytest.mark.slow

PROGRAM = """
import os, quick_torch
import {adapter} as hvd
import {package}
if os.getenv("PMIX_RANK", os.getenv("PMI_RANK")) == "1":
    {package}.__version__ = "99.1"
else:
    print("mine is", ".".join({package}.__version__.split(".")[:2]))
{start}
print("started")
"""

PACKAGES = ("horovod", "torch", *(["keras"] if find_spec("keras") else []))


@pytest.fixture(scope="module")
def seen() -> dict[str, Outcome]:
    """The results of all launches. Three run at the same time."""

    def run(package: str) -> Outcome:
        adapter = "gossip_hvd.keras" if package == "keras" else "gossip_hvd.torch"
        start = "hvd.init(node_size=1)"
        if package == "keras":  # PyTorch's adapter starts the job first.
            start = f"import gossip_hvd.torch as below\nbelow.init(node_size=1)\n{start}"
        program = PROGRAM.format(adapter=adapter, package=package, start=start)
        return launch(program, 2, limit=100, environ={"KERAS_BACKEND": "torch"})

    with ThreadPoolExecutor(3) as pool:
        return dict(zip(PACKAGES, pool.map(run, PACKAGES), strict=True))


@pytest.mark.extended
@pytest.mark.parametrize("package", PACKAGES)
def test_another_version_is_named(package: str, seen: dict[str, Outcome]) -> None:
    outcome = seen[package]
    assert outcome.code == 1, outcome.text
    (mine,) = (line.split()[-1] for line in outcome.out.splitlines() if "mine is" in line)
    assert (
        f"ConfigError: init: rank 1 and rank 0 differ in the version of {package}: rank 1 has "
        f"99.1, rank 0 has {mine}. Give every rank the same settings and packages. To start "
        f"anyway, set GOSSIP_HVD_IGNORE_VERSIONS={package}."
    ) in outcome.err
    assert "started" not in outcome.out
    assert outcome.left == ()


@pytest.mark.release
def test_machines_that_meet_or_return_with_other_versions() -> None:
    run_cases("unlike_versions.py")
