"""The table of choices, which the manual prints and ``plan`` follows; the feature matrix."""

from __future__ import annotations

import json
import math
from statistics import fmean
from typing import Any, get_args

import pytest
import tables
from policy_run import Run, link

from benchmarks.race.saving import load
from benchmarks.studies import drift_correction, lr_correction, sparse_scaling, stragglers
from gossip_hvd.adapter import options
from gossip_hvd.adapter.effects import of_rounds
from gossip_hvd.auto.candidates import ExchangeConfig, candidates
from gossip_hvd.auto.choices import CHOICES, NODE_LOSS, Choice, suitable
from gossip_hvd.auto.forecast import forecast
from gossip_hvd.auto.messages import describe
from gossip_hvd.auto.step_times.step_time import StepModel, after_first_gradient
from gossip_hvd.auto.steps_needed import (
    DRIFT_CORRECTION_PAYS,
    GOSSIP_STEPS,
    LEFT_BY_DRIFT_CORRECTION,
    ONE_PEER_STEPS,
    SPARSE_STEPS,
    GossipSteps,
    OptimizerKind,
    gossip_steps,
)
from gossip_hvd.cli import main
from gossip_hvd.costs import Job, Speeds, Study, in_sites, predict, recommend
from gossip_hvd.engine.arithmetic.applying import NAN_POLICIES
from gossip_hvd.engine.arithmetic.chunks import NARROW
from gossip_hvd.engine.saving.state import checked, plain_state
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import (
    METHODS,
    Crossover,
    GossipPGA,
    RoundedAllReduce,
    Schedule,
    method_of,
)
from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.methods.plan import TIMINGS, of_method
from gossip_hvd.methods.recipes import RECIPE_NAMES
from gossip_hvd.settings import setting
from gossip_hvd.simulate import Simulation
from gossip_hvd.tools.costs.advice import among
from gossip_hvd.tools.costs.one_machine import STEP_OVERHEAD, STEPS_ALONE
from gossip_hvd.tools.costs.speeds import lead_seconds
from gossip_hvd.topology.nodes import Cluster

DELAYED_STEPS = GOSSIP_STEPS[OptimizerKind.SGD].delayed
LAYOUT = Job.of(2, 1, 1 << 12, 0.1, segments=2).layout


def in_pytorch(**arguments: Any) -> tuple[Any, options.EngineOptions]:
    """What ``DistributedOptimizer`` makes of its arguments, with an optimizer that it predicts."""
    return options.choose(arguments.pop("method", None), arguments, lambda _: "")[:2]


def engine_of(method: Any, timing: str = "atc", nodes: int = 2) -> Any:
    return Simulation(Cluster.grouped(nodes, 1), method, LAYOUT, timing=timing).engines[0]


@pytest.mark.prose
def test_the_manual_has_todays_tables() -> None:
    assert not list(tables.outdated()), "run: python tools/tables.py"
    assert tables.choices() in (tables.ROOT / "docs/reference/choosing.md").read_text(
        encoding="utf-8"
    )
    assert tables.features() in (tables.ROOT / "docs/reference/choosing.md").read_text(
        encoding="utf-8"
    )


def test_a_table_is_written_between_its_markers_only() -> None:
    page = "a\n<!-- table: choices -->\nold\n<!-- end of table -->\nb\n"
    new = tables.filled(page)
    assert new == page.replace("old\n", f"\n{tables.choices()}\n") == tables.filled(new)


@pytest.mark.parametrize("row", CHOICES, ids=lambda row: row.name)
def test_what_a_row_says_to_type_is_what_is_predicted(row: Choice) -> None:
    options = {k: v for k, v in row.arguments.items() if k != "segments"}
    method, chosen = in_pytorch(**options, **({"method": "crossover"} if row.segments else {}))
    assert (method, chosen.wire_dtype) == (row.method, row.wire_dtype)
    assert not list(of_rounds(method, chosen, row.segments or "blocks", ["float32"]))


