"""The cost model agrees with the engine, with theory and with recorded measurements."""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip_hvd.auto.step_times.pace import Beat, pace
from gossip_hvd.cli import main
from gossip_hvd.costs import (
    Agreement,
    Job,
    Measured,
    Prediction,
    Speeds,
    Study,
    advise,
    predict,
)
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import METHODS, Crossover, DecentLaM, Gossip, GossipPGA, method_of
from gossip_hvd.methods.plan import TIMINGS
from gossip_hvd.quantities import bits_per_second, in_words, seconds
from gossip_hvd.simulate import Simulation
from gossip_hvd.tools.costs.agreement import agreement
from gossip_hvd.tools.costs.job import SAMPLE
from gossip_hvd.tools.costs.rounds import LATE, Course
from gossip_hvd.tools.costs.wires import BITS, wire_bytes
from gossip_hvd.topology import Custom
from gossip_hvd.topology.nodes import Cluster

NODES, RANKS = 4, 2
LINK = Speeds.of_link(1e9)


def job(nbytes: int = 1 << 14, **changes: Any) -> Job:
    return dataclasses.replace(
        Job.of(NODES, RANKS, nbytes, 0.1, segments=3, largest=1 << 11), **changes
    )


# Bytes, messages and memory, counted by the engine ---------------------------------------------


def simulated(name: str, timing: str, wire: str | None, steps: int) -> Simulation:
    """Run a method on the real engine, starting with round ``LATE``."""
    planned = job()
    sim = Simulation(
        Cluster.grouped(NODES * RANKS, RANKS),
        method_of(name),
        planned.layout,
        timing=timing,
        wire_dtype=wire,
        largest=planned.largest,
    )
    for engine in sim.engines:
        engine.continue_at(LATE)

    def change_nothing(slots: Mapping[str, Any]) -> None:
        pass

    for _ in range(steps):  # Gradients of zero would not travel in a quantized all-reduce.
        sim.train(lambda node, w: np.ones_like(w), change_nothing, rate=0.1, losses=[1.0] * NODES)
    sim.drain()
    return sim


@pytest.mark.extended
@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(METHODS))
def test_predicted_bytes_messages_and_memory_equal_the_engines(name: str) -> None:
    study = Study(method_of(name), job())
    period = Course(method_of(name), NODES, 3).period
    steps = period * math.ceil(8 / period)
    for timing, wire in zip(study.timings, (None, "bfloat16"), strict=False):
        found, sim = study.predict(LINK, timing, wire), simulated(name, timing, wire, steps)
        records = [engine.ctx.record for engine in sim.engines]
        notes = 8 * steps * NODES if name == "sgp" else 0
        sent = (sum(record.bytes_sent for record in records) - notes) / NODES / steps
        keys = 0.02 if name == "rotated_allreduce" else 0  # Predictions leave out 4 bytes a piece.
        assert found.sent == pytest.approx(sent, rel=0.01 + keys)
        across = [
            event
            for record, engine in zip(records, sim.engines, strict=True)
            for event in record.events
            if event.what == "sent" and event.cell >= 0 and event.peer not in engine.ctx.siblings
        ]
        if all(
            len(record.events) < 4096 for record in records
        ):  # a record keeps at most 4096 events
            assert found.messages == pytest.approx(len(across) / NODES / steps, rel=0.01)
        held = [
            sum(a.nbytes for lane in e.ctx.buffers for a in (lane.incoming, lane.outgoing))
            + getattr(e.ctx.all_reducer.stages, "nbytes", 0)
            + sum(a.nbytes for a in (*e.ctx.values.arrays.values(),))
            + sum(a.nbytes for a in (*e.ctx.values.replicas.values(),))
            for e in sim.engines
        ]
        assert found.memory == pytest.approx(max(held), rel=0.1 + keys)


@pytest.mark.parametrize("stream", [1, 5])
def test_a_sample_of_many_segments_has_all_bytes_and_messages(stream: int) -> None:
    study = Study(Crossover(stream=stream), Job.of(2, 1, 40_960_000, 0.1, segments=10_000))
    found = study.predict(LINK)
    assert found.sent == pytest.approx(40_960_000 / stream)
    assert found.messages == pytest.approx(10_000 / stream)
    assert max(len(plan.stages[0].sends) for plan in study._plans) <= SAMPLE


