"""The study of kinds of job: its jobs, its arithmetic, the order of its runs, and its pages."""

import math

import pytest

from benchmarks.kinds import __main__ as command
from benchmarks.kinds import report
from benchmarks.kinds.cases import (
    FIRST_STEPS,
    GOSSIP,
    HOROVOD,
    HOROVOD_FP16,
    KINDS,
    LIMITS,
    LONG,
    NODES,
    SAVED,
    SHORT,
    SHORTER,
    SLEEP,
    by_seed,
    on_link,
    simulated_cases,
)
from benchmarks.kinds.seconds import LAG, speed_up, timed_cases
from benchmarks.papers.cases import Case, read_runs, store_run
from benchmarks.papers.entrants import DEFAULT
from gossip_hvd.auto.steps_needed import LONG_RUN_STEPS

CHOICES = [["allreduce", 4], ["accurate", 100], ["five-levels", LONG - 104]]


def made_up_runs(kind, losses):
    """Return simulated runs with these losses, by entrant and steps; other runs end at 1."""
    return {
        case: {
            "loss": losses.get((case.entrant, case.steps), 1.0),
            "choices": CHOICES,
            "further_bits": 64,
        }
        for case in simulated_cases(kind)
    }


@pytest.mark.parametrize("kind", KINDS)
def test_a_job_learns_and_its_copy_takes_five_steps_on_the_link(kind, monkeypatch):
    torch = pytest.importorskip("torch")
    from benchmarks.kinds import jobs

    if kind == "muon" and not hasattr(torch.optim, "Muon"):
        pytest.skip("this PyTorch has no Muon")
    generator = torch.Generator().manual_seed(0)
    images = {
        "inputs": torch.randn(80, 28, 28, generator=generator),
        "labels": torch.arange(80) % 10,
    }
    monkeypatch.setattr(jobs, "fashion", images.get)
    torch.manual_seed(0)
    job = jobs.JOBS[kind](node=7, nodes=8)
    megabits = 32e-6 * sum(weights.numel() for weights in job.parameters())
    assert megabits / on_link(DEFAULT, kind).megabits == pytest.approx(5 * SLEEP, rel=0.001)

    batch, optimizer = job.batch(job.rows, generator), job.optimizer()
    optimizer.param_groups[0]["lr"] *= job.rate_factor(0.001)
    before = job(*batch)
    before.backward()
    optimizer.step()
    assert job(*batch) < before
    if kind == "sorted_files":
        assert {*batch[1].tolist()} <= {8, 9}


@pytest.mark.extended
def test_the_simulated_entrants_train_the_same_job():
    pytest.importorskip("torch")
    from benchmarks.kinds.simulated import simulate

    untrained, *trained = (
        simulate(Case(entrant, 1, steps, ranks=4, task="raw_features"))["loss"]
        for entrant, steps in ((HOROVOD, 0), (HOROVOD, 40), (DEFAULT, 40), (GOSSIP, 40))
    )
    assert len({*trained}) == 3
    assert max(trained) - min(trained) < 0.2 * (untrained - max(trained))


def test_a_long_run_has_the_measured_first_steps_and_then_those_of_its_choices():
    runs = made_up_runs("clicks", {})
    seconds = {HOROVOD_FP16: [9, 9, 4, 4], DEFAULT: [3] * 20, "accurate": [9, 2]}
    for case in timed_cases(runs, "clicks"):
        runs[case] = {"step_seconds": seconds.get(case.entrant, [9, 1])}
    in_7_bits = 104 + LAG - FIRST_STEPS
    ours = 3 * FIRST_STEPS + 2 * in_7_bits + (LONG - FIRST_STEPS - in_7_bits) + 2 * 1.75
    assert speed_up(runs, "clicks") == pytest.approx(4 * LONG / ours)


def test_a_loss_above_its_limit_is_bold():
    losses = {(DEFAULT, SHORT): 1.04, (DEFAULT, LONG): 1.04, (GOSSIP, LONG): math.nan}
    cells = report.loss_cells(made_up_runs("lstm", losses), "lstm")
    assert cells == ["+4.0 ±0.0", "**+4.0 ±0.0**", "+0.0 ±0.0", "**diverges**"]


def test_gossip_with_the_loss_of_a_shorter_run_needs_that_many_more_steps():
    runs = made_up_runs("lstm", {(HOROVOD, SHORTER): 1.1, (GOSSIP, LONG): 1.1})
    assert report.gossip_steps(runs, "lstm", NODES) == pytest.approx(LONG / SHORTER)


def test_two_launches_make_the_timed_runs_and_none_is_repeated(monkeypatch, tmp_path):
    def store(cases, file, **_):
        launches.append({case.entrant for case in cases})
        for case in cases:
            store_run(file, case, {}, {})

    launches, file = [], tmp_path / "runs.jsonl"
    for case, run in made_up_runs("clicks", {}).items():
        store_run(file, case, {}, run)
    monkeypatch.setattr(command, "launch", store)
    for _ in range(2):
        command.time_kinds(["clicks"], file)
    assert launches == [{HOROVOD_FP16}, {DEFAULT, "accurate", "five-levels"}]


@pytest.mark.parametrize("steps", LIMITS)
@pytest.mark.parametrize("kind", KINDS)
def test_no_stored_run_of_the_default_is_evidently_above_its_limit(kind, steps):
    runs = read_runs(SAVED)
    assert by_seed(DEFAULT, kind, steps)[0] in runs
    gap = report.loss_gap(runs, DEFAULT, kind, steps)
    assert gap.mean - gap.half <= LIMITS[steps]


@pytest.mark.parametrize("nodes", LONG_RUN_STEPS)
def test_the_policy_counts_gossips_steps_as_the_long_runs_have_them(nodes):
    runs = read_runs(SAVED)
    kinds = (k for k in KINDS if k != "fit" and by_seed(GOSSIP, k, LONG, nodes)[0] in runs)
    worst = max(report.gossip_steps(runs, kind, nodes) for kind in kinds)
    assert LONG_RUN_STEPS[nodes] == pytest.approx(worst, abs=0.01)