@pytest.mark.parametrize("transfer", [0.3, 2.0, 3.5, 7.0, 11.0])
@pytest.mark.parametrize("backward", [True, False])
def test_auto_and_plan_choose_the_same_row_of_gossip(transfer: float, backward: bool) -> None:
    job, speeds = Job.of(2, 4, 100_000_000, 1.0, 1), Speeds(1e8 / transfer, 0.0, 1e12, 0.0)
    rows = recommend(job, speeds, backward=backward).rows
    planned = among([one for one in rows if one[0].method.name == "crossover"], 2).choice
    model = StepModel(1.0, transfer, hidden=after_first_gradient(1.0) * backward)
    chosen = forecast(candidates(ExchangeConfig("auto", "auto"), Crossover(), 2), model).config
    assert [*chosen.stored().values()] == [of_method(planned.timing), planned.wire_dtype]


@pytest.mark.parametrize("more", ["", "--framework keras"])
def test_plan_tells_a_script_on_a_fast_link_of_auto_and_not_of_the_sparse_recipe(more, capsys):
    asked = f"plan --model-mb 100 --compute-ms 160 --bandwidth 10gbit {more}"
    assert main(asked.split()) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "method='auto' should choose " in text
    assert "recipe='sparse'" not in text


def test_plan_counts_the_steps_of_the_optimizer_that_it_is_given(capsys, monkeypatch):
    monkeypatch.setitem(GOSSIP_STEPS, OptimizerKind.ADAPTIVE, GossipSteps({2: 3.0}, {2: 3.0}))
    asked = "plan --model-mb 500 --compute-ms 300 --segments 1 --method none --json --optimizer"
    found = []
    for kind in ("sgd", "adaptive"):
        assert main([*asked.split(), kind]) == 0
        found.append(json.loads(capsys.readouterr().out)["advice"]["arguments"])
    assert found == ["wire_dtype='int8'", "method='allreduce'"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("transfer", "more", "name"),
    [
        (0.1, "", "allreduce"),
        (1.2, "", "accurate"),
        (2.4, "", "int8"),
        (3.0, "--round-trip 200ms", "delayed-int8"),
        (5.0, "", "int4"),
        (8.0, "", "sparse"),
        (1.8, "--local 1 --compute-ms 250", "delayed-int4"),
        (0.6, "--round-trip 400ms", "delayed"),
        (0.6, "--framework keras", "accurate"),
        (0.6, "--equal-gradients", "accurate"),
        (2.4, "--nodes 64", "accurate-4"),
        (4.0, "--nodes 64", "five-levels"),
        (50.0, "--nodes 16", "sparse"),
        (0.1, "--nodes 64 --late 0.05,1s", "allreduce"),  # Gossip needs twice the steps there.
        (0.1, "--nodes 32 --late 0.05,5s", "decentralized"),
    ],
)
def test_plan_recommends_the_row_of_the_situation(
    transfer: float, more: str, name: str, capsys: pytest.CaptureFixture[str], monkeypatch
) -> None:
    """``transfer`` is in seconds, and so in units of the usual compute."""
    monkeypatch.setenv("COLUMNS", "1000")  # A narrow terminal would get several tables.
    (row,) = (one for one in CHOICES if one.name == name)
    asked = (
        f"plan --model-mb 100 --local 4 --compute-ms 1000 --bandwidth {850 / transfer:.0f}mbit "
        f"--method none --node-loss --device cpu {more}"
    ).split()
    assert main([*asked, "--json"]) == 0
    advice = json.loads(capsys.readouterr().out)["advice"]
    assert advice["arguments"] == row.text
    assert row.accuracy in advice["reason"]
    assert NODE_LOSS.text in advice["reason"]
    assert main(asked) == 0
    table, _, rest = " ".join(capsys.readouterr().out.split()).partition("such a script: ")
    assert rest.startswith(row.text)
    assert table.count("*") == 1
    assert "backward" in table


@pytest.mark.parametrize(
    ("transfer", "exchange", "words"),
    [
        (0.2, "Horovod's all-reduce", "Horovod's all-reduce"),
        (0.6, "Horovod's all-reduce in fp16", "in fp16"),
        (1.4, "the 7-bit all-reduce", "in 7 bits"),
        (2.7, "the 4-bit all-reduce", "in 7 or 4 bits"),
        (3.4, "the all-reduce in five levels (under 3 bits)", "the all-reduce in five levels"),
        (8.0, "gossip in 4 bits with a delay", "gossip in 4 bits, and a delay"),
    ],
)
def test_the_manuals_bands_say_what_auto_chooses(transfer: float, exchange: str, words: str):
    job = Job.of(4, 1, 100_000_000, 0.8, largest=options.EngineOptions().largest)
    assert recommend(job, Speeds.of_link(1e9 / transfer)).auto_method.exchange == exchange
    assert words in next(band for band in tables.BANDS.values() if transfer <= band.end).auto