def test_narrow_values_take_fewer_bytes_and_8_more_for_each_row() -> None:
    found = {wire: wire_bytes(4 * 512, "float32", 4, wire) for wire in BITS}
    assert all(nbytes == found[wire.partition("+")[0]] for wire, nbytes in found.items())
    assert {wire: nbytes for wire, nbytes in found.items() if "+" not in wire} == {
        "bfloat16": 1024,
        "float16": 1024,
        "int8": 520,
        "int6": 392,
        "int4": 264,
    }
    assert wire_bytes(2 * 512, "bfloat16", 2, "float16") == 2 * 512
    assert wire_bytes(2 * 512, "bfloat16", 2, "int8") == 520
    with pytest.raises(ConfigError, match="did you mean 'int8'"):
        wire_bytes(4000, "float32", 4, "int7")


# Agreement -------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["gossip", "ceca", "sgp", "gossip_pga", "decentlam", "local_sgd"])
def test_predicted_agreement_equals_the_engines(name: str) -> None:
    """Measure the mixing matrix in one run: node i starts with row i of the identity."""
    n, method = 8, method_of(name)
    found = agreement(Course(method, n))
    sim = Simulation.of_vector(n, method, 16)
    sim.fill(np.eye(n, 16))
    for engine in sim.engines:
        engine.continue_at(LATE)

    def sgd(slots: Mapping[str, Any]) -> None:
        slots["weights"] -= np.float32(0.1) * slots["gradients"]

    left = []
    for _ in range(16):
        sim.train(lambda node, w: np.zeros_like(w), sgd, rate=0.1, losses=[1.0] * n)
        left.append(float(np.linalg.norm(sim.nodes()[:, :n] - 1 / n, 2)))
    assert found.halved == next(k for k, part in enumerate(left, 1) if part <= 0.5 + 1e-6)
    exact = next((k for k, part in enumerate(left, 1) if part < 1e-6), math.inf)
    assert found.equal == exact
    if name == "decentlam":
        assert 1 - found.gap == pytest.approx(left[9] ** 0.1, rel=1e-3)


@pytest.mark.parametrize("n", [4, 64, 1000])
def test_random_peers_halve_the_squared_distance(n: int) -> None:
    theory = 1 - math.sqrt((n - 2) / (2 * (n - 1)))
    assert agreement(Course(Crossover(), n)).gap == pytest.approx(theory, rel=0.05)


def test_a_ring_agrees_slowly_and_two_nodes_at_once() -> None:
    slowest = (1 + 2 * math.cos(2 * math.pi / 100)) / 3
    assert agreement(Course(Gossip("ring"), 100)).gap == pytest.approx(1 - slowest)
    assert agreement(Course(Crossover(), 2)) == Agreement(1.0, 1, 1)
    assert agreement(Course(Crossover(), 1)) == Agreement(1.0, 0, 0)


# Time ------------------------------------------------------------------------------------------


def test_communication_hidden_by_the_next_step_takes_no_time() -> None:
    assert pace([Beat(0.3)] * 4, 1.0) == pytest.approx(1.3)
    assert pace([Beat(0.3, hidden=True)] * 4, 1.0) == pytest.approx(1.0)
    assert pace([Beat(1.5, hidden=True)] * 8, 1.0) == pytest.approx(1.5)
    assert pace([Beat(0.3, hidden=True, merging=0.1)] * 4, 1.0) == pytest.approx(1.1)


