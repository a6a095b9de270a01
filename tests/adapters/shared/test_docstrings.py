"""Docstrings of everything that a user calls: no part is missing, and every example runs."""

from __future__ import annotations

import json
import os
from importlib.util import find_spec
from pathlib import Path

import pytest
from documented import documented
from launch import launch, with_packages

pytestmark = pytest.mark.slow

NEEDED = {"torch": "torch", "tensorflow": "tensorflow", "keras": "tensorflow"}
ADAPTERS = [adapter for adapter, package in NEEDED.items() if find_spec(package)]


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.prose
def test_nothing_is_missing(adapter: str) -> None:
    os.environ.setdefault("KERAS_BACKEND", "tensorflow")
    missing = [f"{one.name}: {', '.join(one.missing)}" for one in documented(adapter)]
    missing = [line for line in missing if not line.endswith(": ")]
    assert not missing, f"{len(missing)} docstrings are incomplete:\n" + "\n".join(missing)


@pytest.mark.extended
@pytest.mark.parametrize("adapter", ADAPTERS)
def test_every_example_runs(adapter: str) -> None:
    program = Path(__file__).parents[2] / "helpers" / "documented.py"
    environ = {"KERAS_BACKEND": "tensorflow", **with_packages("matplotlib")}
    how = {"launcher": "python", "environ": environ, "adapter": NEEDED[adapter]}
    outcome = launch(program, 1, adapter, limit=200, **how)
    assert outcome.code == 0, outcome.text
    failed = json.loads(outcome.out.splitlines()[-1])
    assert not failed, "\n".join(failed.values())