@pytest.mark.parametrize("nodes", [2, 4, 8, 16])
@pytest.mark.parametrize("transfer", [0.2, 1.0, 2.7, 5.0, 9.0])
def test_plan_names_what_a_job_keeps_whose_steps_are_as_predicted(nodes: int, transfer: float):
    job = Job.of(nodes, 1, 100_000_000, 0.8, 4, largest=options.EngineOptions().largest)
    advice = recommend(job, Speeds.of_link(1e9 / transfer))
    steps = {row.name: step for row, step in advice.rows}
    gossips = [row for row in CHOICES if row.is_among_auto]
    names = {ExchangeConfig(row.timing, row.wire_dtype, row.segments): row.name for row in gossips}

    def extra(config):
        if config.method == "host-fp16":
            return 0.0
        step = steps["allreduce" if config.is_host else config.method or names[config]]
        return step.seconds - model.step(config)

    rules = DriftCorrection(0.9 if nodes >= DRIFT_CORRECTION_PAYS else 0.0)
    model = link(0.8, 0.8 * transfer, nodes=nodes, drift_correction=rules)
    kept = Run(model, extra=extra).train(120).state.kept
    assert describe(kept) == advice.auto_method.exchange


@pytest.mark.parametrize(
    ("nodes", "transfer", "equal_gradients", "typed", "about"),
    [
        (4, 0.1, False, "method='auto'", "should choose Horovod's all-reduce, with a step of"),
        (4, 3.0, False, "method='auto'", "should choose the 4-bit all-reduce, with"),
        (64, 4.0, False, "method='auto'", "should choose the all-reduce in five levels ("),
        (4, 8.0, False, "recipe='sparse'", "with a delay, if your script and data allow it"),
        (4, 50.0, False, "recipe='sparse'", "should choose the all-reduce in five levels ("),
        (4, 3.0, True, "recipe='accurate', bits=4", ""),
    ],
)
def test_the_advice_is_the_auto_method_where_that_can_make_the_choice(
    nodes: int, transfer: float, equal_gradients: bool, typed: str, about: str
) -> None:
    job = Job.of(nodes, 1, 100_000_000, 0.8, 4, largest=options.EngineOptions().largest)
    advice = recommend(job, Speeds.of_link(1e9 / transfer), equal_gradients=equal_gradients)
    assert advice.to_type == typed
    assert about in advice.about_auto
    assert bool(about) == bool(advice.about_auto)


def test_recommend_says_what_each_row_gains() -> None:
    """Only users' programs read ``speed``."""
    advice = recommend(Job.of(4, 1, 1 << 12, 1.0), Speeds.of_link(1e8))
    speeds = {row.name: row.speed for row, _ in advice.rows}
    assert speeds["accurate"] == "half the bytes of fp16"
    assert all(speeds.values())


def test_readmes_bands_follow_from_plan() -> None:
    """For the manual's example, each row is recommended in its band, and near the best in all."""
    job = Job.of(4, 1, 100_000_000, 0.8, largest=options.EngineOptions().largest)
    studies = [(row, Study(row.method, job)) for row in suitable(4)]
    start = 0.1
    for name, (end, *_) in tables.BANDS.items():
        recommended = set()
        for transfer in (start, min(end, 50)):
            speeds = Speeds.of_link(1e9 / transfer, latency=0.025 * (transfer > 1))
            rows = [(r, study.predict(speeds, r.timing, r.wire_dtype)) for r, study in studies]
            runs = {row.name: row.steps_on(4) * step.seconds for row, step in rows}
            assert runs[name] < 1.1 * min(runs.values()), (name, transfer)
            recommended.add(among(rows, 4).arguments)
        assert next(row.text for row in CHOICES if row.name == name) in recommended
        start = end


