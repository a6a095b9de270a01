"""What is collected, which worker runs it, and fixtures that several test files share."""

from __future__ import annotations

import ctypes
import gc
import os
import re
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from typing import Any

import numpy as np
import pytest
import tiers
import warm
from hypothesis import settings
from launch import environment
from which_keras import KERAS_2

from benchmarks.testbed import refusal
from gossip_hvd import messages

# CUDA builds of PyTorch bring Triton, which crashes if TensorFlow was loaded before it.
with suppress(ImportError):
    import triton  # noqa: F401

gc.set_threshold(50_000, 20, 20)  # Imports and simulators create many objects and few cycles.

# Hypothesis sets no time limit for an example, because the machine may be loaded.
settings.register_profile("default", deadline=None)
settings.load_profile("default")

collect_ignore = [f"adapters/{name}" for name in ("tensorflow", "torch") if not find_spec(name)]
"""Tests of an adapter are collected only if its framework is installed."""

WHOLE = (
    "tests/adapters/shared/test_docstrings",
    "tests/adapters/tensorflow",
    "tests/adapters/torch",
    "tests/project/test_setup_cache",
    "tests/project/test_wheel",
)
"""The tests of such a file run in one worker, because they share results that take long to make."""

OF_LAUNCHERS = ("OMPI_COMM_WORLD_SIZE", "OMPI_UNIVERSE_SIZE", "PMIX_NAMESPACE")
"""Variables that Open MPI sets in its ranks, also in a process that has started it by itself."""

JOB = re.compile(r"(\d+)x\w+-(?:auto|node|world)(-tensorflow|-keras-torch)?(?:-sites-\S+)?\]$")
"""Matches the end of a test's id. Its groups, the ranks and the adapter, identify a launch."""


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fail a test of links on a machine that cannot make hosts; a skip would leave it green."""
    if item.get_closest_marker("links") and (reason := refusal()):
        pytest.fail(reason, pytrace=False)


def pytest_configure(config: pytest.Config) -> None:
    """Run the servers of warm starts as long as pytest runs. All workers use the same ones."""
    if hasattr(config, "workerinput") or os.environ.get("GOSSIP_TESTS_COLD") == "1":
        return
    servers = ExitStack()
    config.add_cleanup(servers.close)
    os.environ[warm.SERVERS] = servers.enter_context(warm.serving(environment(uuid.uuid4().hex)))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Run tests in the same worker if they share a launch or a fixture of their file."""
    from xdist.scheduler import LoadScopeScheduling

    class Scheduling(LoadScopeScheduling):
        def _split_scope(self, nodeid: str) -> str:
            if job := JOB.search(nodeid):
                return " ".join(map(str, job.groups()))
            return nodeid.partition("::")[0] if nodeid.startswith(WHOLE) else nodeid

        def _reschedule(self, node: Any) -> None:
            """Forget what is done, which xdist would count again after every test."""
            work = self.assigned_work[node]
            for scope in [scope for scope, tests in work.items() if all(tests.values())]:
                del work[scope]
            super()._reschedule(node)

    return Scheduling(config, log)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Give each row its tier, and leave out the tests of the other Keras, which would launch."""

    def of_the_other(item: pytest.Item) -> bool:
        job = item.callspec.params.get("job") if hasattr(item, "callspec") else None
        on_torch = getattr(job, "adapter", None) == "keras-torch"
        marked = item.get_closest_marker("keras3" if KERAS_2 else "keras2") is not None
        return marked or (KERAS_2 and on_torch)

    config.stash[tiers.COLLECTED] = tiers.resolve(items)
    config.hook.pytest_deselected(items=[item for item in items if of_the_other(item)])
    items[:] = [item for item in items if not of_the_other(item)]


def pytest_collection_finish() -> None:
    """Exclude all existing objects, tests included, from later garbage collections."""
    gc.freeze()


@pytest.fixture
def random() -> np.random.Generator:
    """A random generator with the same numbers in every run."""
    return np.random.default_rng(20122)


@pytest.fixture(autouse=True)
def _no_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove this library's environment variables, so that they cannot change a result."""
    for name in os.environ:
        if name.startswith("GOSSIP_HVD_"):
            monkeypatch.delenv(name)


@pytest.fixture(autouse=True)
def _nothing_was_said() -> None:
    """A message that is given once in a job is given once in each test."""
    messages.forget()


def _variables_of_launchers() -> set[str]:
    """Return those that a subprocess inherits; ``os.environ`` lacks what C libraries have set."""
    getenv = ctypes.CDLL(None).getenv
    getenv.restype = ctypes.c_char_p
    return {name for name in OF_LAUNCHERS if getenv(name.encode()) is not None}


@pytest.fixture(autouse=True)
def _no_launch_in_this_process() -> Iterator[None]:
    """Fail the test that starts MPI in pytest's own process, or leaves a launcher's variables.

    The subprocesses of all later tests in that worker would take themselves for ranks of a launch.
    """
    before = _variables_of_launchers()
    yield
    assert _variables_of_launchers() <= before, "start MPI only in a subprocess"
