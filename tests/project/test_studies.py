"""The studies: tuned learning rates, verdicts from paired seeds, and the page of the results."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from benchmarks.studies import lr_correction, page, tables
from benchmarks.studies.__main__ import STUDIES
from benchmarks.studies.claims import Interval, student
from benchmarks.studies.contraction import GRAPHS, Contraction
from benchmarks.studies.grid import Claim, Grid, next_power
from benchmarks.studies.results import FOLDER, Results, repeat_one
from benchmarks.studies.sparse import SPARSE_IMAGES
from benchmarks.studies.sparse_rivals import PowerSGD, SparseLoCo
from benchmarks.studies.sparse_scaling import SCALING_TEXT
from gossip_hvd.cli import main
from gossip_hvd.tools.simulation.optimizers import SGD
from tools.tables import outdated


@pytest.mark.parametrize("best", [-3, 0, 5])
def test_the_search_finds_the_best_learning_rate(best: int) -> None:
    scores: dict[int, float] = {}
    while (power := next_power(scores)) is not None:
        scores[power] = -abs(power - best)
    assert max(scores, key=lambda p: scores[p]) == best
    assert {best - 1, best + 1} <= set(scores)


@pytest.mark.parametrize(
    ("values", "limit", "verdict"),
    [
        ((0.4, 0.5, 0.6), 0.0, "held"),
        ((-0.4, -0.5, -0.6), 0.0, "refuted"),
        ((-0.4, 0.5, 0.6), 0.0, "not resolved"),
        ((-0.1, -0.1, -0.12), -0.3, "held"),
        ((0.5,), 0.0, "not resolved"),
    ],
)
def test_a_claim_is_decided_only_if_the_whole_interval_is_on_one_side(
    values: tuple[float, ...], limit: float, verdict: str
) -> None:
    assert Interval.of(values).verdict(limit) == verdict


def test_the_interval_uses_students_t_distribution() -> None:
    # Computed by scipy.stats.t.interval(0.95, 4, 3, scipy.stats.sem([1, 2, 3, 4, 5]))
    assert Interval.of([1, 2, 3, 4, 5]).half == pytest.approx(1.9632, abs=1e-4)
    assert [student(n) for n in (10, 11, 41)] == pytest.approx([2.2622, 2.2281, 2.0211], abs=1e-4)


def test_a_study_tunes_rates_before_its_seeds_and_can_be_continued(tmp_path: Path) -> None:
    """The invented method b has its best rate at 0.4, where it is one point better than a."""
    grid = Grid(
        title="",
        about="",
        common="",
        conditions={"here": "here"},
        methods={"a": "a", "b": "b"},
        claims=(Claim("b is better.", ("b", "here"), ("a", "here")),),
        seeds=5,
        tuning=(100,),
    )

    def curves(key: str) -> dict[str, Any]:
        _, method, _, rate, _, seed = key.split()
        distance = abs(float(rate) - (0.1 if method == "a" else 0.4))
        accuracy = 0.8 + 0.01 * (method == "b") + 0.001 * int(seed) - distance / 10
        return {"loss": [1.0], "merged_accuracy": [accuracy]}

    path = tmp_path / "results.json"
    while keys := grid.wanted(Results(path)):
        results = Results(path)
        results.add(keys[0], curves(keys[0]))
    results = Results(path)
    assert grid.rate_of(("b", "here"), results) == (pytest.approx(0.4), True)
    (finding,) = grid.findings(results)
    assert (finding.verdict, finding.reason) == (
        "held",
        "b − a, here: +1.00 ±0.00 points; 5 seeds.",
    )
    assert {key.split()[-1] for key in results} == {*"01234", "100"}


@pytest.mark.extended
@pytest.mark.parametrize("study", [s for s in STUDIES.values() if isinstance(s, Grid)])
def test_the_command_simulate_accepts_the_methods_of_a_study(study: Grid) -> None:
    for options in study.methods.values():
        asked = f"simulate --problem consensus --nodes 8 --steps 1 {options}"
        optimizer = " --optimizer adamw" if "adamw" in study.common else ""
        assert main((asked + optimizer).split()) == 0


def test_runs_on_the_texts_of_two_pythons_are_not_compared() -> None:
    study, run = STUDIES["pretrained"], {"loss": [1.0], "merged_loss": [1.0], "python": ["3.11.2"]}
    found = dict.fromkeys(study.wanted({}), run)
    assert {finding.verdict for finding in study.findings(found)} == {"held"}
    found[next(iter(found))] = {**run, "python": ["3.12.1"]}
    with pytest.raises(ValueError, match="two versions of Python"):
        study.findings(found)


def test_the_sparse_study_tunes_the_rivals() -> None:
    found: dict[str, Any] = {}
    while keys := SPARSE_IMAGES.wanted(found):
        run = json.loads(keys[0])
        loss = abs(np.log2(run["rate"] / 0.025)) + run["seed"]
        loss += {"all-reduce": 0, "sparse": 0.1 * run["nodes"], "SparseLoCo": 0.3}.get(
            run["rule"], 9
        )
        loss += run["rule"] == "SparseLoCo" and run["period"] != 20
        found[keys[0]] = {"loss": loss, "ratio": run.get("ratio")}
    findings = SPARSE_IMAGES.findings(found)
    assert [one.verdict for one in findings] == ["held", "refuted", "refuted"]
    assert "SparseLoCo: -0.100" in findings[0].reason


def test_the_study_of_machines_interpolates_the_steps() -> None:
    """The loss is −log of the samples, of which the recipe uses only a part."""
    study, found, wasted = SCALING_TEXT, {}, {1: 1, 2: 0.9, 4: 1.1, 8: 1.6, 16: 3}
    while keys := study.wanted(found):
        run = json.loads(keys[0])
        found[keys[0]] = {"loss": 20 - np.log(run["steps"] * run["batch"] / wasted[run["nodes"]])}
    needed = [study.steps_needed(found, nodes) for nodes in (2, 4, 8, 16)]
    assert needed == ["at most 1", "1.10", "1.60", "more than 2.55"]
    assert [row[-1] for row in study.table(found)[1:] if row[-1]] == needed
    assert study.speed_up(found, "sparse", 8) == "5.00"
    verdicts = [one.verdict for one in study.findings(found)]
    assert verdicts == ["held"] * 2 + ["refuted"] * 2 + ["held"] * 4


@pytest.mark.parametrize("rival", ["PowerSGD", "SparseLoCo"])
def test_a_rival_keeps_to_its_bits_and_is_allreduce_with_enough(rival: str) -> None:
    def trained(bits: float, steps: int) -> tuple[Any, float]:
        """Two nodes have gradients of rank 1, whose entries have one magnitude."""
        signs = np.outer(*np.random.default_rng(0).choice([-1, 1], (2, 64))).ravel()
        x, inner = np.zeros((2, 4096), np.float32), SGD(0)
        rule: Any = SparseLoCo(inner, x, bits, 1, 1.0, False)
        if rival == "PowerSGD":
            rule = PowerSGD(inner, lambda rows: {"w": rows.reshape(1, 64, 64)}, x, bits, 1)
        for _ in range(steps):
            gradients = np.outer([1, 3], signs).astype(np.float32)
            rule.step({"weights": x, "gradients": gradients, "momentum": 0 * x}, 0.5)
        return x * signs, 8 * rule.sent / 4096 / steps

    np.testing.assert_allclose(trained(32, 3)[0], -3, rtol=1e-5)
    assert trained(0.125, 40)[1] == pytest.approx(0.125, rel=0.03)


def test_graphs_need_as_many_rounds_as_theory_predicts() -> None:
    for name, graph in GRAPHS.items():
        rounds = Contraction().run(f"{name}; 16 nodes; seed 0")
        assert rounds <= graph.rounds(16) + 1, name
        # For random peers theory gives a mean, and a few bad draws increase it. Most runs need
        # fewer rounds.
        assert graph.seeds > 1 or rounds >= graph.rounds(16) - 1, name


def test_the_page_shows_the_current_results() -> None:
    """If this fails, run ``python -m benchmarks.studies page``."""
    results = {name: Results(FOLDER / f"{name}.json") for name in STUDIES}
    assert page.PAGE.read_text() == page.text(STUDIES, results)


def test_results_shows_the_stored_runs_of_the_studies() -> None:
    """If this fails, run ``python -m benchmarks.studies page``."""
    assert not outdated(tables.TABLES)


def test_the_study_of_lr_correction_tunes_the_rate_and_interpolates_the_steps() -> None:
    study, found = lr_correction.CORRECTION_TEXT, {}
    while keys := study.wanted(found):
        run = json.loads(keys[0])
        wasted = 1.0 if run["nodes"] == 1 else 1.1 if run["lr_correction"] else 2.0
        mistuned = abs(math.log(run["rate"] / 8e-3))
        found[keys[0]] = {"loss": 9 + mistuned - math.log(run["steps"] / wasted)}
    assert study.best_rate(found) == 8e-3
    for cell in study.cells:
        expected = 1.1 if cell.corrected else 2.0
        assert study.steps_needed(found, cell) == pytest.approx(expected, rel=0.01)


def test_every_study_answers_one_question_and_says_if_seeds_were_added() -> None:
    assert sorted(" ".join(page.QUESTIONS.values()).split()) == sorted(STUDIES)
    marked = {name for name, study in STUDIES.items() if "results of the first" in study.about}
    assert marked == set(page.SEEDS_ADDED)


def test_a_repeated_run_is_compared_with_the_stored_one(tmp_path: Path) -> None:
    results = Results(tmp_path / "study.json")
    results.add("seed 1", {"loss": [2.0, 1.0]})
    assert repeat_one(results, lambda key: {"loss": (2.0, 1.0)}) == "equal"
    other = repeat_one(results, lambda key: {"loss": [2.0, 1.5]})
    assert other == "differs in seed 1\n  stored: loss 1.0\n  now:    loss 1.5"
