"""The table of choices, the steps that its rows need, and the manual's feature matrix."""

from __future__ import annotations

from statistics import fmean
from typing import Any, get_args

import pytest
import tables
from policy_run import Run, link

from benchmarks.race.saving import load
from benchmarks.studies import drift_correction, lr_correction, sparse_scaling, stragglers
from gossip_hvd.adapter import options
from gossip_hvd.adapter.effects import of_rounds
from gossip_hvd.auto.candidates import ExchangeConfig
from gossip_hvd.auto.choices import CHOICES, Choice
from gossip_hvd.auto.messages import describe
from gossip_hvd.auto.step_times.step_time import StepModel
from gossip_hvd.auto.steps_needed import (
    GOSSIP_STEPS,
    LEFT_BY_DRIFT_CORRECTION,
    ONE_PEER_STEPS,
    SPARSE_STEPS,
    OptimizerKind,
    gossip_steps,
)
from gossip_hvd.cli import main
from gossip_hvd.costs import Job
from gossip_hvd.engine.arithmetic.applying import NAN_POLICIES
from gossip_hvd.engine.arithmetic.chunks import NARROW
from gossip_hvd.engine.saving.state import checked, plain_state
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import (
    METHODS,
    GossipPGA,
    RoundedAllReduce,
    Schedule,
    method_of,
)
from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.methods.plan import TIMINGS
from gossip_hvd.methods.recipes import RECIPE_NAMES
from gossip_hvd.settings import setting
from gossip_hvd.simulate import Simulation
from gossip_hvd.tools.costs.comparison import STEPS_ALONE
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


@pytest.mark.parametrize(
    ("transfer", "exchange", "words"),
    [
        (0.2, "Horovod's all-reduce", "Horovod's all-reduce"),
        (0.6, "Horovod's all-reduce in fp16", "in fp16"),
        (1.4, "the 7-bit all-reduce", "in 7 bits"),
        (3.4, "the 4-bit all-reduce", "in 7 or 4 bits"),
        (4.0, "the all-reduce in five levels (under 3 bits)", "the all-reduce in five levels"),
        (8.0, "gossip in 4 bits with a delay", "gossip in 4 bits, and a delay"),
    ],
)
def test_the_manuals_bands_say_what_auto_chooses(transfer: float, exchange: str, words: str):
    kept = Run(link(0.8, 0.8 * transfer, nodes=4)).train(120).state.kept
    assert describe(kept) == exchange
    assert words in next(band for band in tables.BANDS.values() if transfer <= band.end).auto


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
