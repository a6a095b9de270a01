"""The report of observed runs: which ranks and links it calls slow, and its page."""

from __future__ import annotations

import re
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from xml.etree import ElementTree

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_hvd.observe.account import Passage, RoundTaken, StepTaken
from gossip_hvd.observe.command import command_line
from gossip_hvd.observe.consensus import Estimate
from gossip_hvd.tools.commands.report import file_names
from gossip_hvd.tools.report.chart import GridChart, short
from gossip_hvd.tools.report.drawing import svg
from gossip_hvd.tools.report.page import page
from gossip_hvd.tools.report.report import Report, charts, learning
from gossip_hvd.tools.report.run import Logged, RankRun, Run
from gossip_hvd.tools.report.spending import milliseconds, percent
from gossip_hvd.tools.report.times import rank_times

pytestmark = pytest.mark.slow

NODES = 4
STEPS = 40
MODEL = {
    "method": "GossipPGA(base=Crossover(peers='shift'), period=4)",
    "timing": "awc",
    "wire_dtype": "bfloat16",
    "segments": {"a": 10**6, "b": 10**6},
}


def made(
    folder: Path,
    compute: dict[int, float] | None = None,
    rate: dict[tuple[int, int], float] | None = None,
    name: str = "run",
) -> Run:
    """A run in which every node sends 1 MB in a step, in turn to the next node and the one after.

    Args:
        folder: the run's folder.
        compute: for some ranks, the seconds of computation in a step; other ranks have 0.1.
        rate: for some pairs (sender, receiver), the bytes per second; other pairs have 10⁷.
        name: the run's name.
    """
    ranks = {r: RankRun(r, f"host{r}", 0.0, 0.0, ended=True) for r in range(NODES)}
    for number in range(STEPS):
        begin = float(number)
        for rank, its in ranks.items():
            its.rounds.setdefault("m", []).append(
                RoundTaken(number, number, "mix", begin, begin + 1)
            )
            ready = begin + (compute or {}).get(rank, 0.1)
            parts = [("compute", begin, ready), ("rounds", ready, begin + 1)]
            step = StepTaken(number + 1, parts, {(rank + 1) % NODES: begin + 1 - ready})
            its.steps.setdefault("m", []).append(step)
            its.logged.append(Logged(begin, number + 1, {"loss": 1 / (1 + number)}))
        for sender in ranks:
            receiver = (sender + 1 + number % 2) % NODES
            asked = begin + max((compute or {}).get(r, 0.1) for r in (sender, receiver))
            busy = 1e6 / (rate or {}).get((sender, receiver), 1e7)
            end = asked + busy
            left = Passage(0, receiver, 10**6, asked, end, busy)
            ranks[sender].rounds["m"][-1].sent.append(left)
            ranks[receiver].rounds["m"][-1].received.append(Passage(0, sender, 10**6, end, end))
    ranks[0].estimates.append((1.0, Estimate(50, 0.5, {"a": 0.3, "b": 0.4})))
    return Run(name, folder, tuple((r,) for r in ranks), {"m": MODEL}, ranks)


@pytest.mark.parametrize(("wire_dtype", "megabytes"), [("int8", 1.0), ("bfloat16", 1.1)])
def test_bytes_of_a_step_leave_out_the_first_round_of_a_narrow_wire(
    wire_dtype: str, megabytes: float, tmp_path: Path
) -> None:
    run = replace(made(tmp_path), models={"m": MODEL | {"wire_dtype": wire_dtype}})
    for its in run.ranks.values():
        came = its.rounds["m"][0].received
        came[0] = replace(came[0], nbytes=5 * 10**6)
    assert Report(run).measured["megabytes_sent"] == pytest.approx(megabytes)


def test_bytes_of_a_step_count_whole_periods_of_a_narrow_wire(tmp_path: Path) -> None:
    run = replace(made(tmp_path), models={"m": MODEL | {"wire_dtype": "int4"}})
    for its in run.ranks.values():
        its.rounds["m"] = its.rounds["m"][15::16]  # The last eight steps have no exchange.
    assert Report(run).measured["megabytes_sent"] == pytest.approx(1 / 16)