@pytest.mark.parametrize(
    ("transfer", "megabits", "round_trip", "sites", "fastest"),
    [
        (5, 40, 0.1, None, "recipe='sparse'"),
        (3, 65, 40, (2, 2), "timing='delayed', wire_dtype='int8'"),
        (0.1, 1780, 0.1, None, "method='allreduce'"),
    ],
)
def test_readme_and_plan_advise_what_was_measured_to_be_fastest_of_ours(
    transfer, megabits, round_trip, sites, fastest
) -> None:
    """Four hosts trained a transformer of 1.7 million weights to all-reduce's loss.

    The rows ``int4`` and ``five-levels`` did not take part.
    """
    band = next(name for name, band in tables.BANDS.items() if transfer <= band.end)
    job = Job.of(4, 1, 4 * 1_700_000, 0.27)
    speeds = Speeds.of_link(megabits * 1e6, round_trip / 2e3, sites and Speeds.of_link(10e9))
    job = in_sites(job, sites, speeds) if sites else job
    rows = recommend(job, speeds).rows
    measured = [(row, step) for row, step in rows if row.name not in ("int4", "five-levels")]
    assert among(measured, job.nodes).arguments == fastest
    assert band == "int4" or next(row.text for row in CHOICES if row.name == band) == fastest


def test_the_assumed_multiples_of_steps_are_the_measured_ones() -> None:
    studies = [
        (getattr(sparse_scaling, f"SCALING_{task.upper()}"), load(f"studies/machines_{task}"))
        for task in ("text", "images", "pretrained")
    ]

    def mean(texts: list[str]) -> float:
        return fmean(float(text.removeprefix("at most ")) for text in texts)

    for nodes, steps in SPARSE_STEPS.items():
        sparse = [study.steps_needed(found, nodes) for study, found in studies]
        alone = [study.speed_up(found, sparse_scaling.ALLREDUCE, nodes) for study, found in studies]
        assert steps == pytest.approx(mean(sparse), abs=0.006)
        assert STEPS_ALONE[nodes] == pytest.approx(mean(alone), abs=0.06)


@pytest.mark.parametrize("kind", OptimizerKind)
def test_the_steps_of_gossip_are_the_measured_ones(kind: OptimizerKind) -> None:
    for timing, counted in zip(lr_correction.TIMINGS, GOSSIP_STEPS[kind], strict=True):
        for nodes in lr_correction.NODES:
            assert counted[nodes] == round(lr_correction.mean_steps(kind, nodes, timing), 2)
        for nodes in (32, 64):
            assert counted[nodes] == round(drift_correction.mean_steps(kind, nodes, timing), 2)
        how = {"delayed": timing == "delayed", "one_peer": False}
        assert gossip_steps(128, kind, **how) == pytest.approx(counted[64] ** 2 / counted[32])


def test_the_steps_that_drift_correction_saves_are_the_measured_ones() -> None:
    rules = DriftCorrection(0.9, shares_second_moment=True)
    for (kind, delayed), part in LEFT_BY_DRIFT_CORRECTION.items():
        timing = "delayed" if delayed else "blocking"
        assert part == round(drift_correction.remaining_part(kind, timing), 2)
        model, config = StepModel(1.0, 1.0, nodes=16, optimizer=kind), ExchangeConfig(timing, None)
        further = model._replace(drift_correction=rules).steps_needed(config) - 1
        assert further == pytest.approx(part * (model.steps_needed(config) - 1))


def test_the_steps_of_one_peer_are_the_measured_ones() -> None:
    found = load("studies/stragglers")
    one, delayed, both = (
        stragglers.STRAGGLERS.steps_needed(name, found)
        for name in (stragglers.ONE_PEER, stragglers.DELAYED, stragglers.BOTH)
    )
    assert ONE_PEER_STEPS[16] == round(one, 2)
    default = GOSSIP_STEPS[OptimizerKind.SGD].undelayed[16]  # That study compares with it.
    assert default * delayed <= DELAYED_STEPS[16]
    assert default * both <= gossip_steps(16, OptimizerKind.SGD, delayed=True, one_peer=True)