def test_a_late_node_delays_those_that_wait_for_it() -> None:
    late = np.zeros((4, 4, 1))
    late[2, 0] = 1.0  # node 0, in the third step
    all_nodes = pace([Beat(0.1)] * 4, 1.0, late)
    some = pace([Beat(0.1, frozenset({1}))] * 4, 1.0, late)
    no_node = pace([Beat(0.0)] * 4, 1.0, late)
    assert all_nodes == pytest.approx(1.1 + 1.0 / 2)
    assert some == pytest.approx(1.1 + 3 / 4 / 2)  # after two rounds nodes 0, 3 and 2 are late
    assert no_node == pytest.approx(1.0 + 1 / 4 / 2)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    "run", json.loads(Path(__file__).with_name("measured_steps.json").read_text())
)
def test_predictions_are_near_the_measurements(run) -> None:
    """The steps to which the model's constants were fitted; all ranks shared two cores."""
    options = dict(run["options"])
    timing, wire = options.pop("timing"), options.pop("wire_dtype", None)
    segments = 1 if options.pop("segments", None) else 8
    sizes = run["hosts"], run["ranks"], run["bytes"], run["compute"], segments
    study = Study(method_of(**options), Job.of(*sizes, late=tuple(run["late"])))
    link, part = Speeds(run["bytes"] / run["transfer"]), 2 / (run["hosts"] * run["ranks"])
    speeds = dataclasses.replace(link, mixing=link.mixing * part, message=link.message / part)
    # No computation hides the last exchange of a run.
    usual, last = (study.predict(speeds, one, wire).late for one in (timing, "atc"))
    assert usual + (last - usual) / run["steps"] == pytest.approx(run["measured"], rel=0.1)


def test_one_node_exchanges_nothing() -> None:
    found = predict(Crossover(), Job.of(1, 4, 1 << 20, 0.1), LINK)
    assert (found.sent, found.messages, found.waiting, found.memory) == (0, 0, 0, 0)


def test_only_timings_that_the_method_allows_are_compared() -> None:
    assert Study(Crossover(), job()).timings == ("atc", "awc")
    assert Study(method_of("local_sgd"), job()).timings == ("atc",)
    assert Study(DecentLaM(), job()).timings == ("atc",)


def test_timings_have_plain_names_and_a_wrong_one_is_refused() -> None:
    study = Study(Crossover(), job())
    assert study.predict(LINK, "blocking") == study.predict(LINK, "atc")
    assert study.predict(LINK, "delayed") == study.predict(LINK, "awc")
    with pytest.raises(ConfigError, match="did you mean 'backward'"):
        study.predict(LINK, "backwards")


@pytest.mark.parametrize(("name", "models"), [("crossover", 1.0), ("allreduce", 1.5)])
@pytest.mark.parametrize("transfer", [0.01, 0.3, 0.6, 1.0, 5.0])
def test_a_step_with_backward_is_forward_and_the_longer_of_backward_and_wire(
    name: str, models: float, transfer: float
) -> None:
    planned = Job.of(4, 2, 40_000_000, 0.9, segments=1, largest=1 << 22)
    study, speeds = Study(method_of(name), planned), Speeds(40e6 / transfer)
    found, blocking = (study.predict(speeds, timing) for timing in ("backward", "blocking"))
    bound = 0.3 + max(0.6, models * transfer)
    assert found.timing == "backward"
    assert bound < found.seconds <= 1.1 * bound
    assert found.seconds < blocking.seconds + 1e-3
    more = 20e6 if name == "crossover" else 15e6  # a prediction, or the means of three parts
    assert (found.sent, found.memory) == (blocking.sent, blocking.memory + more)


def test_latency_is_never_hidden_behind_backward() -> None:
    planned = Job.of(4, 1, 1 << 16, 1.0)
    for name, trips in (("crossover", 1), ("allreduce", 2)):
        found = predict(method_of(name), planned, Speeds(1e9, 0.05), "backward")
        assert found.waiting == pytest.approx(trips * 0.05, rel=0.05)


def test_what_cannot_overlap_with_backward_blocks() -> None:
    for name in ("sgp", "local_sgd", "gossip_aga"):
        study = Study(method_of(name), job())
        assert study.predict(LINK, "backward") == study.predict(LINK, "atc")
        assert "backward" not in study.all_timings
    means = Study(GossipPGA(period=1), job())
    assert means.predict(LINK, "backward").seconds == means.predict(LINK, "atc").seconds


# Advice ----------------------------------------------------------------------------------------


def advised(bits: float) -> str:
    planned = Job.of(8, 4, 100_000_000, 0.5, largest=1 << 22)
    found: list[Prediction] = []
    for name in ("allreduce", "crossover"):
        study = Study(method_of(name), planned)
        found += [
            study.predict(Speeds.of_link(bits), timing, wire)
            for timing in study.timings
            for wire in (None, "bfloat16")
        ]
    return advise(found).arguments