def test_a_slow_rank_is_named(tmp_path: Path) -> None:
    report = Report(made(tmp_path, compute={2: 0.2}))
    assert [one.score for one in report.times] == pytest.approx([1, 1, 0.5, 1])
    assert [one.own_score for one in report.times] == pytest.approx([1, 1, 1, 1])
    slow = [words for words, slow in report.sentences() if slow]
    assert slow == [
        "Ranks that compute slower than the fastest one: 2 on host2 (50% of the speed)."
    ]
    assert report.times[3].held_up == pytest.approx(0.8)


def test_a_rank_that_becomes_slow_is_compared_with_its_own_best(tmp_path: Path) -> None:
    run = made(tmp_path)
    for step in run.ranks[1].steps["m"][15:]:
        begin = step.parts[0][1]
        step.parts[0] = ("compute", begin, begin + 0.4)
    slow = rank_times(run)[1]
    assert slow.own_score == pytest.approx(0.25)
    assert slow.slow


def test_a_slow_pair_is_named_and_a_late_rank_is_none(tmp_path: Path) -> None:
    report = Report(made(tmp_path, compute={3: 0.5}, rate={(0, 1): 4e6}))
    assert report.pairs.slow == [(1, 0)]
    assert report.pairs.rate[1, 0] == pytest.approx(4e6)
    assert any("(10 is usual): 0 to 1: 4 MB/s." in words for words, _ in report.sentences())


@pytest.mark.extended
def test_the_page_needs_no_other_file(tmp_path: Path) -> None:
    first, second = made(tmp_path, rate={(0, 1): 4e6}), made(tmp_path, name="_<b>&'$^$名")
    text = page([Report(first), Report(second)])
    assert not re.search(r"https?:|src=|url\((?!#)|@import|<script|<link", text)
    assert "<b>&'" not in text
    drawings = re.findall(r"<svg.*?</svg>", text, re.DOTALL)
    assert len(drawings) == len(list(charts([Report(first), Report(second)])))
    assert second.name in ElementTree.fromstring(drawings[-1]).itertext()
    for drawing in drawings:
        assert not re.search(r"[ >]nan\b", drawing)
        ElementTree.fromstring(drawing)


def test_time_is_counted_from_the_first_step(tmp_path: Path) -> None:
    run = made(tmp_path)
    for its in run.ranks.values():
        del its.steps["m"][:5], its.logged[:5]
    assert Report(run).curves["loss"].seconds[0] == 0


def test_files_have_names_of_their_own_in_every_language() -> None:
    names = ["val/loss", "val loss", "Größe", "лето", "/", "名" * 200]
    found = file_names(names)
    assert found[:5] == ["val-loss", "val-loss-2", "größe", "лето", "unnamed"]
    assert len(f"{found[5]}-trace.json".encode()) < 256


def test_a_run_without_steps_has_a_page(tmp_path: Path) -> None:
    run = made(tmp_path)
    for its in run.ranks.values():
        its.steps, its.rounds, its.logged, its.estimates = {}, {}, [], []
    text = page([Report(run)])
    assert "No whole training step was observed" in text
    assert "<figure>" not in text, "there is nothing to draw"


def test_a_run_has_the_same_colour_in_every_chart(tmp_path: Path) -> None:
    first, second = made(tmp_path), made(tmp_path)
    second.ranks[0].logged.append(Logged(1.0, 1, {"accuracy": 0.5}))
    found = learning([Report(first), Report(second)])
    assert [line.style for line in found["loss"][0].lines] == [0, 1]
    assert [line.style for line in found["accuracy"][0].lines] == [1]


def test_loss_and_accuracy_come_first(tmp_path: Path) -> None:
    first, second = made(tmp_path), made(tmp_path)
    for its in first.ranks.values():
        its.logged = [Logged(1.0, 1, {"a": 0.5})]
    second.ranks[0].logged.append(Logged(1.0, 1, {"accuracy": 0.5}))
    found = list(learning([Report(first), Report(second)]))
    assert found == ["loss", "accuracy", "a", "consensus distance"]


