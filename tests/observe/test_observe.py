"""Observation of a job: in the simulator, and with events that the tests invent."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.late_simulated import LateJob, VirtualRun
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.cli import main
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.record import path_of as path_of_record
from gossip_hvd.methods import Crossover, GossipPGA, Method, method_of
from gossip_hvd.methods.plan import Round, Stage
from gossip_hvd.observe.account import Account
from gossip_hvd.observe.clocks import Bounds
from gossip_hvd.observe.consensus import WeightSamples
from gossip_hvd.observe.entries import facts_of_round, facts_of_step
from gossip_hvd.observe.lines import Lines, RunError, path_of, read_lines
from gossip_hvd.observe.model import ObservedModel
from gossip_hvd.observe.observation import Wanted
from gossip_hvd.observe.steps import JobSteps
from gossip_hvd.simulate import Simulation
from gossip_hvd.tools.report.pairs import messages, pairs
from gossip_hvd.tools.report.report import Report
from gossip_hvd.tools.report.run import Run, read_run
from gossip_hvd.tools.report.trace import HOROVOD, lanes, trace
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.recorder import Recorder
from gossip_hvd.transport.simulated import Switchboard

MIX = Round(0, (Stage((), ()),))
LAYOUT = Layout.blocks([Field(f"w{i}", "float32", 500 + i, 4, f"block{i}") for i in range(5)])


class Story:
    """A recorder whose clock is set by the test."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._now = 0.0
        monkeypatch.setattr("time.monotonic", lambda: self._now)
        self.record, self.reduction = Recorder(), "node"
        self.account = Account(self.record)

    def mark(self, seconds: float, what: str, number: int = -1) -> None:
        self._now = seconds
        self.record.mark(what, 1, number, {"round": MIX, "reduced": self.reduction}.get(what))
        if what == "leave":
            self.record.mark("stepped", number=number)

    def event(
        self, seconds: float, what: str, peer: int = -1, stage: int = 0, chunk: int = 0
    ) -> None:
        self._now = seconds
        self.record(what, 1, stage, chunk, peer, 100)


def test_a_moment_before_a_message_is_a_wait_for_its_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Story(monkeypatch)
    story.mark(1.0, "reduce")
    story.mark(1.5, "reduced")
    story.mark(1.6, "enter")
    story.mark(1.7, "round", 0)
    story.event(2.0, "send", 3)
    story.event(2.5, "received", 3)
    story.event(2.5, "fallback", 3)
    story.event(2.6, "done")
    story.mark(2.6, "leave", 1)
    (step,), (taken,) = story.account.read()
    assert not step.whole, "the first step has no known start, so it is not whole"
    assert step.seconds("compute") == pytest.approx(0.1)
    assert step.seconds("node") == pytest.approx(0.5)
    assert step.seconds("rounds") == pytest.approx(1.0)
    assert step.waits == {3: pytest.approx(0.5)}
    assert step.work == pytest.approx(0.5)
    assert (step.hidden, step.fallbacks) == (0, 1)
    assert (taken.number, taken.late, taken.rule) == (0, 0, "mix")


@pytest.mark.parametrize(
    ("reduction", "node", "exposed", "work"),
    [("node", 0.5, 0, 0), ("host", 0, 0.5, 0), ("rounds", 0, 0, 0.5)],
)
def test_a_reduction_is_booked_as_what_it_was(monkeypatch, reduction, node, exposed, work) -> None:
    story = Story(monkeypatch)
    story.reduction = reduction
    story.mark(1.0, "reduce")
    story.mark(1.5, "reduced")
    story.mark(1.5, "leave", 1)
    (step,), _ = story.account.read()
    assert (step.seconds("node"), step.exposed, step.work) == (node, exposed, work)


