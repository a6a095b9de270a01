"""Tests whose body runs on every rank of a real job: ``@on_ranks(...)``.

A test file that uses this decorator is imported twice: pytest imports it to list the tests, one
for each check and each ``Job``, and the ranks import it to find the bodies. All checks that need
the same number of ranks share one launch, because starting Python, PyTorch and MPI takes far longer
than a check. Each check has its own ``init`` and ``shutdown``. If a check fails on only some
ranks, its launch ends, and the checks after it run in a new launch.
"""

from __future__ import annotations

import functools
import json
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from launch import SLOWER, Outcome, launch

ONE_CHECK = 150.0
"""Seconds that one check may take on all ranks together, on a machine without other load."""

PATIENCE = ONE_CHECK * SLOWER
"""The same limit on this machine, which may be loaded."""


ADAPTERS = {
    "torch": ("gossip_hvd.torch", {}),
    "tensorflow": ("gossip_hvd.keras", {"KERAS_BACKEND": "tensorflow"}),
    "keras-torch": ("gossip_hvd.keras", {"KERAS_BACKEND": "torch"}),
}
"""The module of each adapter, and the environment variables that it needs."""


@dataclass(frozen=True)
class Job:
    """How one check is started.

    Attributes:
        ranks: number of processes.
        scope: the argument ``horovod_scope`` of ``init``.
        node_size: the argument ``node_size`` of ``init``.
        adapter: a key of ``ADAPTERS``.
        sites: the argument ``sites`` of ``init``, by single ranks, such as ``"0,2;1"``.
    """

    ranks: int
    scope: str = "auto"
    node_size: int | None = 1
    adapter: str = "torch"
    sites: str | None = None

    def __str__(self) -> str:
        suffix = "" if self.adapter == "torch" else f"-{self.adapter}"
        suffix += f"-sites-{self.sites}" if self.sites else ""
        return f"{self.ranks}x{self.node_size or 'host'}-{self.scope}{suffix}"

    @property
    def nodes(self) -> list[list[int]]:
        """World ranks of every node."""
        if self.sites:
            return sorted(sorted(map(int, site.split(","))) for site in self.sites.split(";"))
        size = self.node_size or self.ranks
        return [list(range(a, min(a + size, self.ranks))) for a in range(0, self.ranks, size)]


ALONE = [Job(1, "node"), Job(1, "world")]
PAIRS = [Job(2, "node"), Job(2, "world"), Job(4, "node", 2), Job(4, "world", 2)]
"""Two nodes of equal size."""
UNEVEN = [Job(3, "node", 2), Job(3, "world", 2), Job(5, "node", 3)]
ODD = [Job(3, "node"), Job(4, "node"), Job(4, "world")]
ONE_NODE = [Job(2, "node", 2), Job(4, "world", None)]
ALL = [*ALONE, *ONE_NODE, *PAIRS, *ODD, *UNEVEN]
BOTH_SCOPES = [Job(4, "node", 2), Job(4, "world", 2)]

THREE_NODES = [Job(3, "node"), Job(5, "node", 2), Job(5, "world", 2)]
"""The fewest nodes on which gossip differs from the exact mean, also with several ranks a node."""

FEW_RANKS = [Job(3, "auto", 2), Job(2, "world")]
"""A node of two ranks and one of one, for TensorFlow, where each rank traces for seconds."""
EQUAL_NODES = [Job(4, "auto", 2), Job(2, "world")]
"""The same for tests whose expected values are those of two equal nodes."""

QUICK = [Job(2, scope, adapter=adapter) for adapter in ADAPTERS for scope in ("auto", "node")]
"""The jobs that ``make test-quick`` launches: two ranks of each adapter."""


def on_ranks(jobs: Sequence[Job], *, bare: bool = False) -> Callable[[Callable[..., None]], Any]:
    """Run a test's body on every rank of a job.

    Args:
        jobs: the test is repeated for each of them.
        bare: True if the body calls ``init`` itself.
    """

    def decorate(body: Callable[..., None]) -> Any:
        @pytest.mark.parametrize("job", [_marked(job) for job in jobs], ids=str)
        def test(job: Job, request: pytest.FixtureRequest) -> None:
            failures = _verdicts(request, job.ranks, job.adapter)[request.node.nodeid]
            # For `--junitxml`: pytest adds the time of the whole launch to its first check.
            seconds = ("processor seconds", _seconds[request.node.nodeid])
            request.node.user_properties.append(seconds)
            if failures:
                pytest.fail(failures, pytrace=False)

        functools.update_wrapper(test, body, assigned=("__name__", "__module__", "__doc__"))
        del test.__wrapped__
        test.body, test.bare = body, bare  # type: ignore[attr-defined]
        return test

    return decorate