def test_a_run_that_sends_nothing_has_no_chart_of_bytes(tmp_path: Path) -> None:
    run = made(tmp_path)
    for its in run.ranks.values():
        its.rounds = {}
    assert [name for name, _ in charts([Report(run)]) if "bytes" in name or "MB" in name] == []


def test_a_constant_has_an_axis_from_zero(tmp_path: Path) -> None:
    run = made(tmp_path)
    for its in run.ranks.values():
        its.logged = [Logged(float(n), n, {"distance": 0.0}) for n in range(3)]
    text = svg(learning([Report(run)])["distance"][0])
    assert ">0.4</text>" in text
    assert "−" not in text


def test_the_bytes_are_compared_with_a_measured_link(tmp_path: Path) -> None:
    report = Report(made(tmp_path))
    report.bandwidth = 1e7
    expected = "At the measured 80 Mbit/s, a node's bytes of a step need 100 ms."
    assert (expected, False) in report.sentences()


def test_an_all_reduce_has_no_charts_of_gossip(tmp_path: Path) -> None:
    run = made(tmp_path)
    run.ranks[0].estimates = [(1.0, Estimate(50, 0.0, {"a": 0.0, "b": 0.0}))]
    for its in run.ranks.values():
        its.logged = []
        for taken in its.rounds["m"]:
            taken.rule = "mean"
    names = [name for name, _ in charts([Report(run)])]
    rates = "MB/s while a transfer is under way"
    assert names == ["Seconds of each step", "Seconds of one step", rates]
    assert "timing" not in Report(run).facts


def test_the_distances_of_several_models_add_up_as_squares(tmp_path: Path) -> None:
    run = made(tmp_path)
    run.ranks[0].estimates.append((1.0, Estimate(50, 1.2, {"c": 1.2})))
    assert Report(run).curves["consensus distance"].values == pytest.approx([1.3])


def test_ranks_that_are_late_in_turn_are_named_as_the_cause(tmp_path: Path) -> None:
    run = made(tmp_path)
    for rank, its in run.ranks.items():
        for step in its.main[rank::NODES]:
            begin = step.parts[0][1]
            step.parts, step.waits = [("compute", begin, begin + 1)], {}
    assert "Ranks are late in turn" in next(Report(run).sentences())[0]


@given(st.lists(st.floats(1e-7, 1e3), min_size=4, max_size=4))
def test_printed_parts_add_up(seconds: list[float]) -> None:
    *parts, step = map(Decimal, milliseconds(seconds, sum(seconds)))
    assert sum(parts) == step
    assert [float(part) / 1e3 for part in parts] == pytest.approx(seconds, abs=sum(seconds) / 100)
    assert sum(percent(seconds)) == 100


@pytest.mark.parametrize(
    ("how", "model", "words"),
    [
        ({}, {"timing": "atc"}, "other nodes: 90% of a step of 1000 ms. Try method='auto'"),
        ({}, {"timing": "backward", "wire_dtype": "int4"}, "Try method='auto'"),
        ({}, {"wire_dtype": "int4"}, "Use larger batches"),
        ({}, {"method": "AllReduce()", "timing": "backward"}, "tries fewer bits by itself"),
        ({}, {"method": "Sparse()"}, "a larger compression_ratio"),
        ({}, {"method": "Mine()", "timing": "atc"}, "Try method='auto'"),
        ({}, {"exchange": "the 4-bit all-reduce"}, "The job has chosen among"),
        ({"compute": {2: 0.9}}, {}, "Others wait for rank 2"),
        ({"compute": {2: 0.2}}, {}, "Try method='auto'"),  # slow, but a tenth of the wait
        ({"rate": {(0, 1): 4e6}}, {}, "slow links"),
        ({"compute": dict.fromkeys(range(NODES), 0.7)}, {}, "computing: 70%"),
    ],
)
def test_the_largest_cost_comes_first_with_a_suggestion(tmp_path: Path, how, model, words) -> None:
    run = replace(made(tmp_path, **how), models={"m": MODEL | model})
    assert words in next(Report(run).sentences())[0]