@pytest.mark.parametrize(
    ("events", "steps"),
    [
        ("aA" * 5, 5),
        ("aaaA" * 5, 5),  # Each pass averages.
        ("aAa-aA", 3),  # A loss scaler skips a step.
        ("aAaa-A", 3),  # Only the next reduction shows that.
        ("abAB" * 5, 5),
        ("aAabB" * 5, 5),  # A GAN, in which b's backward pass also reaches a,
        ("aAabB-" * 5, 5),  # whose round then runs as that of a skipped step.
        ("aAaAaAbB" * 5, 15),
        ("aA" * 5 + "bB" * 5, 9),  # The first step of b is not known to be more than a's companion.
    ],
)
def test_the_job_counts_the_steps_of_the_optimizer_that_steps_most(events: str, steps: int) -> None:
    """A small letter is a reduction, a capital one that model's step, and - a skipped step of a."""
    counter, rounds, ended = JobSteps(), Counter(), 0
    for event in events:
        key = "a" if event == "-" else event.lower()
        if event.islower():
            rounds[key] += 1
            counter.reduced(key)
        else:
            ended += counter.stepped(key, rounds[key], is_skipped=event == "-")
    assert ended == counter.number == steps


def test_a_resumed_job_numbers_its_steps_on_from_the_checkpoint() -> None:
    counter = JobSteps()
    counter.reduced("a")
    assert counter.stepped("a", 1001, is_skipped=False)
    assert counter.number == 1001


def test_files_get_many_samples_of_a_short_run_and_few_more_of_a_long_one(tmp_path: Path) -> None:
    def sampled(wanted: Wanted, steps: int) -> list[int]:
        return [step for step in range(1, steps + 1) if wanted.samples_after(step)]

    assert sampled(Wanted(), 100) == [50, 100]
    assert len(sampled(Wanted(tmp_path), 100)) >= 20
    assert len(sampled(Wanted(tmp_path), 10_000)) <= 200 + 30


def test_messages_behind_the_computation_are_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Story(monkeypatch)
    story.mark(1.0, "reduced")
    story.mark(1.0, "enter")
    story.mark(1.0, "round", 0)
    story.mark(1.0, "leave", 1)
    story.event(1.8, "received", 2)  # The transfer took 0.8 s; then the link was idle.
    story.mark(3.0, "reduce")
    story.mark(3.0, "reduced")
    story.mark(3.0, "enter")
    story.event(3.1, "done")
    story.mark(3.1, "leave", 2)
    (_, step), (taken,) = story.account.read()
    assert step.whole
    assert step.hidden == pytest.approx(0.8)
    assert step.seconds("compute") == pytest.approx(2.0)
    assert taken.late == 1


def test_sends_to_a_late_receiver_belong_to_their_round() -> None:
    job = LateJob(nodes=5, segments=1, steps=6)
    run = VirtualRun(job)
    records = [engine.record for engine in run.simulation.engines]
    accounts, numbers = [Account(record) for record in records], [0] * job.nodes

    def mark_steps(run: VirtualRun) -> None:
        for rank, ends in enumerate(run.step_ends):
            if len(ends) > numbers[rank]:
                numbers[rank] = len(ends)
                records[rank].mark("leave", number=len(ends))

    run.run(mark_steps)
    assert any(event.what == "detached" for record in records for event in record.events)
    for record, account in zip(records, accounts, strict=True):
        record.mark("leave", number=job.steps)
        _, rounds = account.read()
        assert sorted(one.number for one in rounds) == list(range(job.steps))
        assert {one.late for one in rounds} == {0}
        assert {sum(passage.nbytes for passage in one.sent) for one in rounds} == {64}