@pytest.mark.parametrize(
    ("nodes", "calculated"), [(16, [2.29, 2.20, 1.64, 1.31]), (128, [3.47, 3.13, 1.87, 1.45])]
)
def test_plans_stragglers_cost_what_the_pattern_of_waits_allows(nodes, calculated) -> None:
    """One step in 20 takes four times as long; the figures come from draws of all nodes' peers."""
    job, free = Job.of(nodes, 1, 1 << 12, 1.0, 18, late=(0.05, 3.0)), Speeds(1e12, 0.0, 1e12, 0.0)
    one, shift = job.in_one_segment(), Crossover("shift")
    found = [
        predict(method_of("allreduce"), job, free),
        predict(shift, job, free),
        predict(shift, one, free),
        predict(shift, one, free, "delayed"),
    ]
    assert [step.late / 1.15 for step in found] == pytest.approx(calculated, rel=0.04)


def test_plan_advises_one_peer_against_stragglers_only(capsys, monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "1000")
    asked = (
        "plan --nodes 16 --model-mb 1 --compute-ms 300 --segments 8 --method none --framework keras"
    )
    assert main(f"{asked} --late 0.05,900ms --all".split()) == 0
    text = capsys.readouterr().out
    assert "such a script: segments='one', timing='delayed' (the row with *)" in text
    assert "crossover, one peer" in next(line for line in text.splitlines() if "delayed *" in line)
    assert not any(row.segments for row in suitable(16))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("more", "machines", "steps_alone", "steps", "stay"),
    [
        ("--bandwidth 10mbit", 4, 2.5, 1.05, False),
        ("--bandwidth 10mbit --equal-gradients", 4, 2.5, 1.05, True),
        ("--bandwidth 100kbit --nodes 2", 2, 1.6, 1.0, True),
        ("--sites 3,3 --uplink 5mbit --bandwidth 200mbit", 6, 2.5 + math.log2(1.5), 1.0, True),
        ("--nodes 17", 17, 5.1, 1.0, False),
    ],
)
def test_plan_compares_the_whole_run_with_one_machine(
    more, machines, steps_alone, steps, stay, capsys
) -> None:
    asked = f"plan --model-mb 10 --compute-ms 200 --segments 2 --device cpu {more}".split()
    assert main([*asked, "--method", "none", "--json"]) == 0
    plain = json.loads(capsys.readouterr().out)
    (chosen,) = (c for c in plain["choices"] if c["arguments"] == plain["advice"]["arguments"])
    alone, run = plain["one_machine"], steps * (chosen["seconds"] + STEP_OVERHEAD)
    assert (alone["is_faster"], alone["steps"], chosen["steps"]) == (stay, steps, steps)
    assert alone["speedup"] == pytest.approx(steps_alone * 0.2 / run)
    assert alone["best_speedup"] == pytest.approx(machines * 0.2 / run)
    assert ("with 16 machines, the most that were tried" in alone["reason"]) == (machines > 16)
    assert main(asked) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert text.startswith(plain["verdict"]["reason"])
    assert ("Stay on one machine" in text) == ("Stay on one machine" in alone["reason"]) == stay


def test_plan_does_not_compare_one_machine_with_itself(capsys) -> None:
    asked = "plan --model-mb 1 --compute-ms 1 --nodes 1 --method none --json"
    assert main(asked.split()) == 0
    assert json.loads(capsys.readouterr().out)["one_machine"] is None


@pytest.mark.parametrize(("pcie", "seconds"), [(None, 25e6 * 2e-9), (25e9, 0)])
def test_a_lead_costs_time_only_on_a_cpu(pcie, seconds) -> None:
    job = Job.of(4, 2, 100_000_000, 1.0, 1, pcie=pcie)
    assert lead_seconds(job) == pytest.approx(seconds, abs=1e-6)