@pytest.mark.parametrize(
    ("model", "step", "words"),
    [
        ({"timing": "atc"}, {}, "timing='backward' hides"),
        ({"timing": "atc", "method": "AllReduce()"}, {}, "timing='backward' hides"),
        ({"timing": "backward"}, {"blocked_by": "of this"}, "with backward, since of this."),
        ({"timing": "backward"}, {"reductions": 2}, "averages gradients 2 times for one step"),
        ({"timing": "backward"}, {}, None),
        ({"timing": "atc", "method": "SGP()"}, {}, None),
        ({"timing": "awc"}, {}, None),
    ],
)
def test_habits_that_lengthen_the_waits_are_named(tmp_path: Path, model, step, words) -> None:
    run = replace(made(tmp_path), models={"m": MODEL | model})
    for its in [*run.ranks.values()][: 1 if "blocked_by" in step else NODES]:
        its.steps["m"] = [replace(one, **step) for one in its.main]
    found = [text for text, _ in list(Report(run).sentences())[1:] if "backward" in text]
    assert [words in text for text in found] == ([True] if words else [])


def test_a_run_is_known_by_date_length_and_command_without_secrets(tmp_path: Path) -> None:
    typed = [
        "/bin/python",
        "a.py",
        "--hf-token",
        "x",
        "--api_key=x",
        "--tokens",
        "5",
        "s3://me:x@b/c",
    ]
    facts = Report(replace(made(tmp_path), command=command_line(typed))).facts
    assert facts["command"] == "python a.py --hf-token ... --api_key=... --tokens 5 s3://...@b/c"
    assert facts["started"] == "1970-01-01 00:00 UTC"
    assert facts["length"] == "40 steps; 40 s with the set-up"


@pytest.mark.parametrize("nodes", [2, 3, 20])
def test_nodes_are_whole_numbers(nodes: int) -> None:
    drawn = ElementTree.fromstring(svg(GridChart("MB", np.full((nodes, nodes), 100.0))))
    numbers = [one.text for one in drawn.iter("text") if "node" not in one.text]
    assert "0" in numbers
    assert all(map(str.isdigit, numbers))


@pytest.mark.parametrize(
    ("value", "words"),
    [(0.0, "0"), (0.01234, "0.0123"), (1500.0, "1500"), (25_000.0, "25k"), (3.21e6, "3.21M")],
)
def test_numbers_are_short(value: float, words: str) -> None:
    assert short(value) == words
    assert short(float("nan")) == "–"


def in_two_sites(folder: Path) -> Run:
    """Ranks 0 and 1, and 2 and 3: in turn one rank of a site sends to the other site, and both."""
    machines = ((0,), (1,)), ((2,), (3,))
    return replace(made(folder), nodes=((0, 1), (2, 3)), machines=machines)


@pytest.mark.extended
def test_the_load_of_an_uplink_counts_only_what_leaves_its_site(tmp_path: Path) -> None:
    report = Report(in_two_sites(tmp_path))
    report.bandwidth = 3e6
    assert [one.hosts for one in report.uplinks] == [("host0", "host1"), ("host2", "host3")]
    for one in report.uplinks:
        assert (one.sent, one.received, one.step, one.busy) == pytest.approx((1.5e6, 1.5e6, 1, 0.1))
    text = page([report])
    assert "carries 1.5 MB in a step: 12 Mbit/s on average, 50% of its bandwidth" in text
    assert "2 sites of 2 + 2 machines" in text
    assert "1: host2, host3" in text
    assert "uplink" not in page([Report(made(tmp_path))])


def test_an_uplink_needs_the_files_of_its_own_site_only(tmp_path: Path) -> None:
    run = in_two_sites(tmp_path)
    del run.ranks[3]
    assert [(one.site, round(one.sent)) for one in Report(run).uplinks] == [(0, 1_500_000)]