def _marked(job: Job) -> Any:
    needed = ("torch", "keras") if job.adapter == "keras-torch" else (job.adapter,)
    marks = [pytest.mark.skipif(True, reason=f"no {n}") for n in needed if not _installed(n)]
    return pytest.param(job, marks=marks + [pytest.mark.slow] * (job not in QUICK))


@functools.cache
def _installed(package: str) -> bool:
    return package in sys.modules or find_spec(package) is not None


_known: dict[tuple[int, str], dict[str, str]] = {}

_seconds: Counter[str] = Counter()
"""For each test, the processor time of all ranks."""


def _verdicts(request: pytest.FixtureRequest, ranks: int, adapter: str) -> dict[str, str]:
    """For each test, the errors with their ranks, or an empty text if it passed on all ranks."""
    if (ranks, adapter) not in _known:
        selected = {item.nodeid for item in request.session.items}
        todo = [
            {
                "id": item.nodeid,
                "file": str(item.path),
                "check": item.originalname,
                "job": asdict(item.callspec.params["job"]),
                "has_twin": _twin_of(item) in selected,
                "marks": [mark.name for mark in item.iter_markers()],
            }
            for item in request.session.items
            if isinstance(item, pytest.Function)
            and hasattr(item.function, "body")
            and not any(mark.args[0] for mark in item.iter_markers("skipif"))
            and item.callspec.params["job"].ranks == ranks
            and item.callspec.params["job"].adapter == adapter
        ]
        _known[ranks, adapter] = _run(ranks, adapter, todo)
    return _known[ranks, adapter]


def _twin_of(item: pytest.Function) -> str:
    """The id of the same check in a job that differs only in its scope."""
    job = item.callspec.params["job"]
    twin = replace(job, scope="node" if job.scope == "world" else "world")
    return item.nodeid.replace(f"[{job}]", f"[{twin}]")


def _run(ranks: int, adapter: str, todo: list[dict[str, Any]]) -> dict[str, str]:
    verdicts: dict[str, str] = {}
    _, environ = ADAPTERS[adapter]
    while rest := [entry for entry in todo if entry["id"] not in verdicts]:
        with tempfile.TemporaryDirectory() as folder:
            (Path(folder) / "todo.json").write_text(json.dumps(rest))
            program = Path(__file__).with_name("rank.py")
            limit = 60 + ONE_CHECK * len(rest)
            outcome = launch(program, ranks, folder, limit=limit, environ=environ, adapter=adapter)
            new = _read(folder, ranks, rest, outcome)
        assert new, f"no check was started:\n{outcome.text}"
        verdicts.update(new)
    return verdicts


def _read(folder: str, ranks: int, todo: list[dict[str, Any]], outcome: Outcome) -> dict[str, str]:
    """The verdicts of all checks that were run. Those after the end of a launch have none."""
    reports: list[dict[str, str]] = []
    for rank in range(ranks):
        file = Path(folder) / f"rank{rank}.jsonl"
        lines = file.read_text().splitlines() if file.exists() else []
        found = [json.loads(line) for line in lines]
        reports.append({entry["id"]: entry["failure"] for entry in found})
        _seconds.update({entry["id"]: entry["seconds"] for entry in found})
    verdicts: dict[str, str] = {}
    for entry in todo:
        mine = [one.get(entry["id"]) for one in reports]
        if all(failure == "" for failure in mine):
            verdicts[entry["id"]] = ""
            continue
        wrong = [(rank, failure) for rank, failure in enumerate(mine) if failure != ""]
        wrong.sort(key=lambda one: one[1] is None)  # tracebacks first
        lines = [f"rank {rank}: {failure or 'did not finish'}" for rank, failure in wrong]
        verdicts[entry["id"]] = "\n".join([*lines, f"exit code {outcome.code}", outcome.text])
        if not all(mine):  # If all ranks have failed, they have gone on with the next check.
            return verdicts
    if outcome.code != 0 or outcome.left:
        last = todo[-1]["id"]
        verdicts[last] = f"exit code {outcome.code}, left {outcome.left}\n{outcome.text}"
    return verdicts