@pytest.mark.extended(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize("name", sorted(METHODS))
def test_the_feature_matrix_says_what_the_engine_does(name: str) -> None:
    """The columns of Keras and of the tape are tried in ``test_tensorflow_loops.py``."""
    cells = tables.features_of(method_of(name))

    def warned(option: str, value: str) -> bool:
        method, chosen = in_pytorch(method=name, **{option: value})
        return any(s.startswith(option) for s in of_rounds(method, chosen, "blocks", ["float32"]))

    def refused(make: Any) -> bool:
        try:
            make()
        except ConfigError:
            return True
        return False

    method, chosen = in_pytorch(method=name)
    assert (chosen.timing == "backward") == (cells["backward"] == "yes")
    assert refused(lambda: engine_of(method, "awc")) == (cells["delayed"] == "no")
    assert warned("timing", "delayed") == (cells["delayed"] != "yes")
    assert warned("wire_dtype", "bfloat16") == (cells["quantization"] != "`wire_dtype`")
    assert refused(lambda: method_of(name, bits=3)) == (cells["quantization"] != "`bits`")
    assert refused(lambda: method.fitted("RMSprop")) == (cells["PyTorch"] != "yes")
    shrinks = not any(refused(lambda n=n: engine_of(method, nodes=n)) for n in (1, 2, 3, 5))
    assert shrinks
    assert cells["lost nodes"] == "yes"  # The matrix's note says so.


@pytest.mark.extended
def test_the_matrix_begins_with_the_seed_papers_and_marks_what_was_not_compared() -> None:
    labels = [line.split(" | ")[0][2:].split(", ") for line in tables.features().splitlines()[2:5]]
    first = [*labels[0][:2], labels[1][0], labels[2][0]]
    assert first == ["`crossover` ‡", "`gossip_pga` ‡", "`gossip_aga` †", "`gossipgrad` ‡"]
    assert all(tables.features().count(f"`{name}`") == 1 for name in METHODS)
    assert tables.PAPERS.keys() <= METHODS.keys()


def test_the_literal_types_list_what_is_accepted() -> None:
    assert set(get_args(options.Timing)) == {*TIMINGS, "auto"}
    assert set(get_args(options.WireDtype)) == {*options.WIRE_DTYPES, *NARROW, "auto"} - {None}
    assert set(get_args(options.RecipeName)) == set(RECIPE_NAMES)
    assert set(get_args(options.NanPolicy)) == set(NAN_POLICIES)


@pytest.mark.extended
def test_quantized_allreduce_is_another_name(capsys: pytest.CaptureFixture[str]) -> None:
    names = ("quantized_allreduce", "rounded_allreduce")
    assert method_of(names[0], bits=3) == RoundedAllReduce(3)
    assert setting("METHOD", environ={"GOSSIP_HVD_METHOD": "Quantized-AllReduce"}) == names[1]
    for make in (method_of, GossipPGA, lambda name: Schedule({0: name, 5: "crossover"})):
        one, other = (engine_of(make(name)) for name in names)
        checked(plain_state(one), other)
        checked(plain_state(other), one)
    for command in ("plan --model-mb 1 --compute-ms 1", "peers"):
        printed = set()
        for name in names:
            assert main([*command.split(), "--method", name]) == 0
            printed.add(capsys.readouterr().out)
        assert len(printed) == 1


@pytest.mark.parametrize(
    ("more", "equal", "divided", "words"),
    [
        ("--speeds 1,1/3", 2 / 3, 4 / 3, "Start machine 1 with GOSSIP_HVD_SPEED=0.33."),
        ("--speeds 50%,2,1,1 --nodes 4", 1, 2.25, "waits for machine 0, which computes 4 times"),
        ("--speeds 1,0.1 --batch-size 4", 0.2, 0.3, "Train without machine 1"),
    ],
)
def test_plan_takes_the_machines_speeds(more, equal, divided, words, capsys) -> None:
    asked = f"plan --model-mb 10 --compute-ms 200 --segments 2 --method none {more}".split()
    assert main([*asked, "--json"]) == 0
    plain = json.loads(capsys.readouterr().out)
    speeds, alone = plain["speeds"], plain["one_machine"]
    assert [speeds["equal_batches"], speeds["divided_batches"]] == pytest.approx([equal, divided])
    assert speeds["is_slower_than_alone"] == (equal < 1)
    assert alone["is_faster"] == (divided < 1)
    assert words in speeds["reason"]
    assert main(asked) == 0
    assert capsys.readouterr().out.startswith("Stay on one" if divided < 1 else "Use these")


@pytest.mark.parametrize("more", ["--speeds 1,0.5 --nodes 3", "--batch-size 8"])
def test_plan_refuses_speeds_that_do_not_fit(more, capsys) -> None:
    assert main(f"plan --model-mb 10 --compute-ms 200 {more}".split()) == 2
    assert "--speeds" in capsys.readouterr().err