def test_advice_changes_more_settings_for_slower_links() -> None:
    assert [advised(bits) for bits in (100e9, 22e9, 4e9, 1e9)] == [
        "method='allreduce'",
        "method='crossover', timing='atc'",
        "method='crossover', timing='awc'",
        "method='crossover', timing='awc', wire_dtype='bfloat16'",
    ]


# The command -----------------------------------------------------------------------------------


PLAN = ("plan", "--model-mb", "350", "--compute-ms", "120", "--method", "gossip_pga")


def test_plan_prints_a_table_and_a_reason(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "50")  # a narrow terminal
    assert main([*PLAN, "--nodes", "64", "--local", "8", "--bandwidth", "25gbit"]) == 0
    output = capsys.readouterr().out
    assert ["gossip_pga", "delayed"] in [line.split()[:2] for line in output.splitlines()]
    assert "…" not in output, "a number was shortened"
    assert "such a script: method='allreduce'" in " ".join(output.split())
    assert "64 nodes of 8 ranks," in output
    assert "\x1b" not in output, "output to a pipe has colours"


@pytest.mark.release
@pytest.mark.slow
def test_plan_sorts_all_steps_and_explains_those_above_its_choice(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "1000")

    def table(*more: str) -> tuple[list[list[str]], str]:
        assert main(["plan", "--model-mb", "35", "--compute-ms", "20", "--device=cpu", *more]) == 0
        rows, _, reasons = capsys.readouterr().out.partition("The best choice")
        cells = [line.replace(" *", "*").split() for line in rows.splitlines()]
        return [row for row in cells if row[1:] and row[1].rstrip("*") in TIMINGS], reasons

    assert table()[0] == [], "the table is shown on request"
    rows, reasons = table("--all")
    assert len(rows) > 10
    assert all((row[2] == "0") == (row[3] == "0") for row in rows)  # no bytes without messages
    assert rows == sorted(rows, key=lambda row: float(row[6]))
    assert "allreduce" in [row[0] for row in rows]
    (chosen,) = [i for i, row in enumerate(rows) if "*" in row[1]]
    assert f"method={rows[chosen][0]!r} (the row with *)" in reasons
    assert "the nodes never agree" in reasons
    assert all(f"{method} ({timing})" in reasons for method, timing, *_ in rows[:chosen])


def test_plan_prints_json_and_reads_a_measured_cluster(
    capsys: pytest.CaptureFixture[str], tmp_path: Any
) -> None:
    file = tmp_path / "bench.json"
    cluster = Measured(6, 2, Speeds(1e8, 1e-3))
    file.write_text(json.dumps({"cluster": cluster.plain()}))
    assert Measured.read(file) == cluster
    assert (
        main([*PLAN, "--measured", str(file), "--latency", "30us", "--json", "--device=cpu"]) == 0
    )
    output = json.loads(capsys.readouterr().out)
    assert output["cluster"] == Measured(6, 2, Speeds(1e8, 3e-5)).plain()
    study = Study(GossipPGA(), Job.of(6, 2, 350_000_000, 0.12, largest=1 << 22))
    expected = study.predict(Speeds(1e8, 3e-5), "awc").seconds
    assert expected in [one["seconds"] for one in output["predictions"]]


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--bandwidth", "25"], "such as 25gbit"),
        (["--latency", "0us"], "such as 30us"),
        (["--late", "often"], "such as 0.05,100ms"),
        (["--nodes", "0"], "expected a whole number from 1"),
        (["--method", "crosover"], "did you mean 'crossover'"),
        (["--measured", "/nowhere"], "bench --json"),
    ],
)
def test_plan_refuses_by_name(
    arguments: list[str], says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*PLAN, *arguments]) == 2
    assert says in capsys.readouterr().err


def test_units_are_converted() -> None:
    assert (bits_per_second("200mbit"), seconds("1.5 ms")) == (2e8, 1.5e-3)
    assert [in_words(t) for t in (3e-5, 0.12, 2.5)] == ["30 µs", "120 ms", "2.5 s"]


def test_a_method_that_cannot_be_planned_is_refused_again_although_courses_are_shared() -> None:
    method = Gossip(Custom.from_matrix(np.full((4, 4), 0.25)))
    job = Job.of(nodes=6, ranks=1, nbytes=34_000_000, compute=1.0)
    for _ in range(2):
        with pytest.raises(ConfigError):
            Study(method, job).predict(Speeds.of_link(200e6))