def test_a_link_is_busy_while_a_message_is_on_its_way(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Story(monkeypatch)
    story.mark(0.0, "enter")
    story.mark(0.0, "round", 0)
    story.event(1.0, "send", 2)
    story.event(1.5, "send", 2)
    story.event(2.0, "sent", 2)
    story.event(3.0, "sent", 2)
    story.event(3.0, "sent", 2)  # An answer, for which there is no event `send`.
    story.event(5.0, "send", 2)  # The link was idle for 2 s.
    story.event(5.5, "sent", 2)
    story.event(7.5, "send", 2, 1)
    story.event(8.0, "sent", 2, 1)
    story.event(8.0, "done")
    story.mark(8.0, "leave", 1)
    _, (taken,) = story.account.read()
    first, second = taken.sent
    assert (first.stage, first.nbytes, first.first, first.last) == (0, 400, 1.0, 5.5)
    assert (first.busy, second.busy) == (2.5, 0.5)


def test_a_pause_of_the_link_during_backward_is_no_hidden_wait(monkeypatch) -> None:
    story = Story(monkeypatch)
    story.mark(1.0, "leave", 0)
    story.mark(2.0, "round", 0)
    story.event(2.0, "ready", chunk=0)
    story.event(2.2, "received", 2, chunk=0)
    story.event(2.9, "request", 2, chunk=1)  # The peer's gradient is ready earlier.
    story.event(3.0, "ready", chunk=1)
    story.event(3.1, "ready", chunk=2)  # The link is busy meanwhile.
    story.event(3.2, "received", 2, chunk=1)
    story.mark(3.2, "reduce")
    story.mark(3.2, "reduced")
    story.mark(3.2, "enter")
    story.event(3.5, "received", 2, chunk=2)
    story.event(3.6, "done")
    story.mark(3.6, "leave", 1)
    (step,), (taken,) = story.account.read()
    assert step.hidden == pytest.approx(0.4)
    assert step.waits == {2: pytest.approx(0.3)}
    assert step.seconds("compute") == pytest.approx(2.2)
    assert (taken.begin, taken.late) == (2.0, 0)


def test_stages_that_overlap_share_the_link(monkeypatch) -> None:
    story = Story(monkeypatch)
    story.mark(1.0, "round", 0)
    story.event(1.0, "send", 2, stage=0)
    story.event(2.0, "send", 2, stage=1)
    story.event(3.0, "sent", 2, stage=0)
    story.event(4.0, "sent", 2, stage=1)
    story.event(4.0, "done")
    story.mark(4.0, "leave", 1)
    _, (taken,) = story.account.read()
    assert sum(passage.busy for passage in taken.sent) == 3.0


def test_nothing_is_kept_unless_somebody_observes() -> None:
    record = Recorder()
    record.mark("enter")
    record("sent", 1, 0, 0, 1, 10)
    assert record.heard is None
    account = Account(record)
    record("sent", 1, 0, 0, 1, 10)
    assert len(record.heard or ()) == 1
    account.close()
    record("sent", 1, 0, 0, 1, 10)
    assert record.heard is None


def mark_reductions(simulation: Simulation) -> None:
    """Mark the end of backward as an adapter does; backward is long enough for some messages."""
    for engine in simulation.engines:

        def reduced(engine=engine, itself=engine.reduced):
            for other in simulation.engines * 20 if engine.ctx.rank == 0 else ():
                other.poll()
            engine.ctx.record.mark("reduced")
            engine.ctx.record.mark("enter")
            return itself()

        engine.reduced = reduced


def observed(
    folder: Path,
    method: Method,
    steps: int,
    node_size: int = 1,
    *,
    train: bool = False,
    **options: str,
) -> Run:
    """Simulate eight ranks, and read the files that they have written."""
    cluster = Cluster.grouped(8, node_size)
    simulation = Simulation(cluster, method, LAYOUT, seed=3, **options)  # type: ignore[arg-type]
    records = [engine.ctx.record for engine in simulation.engines]
    accounts = [Account(record) for record in records]
    if train:
        mark_reductions(simulation)
    for step in range(steps + 1):
        if train and step < steps:
            simulation.train(lambda node, weights: weights + node, lambda arrays: None)
        else:
            for record in records:
                record.mark("reduced" if step < steps else "enter")
                record.mark("enter")
            simulation.step() if step < steps else simulation.drain()
        for record, engine in zip(records, simulation.engines, strict=True):
            record.mark("leave", number=engine.number)
            record.mark("stepped", number=engine.number)
    for rank, account in enumerate(accounts):
        head = {"rank": rank, "host": "here", "nodes": cluster.nodes, "run": 1}
        lines = Lines(path_of(folder, rank), {**head, "started": 0.0, "clock_error": 0.0})
        model = ObservedModel("", simulation.board.wire(rank))
        model.follow(simulation.engines[rank])
        lines.write("model", key="m", **model.facts)
        taken, rounds = account.read()
        for one in taken:
            lines.write("step", model="m", **facts_of_step(one, float))
        for round_ in rounds:
            lines.write("round", model="m", **facts_of_round(round_, float))
        lines.write("clock", time=1.0, drift=0.0, error=0.0)
        lines.write("end", time=1.0)
        lines.close()
    return read_run(folder)


@pytest.mark.parametrize(
    ("method", "node_size", "timing"),
    [(Crossover(), 1, "atc"), (Crossover(), 2, "awc"), (GossipPGA(period=3), 1, "awc")],
    ids=str,
)
def test_files_say_who_met_whom(
    tmp_path: Path, method: Method, node_size: int, timing: str
) -> None:
    run = observed(tmp_path, method, 6, node_size, timing=timing)
    assert not run.missing
    nodes = len(run.nodes)
    planned = np.zeros((nodes, nodes))
    state = method.start(nodes, len(LAYOUT.segments), 3)
    for number in range(6):
        for me in range(nodes):
            plan = method.plan(state, number, me)
            for peer in {t.peer for stage in plan.stages for t in stage.receives}:
                planned[me, peer] += 1
    found = pairs(run)
    np.testing.assert_array_equal(found.rounds, planned)
    sent: Counter[tuple[int, int, int]] = Counter()
    received: Counter[tuple[int, int, int]] = Counter()
    for its in run.ranks.values():
        assert len(its.main) == 6
        for taken in its.rounds["m"]:
            sent.update({(its.rank, p.peer, p.stage): p.nbytes for p in taken.sent})
            received.update({(p.peer, its.rank, p.stage): p.nbytes for p in taken.received})
    assert sent == received
    assert sent.total() > 0


@pytest.mark.extended(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize("method", ["crossover", "allreduce", "rounded_allreduce"])
def test_rounds_during_backward_are_observed_whole(tmp_path: Path, method: str) -> None:
    """The same bytes as when blocking, also inside the nodes."""

    def traffic(timing: str) -> Counter[tuple[int, int, int]]:
        run = observed(tmp_path / timing, method_of(method), 3, 2, train=True, timing=timing)
        assert all(len(its.main) == len(its.rounds["m"]) == 3 for its in run.ranks.values())
        assert (sum(step.hidden for step in run.ranks[0].main) > 0) == (timing == "backward")
        require_no_overlap([event for event in trace(run) if event["ph"] == "X"])
        assert Report(run).timing == timing
        found: Counter[tuple[int, int, int]] = Counter()
        for one in messages(run):
            found[one.number, one.sender, one.receiver] += one.nbytes
        return found

    early, blocking = traffic("backward"), traffic("blocking")
    assert early.keys() == blocking.keys()
    assert all(early[key] - blocking[key] in (0, 48) for key in early), "a vote has 48 bytes"


@pytest.mark.parametrize("drift", [0.0, 1.23456e-4])
def test_every_arrow_of_the_trace_has_two_ends(tmp_path: Path, drift: float) -> None:
    run = observed(tmp_path, Crossover(), 4, timing="awc")
    for rank, its in run.ranks.items():
        its.drift = -drift if rank % 2 else drift  # Clocks have an error.
    events = list(trace(run))
    slices = [e for e in events if e["ph"] == "X"]
    ends = {phase: {e["id"]: e for e in events if e["ph"] == phase} for phase in "sf"}
    assert ends["s"].keys() == ends["f"].keys()
    assert len(ends["s"]) == len(list(messages(run)))
    for end in (*ends["s"].values(), *ends["f"].values()):
        track = [e for e in slices if (e["pid"], e["tid"]) == (end["pid"], end["tid"])]
        assert any(e["ts"] <= end["ts"] <= e["ts"] + e["dur"] for e in track)
    assert all(ends["s"][number]["ts"] <= end["ts"] for number, end in ends["f"].items())
    require_no_overlap(slices)


def require_no_overlap(slices: list[dict[str, Any]]) -> None:
    """Perfetto drops a slice that begins before the last one of its track has ended."""
    until: dict[tuple[int, int], float] = {}
    for e in sorted(slices, key=lambda e: e["ts"]):
        track = e["pid"], e["tid"]
        assert e["ts"] >= until.get(track, 0.0)
        until[track] = e["ts"] + e["dur"]


def test_spans_of_one_lane_do_not_overlap() -> None:
    spans = [(0.0, 3.0), (1.0, 2.0), (2.5, 4.0), (3.5, 5.0)]
    assert lanes(spans) == [0, 1, 1, 0]


def test_horovods_timeline_is_part_of_the_trace(tmp_path: Path) -> None:
    run = observed(tmp_path, Crossover(), 2)
    origin = {"start_time_since_epoch_in_micros": 5_000_000}
    timeline = [
        {"name": "process_name", "ph": "M", "pid": 0, "args": origin},
        {"name": "process_name", "ph": "M", "pid": 1, "args": {"name": "gradient"}},
        {"ph": "B", "name": "ALLREDUCE", "ts": 7, "pid": 1},
        {"ph": "E", "ts": 9, "pid": 1},
    ]
    (tmp_path / "horovod.json.node2").write_text(json.dumps(timeline))
    begins = [e for e in trace(run) if e.get("name") == "ALLREDUCE"]
    assert [e["ts"] for e in begins] == [5_000_007.0]
    (tmp_path / "horovod.json").write_text("")  # This Horovod had nothing to do.
    (tmp_path / "horovod.log").write_text("no timeline")
    (tmp_path / "horovod.json.node2").write_text(json.dumps(timeline)[:-9])  # It was killed.
    assert [e["ph"] for e in trace(run) if e["pid"] == HOROVOD + 2] == [*"MMMB"]
    (tmp_path / "horovod.json.node2").write_text(json.dumps([*timeline[:2], timeline[3]]))
    assert not [e for e in trace(run) if e["ph"] == "E"], "it began before the trace"
    (tmp_path / "horovod.json").write_text("no list")
    with pytest.raises(RunError, match=r"horovod\.json: not a timeline"):
        list(trace(run))


@given(
    st.floats(-1e3, 1e3),
    st.lists(st.tuples(*[st.floats(0, 10)] * 4), min_size=1, max_size=5),
)
def test_the_offset_of_a_clock_is_within_its_error(
    ahead: float, exchanges: list[tuple[float, float, float, float]]
) -> None:
    bounds = Bounds()
    for begin, late, there, back in exchanges:
        sent = begin + late  # by rank 0, whose message takes ``back`` seconds
        own = begin, max(sent, begin) + back
        bounds.add(own, (sent + ahead, max(sent, begin + there) + ahead))
    assert abs(bounds.offset.seconds - ahead) <= bounds.offset.error + 1e-9


@pytest.mark.parametrize("elements", [500, 100_000])
def test_the_consensus_distance_is_estimated_from_a_sample(
    elements: int, random: np.random.Generator
) -> None:
    simulation = Simulation.of_vector(4, Crossover(), elements)
    simulation.fill(random.normal(size=(4, simulation.nodes().shape[1])))
    nodes = simulation.nodes().astype(np.float64)
    exact = np.sqrt(np.square(nodes - nodes.mean(axis=0)).sum(axis=1).mean())
    board = Switchboard(4)
    samples = [WeightSamples(board.wire(e.ctx.rank), e.ctx, 1) for e in simulation.engines]
    for one in samples:
        one.take(50)
    found = [estimate for _ in range(100) for one in samples for estimate in one.poll()]
    (estimate,) = found
    assert estimate.number == 50
    # In a small model, the sample contains all weights.
    assert estimate.distance == pytest.approx(exact, rel=1e-6 if elements == 500 else 0.05)
    assert sum(d**2 for d in estimate.segments.values()) == pytest.approx(estimate.distance**2)


@pytest.mark.release
@pytest.mark.slow
def test_the_command_writes_a_page_pictures_and_a_trace(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    observed(tmp_path / "a", Crossover(), 3)
    assert (
        main(["report", str(tmp_path / "a"), "--output", str(tmp_path / "out"), "--trace", "2"])
        == 0
    )
    named = {Path(line.split("  ")[0]) for line in capsys.readouterr().out.splitlines()}
    assert named == set((tmp_path / "out").iterdir())
    assert {"report.html", "trace.json", "seconds-of-one-step.png"} <= {p.name for p in named}
    events = json.loads((tmp_path / "out/trace.json").read_text())["traceEvents"]
    names = {e["name"] for e in events if e["ph"] == "X"}
    assert "round 2, mix" in names
    assert "round 0, mix" not in names
    assert main(["report", str(tmp_path)]) == 2


@pytest.mark.extended
def test_runs_of_one_name_stay_apart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "gossip_hvd.tools.commands.report.pictures", lambda *_: None
    )  # saves seconds
    folders = [tmp_path / "first/a", tmp_path / "second/a"]
    for folder in folders:
        observed(folder, Crossover(), 1)
    assert main(["report", *map(str, folders), "--output", str(tmp_path / "out")]) == 0
    traces = {path.name for path in (tmp_path / "out").glob("*trace.json")}
    assert traces == {"first-a-trace.json", "second-a-trace.json"}


def test_damaged_files_are_named(tmp_path: Path) -> None:
    with pytest.raises(RunError, match="no file rank00000"):
        read_run(tmp_path)
    run = observed(tmp_path, Crossover(), 1)
    path = path_of(tmp_path, 0)
    whole = path.read_text()
    path.write_text(whole[:-5])  # The rank was killed while it wrote this line.
    assert len(read_run(tmp_path).ranks[0].main) == len(run.ranks[0].main)
    for wrong, message in (
        ('{"format":"other"}\n', "not a file that GOSSIP_HVD_OBSERVE"),
        (whole.replace('"version":1', '"version":9'), "version 9"),
        (whole.replace('"late":0', '"late":-1'), r"line \d+: ValueError: -1 in place of a whole"),
        (whole.replace('"work"', '"wrok"'), r"line \d+: KeyError: 'work'"),
        ("", "empty"),
    ):
        path.write_text(wrong)
        with pytest.raises(RunError, match=message):
            read_run(tmp_path)


def test_files_of_killed_ranks_and_earlier_runs_are_left_out(tmp_path: Path) -> None:
    observed(tmp_path, Crossover(), 1)
    path_of(tmp_path, 1).write_text("")
    path_of(tmp_path, 2).write_text('{"format":"gossip_')
    earlier = path_of(tmp_path, 3).read_text().replace('"run":1', '"run":2')
    path_of(tmp_path, 3).write_text(earlier.replace("Crossover(", "Earlier("))
    run = read_run(tmp_path)
    assert run.missing == [1, 2, 3]
    assert run.models["m"]["method"].startswith("Crossover(")


def test_a_loss_that_is_no_number_is_null_in_the_file(tmp_path: Path) -> None:
    observed(tmp_path, Crossover(), 1)
    with path_of(tmp_path, 0).open("a") as file:
        lines = Lines(tmp_path / "more", {})
        lines.write("values", time=1.0, number=1, values={"loss": float("nan")})
        lines.close()
        last = (tmp_path / "more").read_text().splitlines()[-1]
        assert '"loss":null' in last
        file.write(f"{last}\n")
    (logged,) = read_run(tmp_path).ranks[0].logged
    assert np.isnan(logged.values["loss"])


def test_an_observed_job_may_leave_records_in_the_same_folder(tmp_path: Path) -> None:
    assert path_of(tmp_path, 0) != path_of_record(tmp_path, 0)


def test_a_full_disk_ends_the_file_and_not_the_job(caplog: pytest.LogCaptureFixture) -> None:
    lines = Lines(Path("/proc/nowhere/rank00000.jsonl"), {})
    lines.write("step", number=1)
    lines.close()
    assert caplog.text.count("cannot write /proc/nowhere") == 1


@pytest.mark.parametrize("every", [0, -1, 2.5, "50"])
def test_observations_are_made_after_whole_steps(every: Any) -> None:
    with pytest.raises(ConfigError, match="expected a number of whole steps"):
        Wanted(every=every)


def test_lines_are_numbered(tmp_path: Path) -> None:
    lines = Lines(tmp_path / "a", {"rank": 0})
    lines.write("end")
    lines.close()
    assert [number for number, _ in read_lines(tmp_path / "a")] == [1, 2]
