"""Other folders use the engine's public surface, and none of its parts."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

import gossip_hvd
from gossip_hvd.engine.engine import Engine

PACKAGE = Path(gossip_hvd.__file__).parent

SURFACE = {
    # The events of a step.
    *(
        "learn",
        "loss",
        "samples_of",
        "ready",
        "end_of_backward",
        "reduced",
        "before_step",
        "place_arrays",
        "after_step",
    ),
    *("before_reduced", "before_update", "after_update", "step_failed", "replaced"),
    *("count_empty_round", "count_step"),
    # Operations between steps.
    *("poll", "defer", "commit", "run_pending", "drain", "discard", "together", "average"),
    *("before_broadcast", "after_broadcast", "continue_at", "resume", "close", "finish_in_flight"),
    *("keep_replica_state", "merge_replicas", "take_over_tuning"),
    *("lr_correction", "lr_factor"),
    # What it was given.
    *("method", "timing", "backward", "staleness", "membership", "layout", "memory", "record"),
    *("cluster", "rank", "node_ranks", "siblings", "device", "wire_dtype"),
    # How far it is.
    *("state", "plan", "number", "pending", "reductions", "overdue", "in_step", "in_flight"),
    *("alone", "defers", "weights_pending", "edits", "edited", "unsent_bytes"),
    *("tuner", "has_equal_replicas", "needs_merge", "replicas", "finite_vote", "not_finite"),
}

EXCEPTIONS = {"observe/": {"ctx", "scheduler"}}
"""Observers read everything, and change nothing."""

TUNER = (
    *("auto/tuner.py", "auto/ratio_tuner.py", "auto/votes.py", "auto/announcer.py"),
    "auto/step_times/round_timer.py",
)
"""The engine hands its rounds to these, as ``engine/fixed_options.py`` describes."""

PARTS = {
    *(
        "flights.flight",
        "flights.stage",
        "rounds",
        "flights.spec",
        "flights.timing",
        "arithmetic.coders",
        "flights.gather",
        "vote",
    ),
    *("weights.deferred", "weights.weight_changes", "weights.merge"),
}
"""The modules that no other folder imports."""

ENGINE = re.compile(r"(^|\.)_?engine$|(^|\.)engines\[.*\]$")


def trespasses(source: str, allowed: set[str] = SURFACE) -> list[str]:
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and node.attr not in allowed:
            if ENGINE.search(ast.unparse(node.value)):
                found.append(ast.unparse(node))
        elif isinstance(node, ast.ImportFrom):
            names = {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
            found += names & {f"gossip_hvd.engine.{part}" for part in PARTS}
    return found


def test_other_folders_keep_to_the_surface():
    found = {}
    for path in PACKAGE.rglob("*.py"):
        name, source = path.relative_to(PACKAGE).as_posix(), path.read_text()
        more = [names for folder, names in EXCEPTIONS.items() if name.startswith(folder)]
        if not name.startswith(("engine/", *TUNER)) and "engine" in source:
            found[name] = trespasses(source, SURFACE.union(*more))
    assert not {name: uses for name, uses in found.items() if uses}, "give Engine a property"


@pytest.mark.parametrize(
    "source",
    [
        "self._model.engine.ctx.values",
        "self._engine.rounds",
        "engines[0].scheduler",
        "from gossip_hvd.engine.flights.flight import Flight",
        "from gossip_hvd.engine import rounds",
    ],
)
def test_a_use_of_a_part_is_found(source):
    assert len(trespasses(source)) == 1


def test_no_adapter_assigns_the_state_of_the_method():
    for folder in ("adapter", "torch", "tensorflow"):
        for path in (PACKAGE / folder).rglob("*.py"):
            source = path.read_text()
            for node in ast.walk(ast.parse(source if "engine.state" in source else "")):
                if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
                    assert not ast.unparse(node).endswith("engine.state"), path


def test_the_surface_exists():
    assert SURFACE - set(vars(Engine)) == {
        "replicas",
        "finite_vote",
        "loss",
        "lr_correction",
        "samples_of",
        "staleness",
        "membership",
        "tuner",
    }  # of the instance
