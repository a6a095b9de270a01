"""``plan`` opens with one verdict, and what it says to type is what ``run`` takes."""

import argparse
import json
import re
import shlex
from pathlib import Path

import pytest

from gossip_hvd.adapter.options import choose
from gossip_hvd.auto.choices import CHOICES
from gossip_hvd.cli import main
from gossip_hvd.methods import Sparse, method_of
from gossip_hvd.tools.commands import run
from gossip_hvd.tools.commands.plan_verdict import flags_of
from gossip_hvd.tools.costs.one_machine import STEP_OVERHEAD
from gossip_hvd.tools.costs.unequal_machines import UnequalMachines

ROOT = Path(__file__).parents[2]
HOME = "--machines 2 --model-mb 500 --compute-ms 2000 --bandwidth 100mbit --round-trip 40ms"
THIN = "--machines 2 --model-mb 440 --compute-ms 130 --bandwidth 1mbit --round-trip 50ms"
RUN = "gossip_hvd run --meet HOST:PORT"


@pytest.fixture
def plan(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")

    def printed(words):
        assert main(["plan", *words.split()]) == 0
        return capsys.readouterr().out

    return printed


def flowing(text):
    return " ".join(text.split())


@pytest.mark.prose
def test_two_machines_shows_what_plan_prints_first(plan):
    page = (ROOT / "docs/guide/anywhere.md").read_text(encoding="utf-8")
    words, shown = re.search(
        r"(?s)\ngossip_hvd plan (.*?)\n```\n\n```text\n(.*?)```", page
    ).groups()
    text = plan(words)
    assert text.startswith(shown)
    assert len(text.splitlines()) <= 24
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.parametrize(
    ("words", "command"),
    [
        (HOME, f"{RUN} --same-batch -- YOUR COMMAND"),
        (f"{HOME} --bandwidth 100gbit", f"{RUN} --same-batch -- YOUR COMMAND"),
        (f"{HOME} --speeds 1,1/3", f"{RUN} --same-batch -- YOUR COMMAND"),
        (f"{HOME} --machines 4", f"{RUN} --machines 4 --same-batch -- YOUR COMMAND"),
        (
            f"{HOME} --compute-ms 50 --model-mb 5 --round-trip 1ms",
            f"{RUN} --same-batch --recipe sparse -- YOUR COMMAND",
        ),
        (f"{HOME} --speeds 1,0.9 --batch-size 1", f"{RUN} --recipe sparse -- YOUR COMMAND"),
        (
            f"{HOME} --equal-gradients --bandwidth 400mbit",
            f"{RUN} --recipe accurate --bits 4 -- YOUR COMMAND",
        ),
        (f"{HOME} --framework keras", None),
        (THIN, None),
    ],
)
def test_the_command_has_the_defaults_of_run_unless_they_do_not_fit(words, command, plan):
    verdict = json.loads(plan(f"{words} --json --method none"))["verdict"]
    text = plan(words)
    assert verdict["command"] == command
    assert flowing(text).startswith(verdict["reason"])
    assert re.findall("gossip_hvd run.*", text) == ([command] if command else [])


@pytest.mark.parametrize("row", CHOICES, ids=lambda row: row.name)
def test_run_makes_the_predicted_method_of_the_flags(row):
    parser = argparse.ArgumentParser()
    run.add_arguments(parser)
    options = run._options(parser.parse_args(shlex.split(" ".join(flags_of(row)))))
    assert options.pop("segments", None) == row.segments
    method, chosen = choose(options.pop("method", None), options, lambda _: "")[:2]
    expected = Sparse(compression_ratio="auto") if row.name == "sparse" else row.method
    assert (method_of(method), chosen.wire_dtype) == (expected, row.wire_dtype)


@pytest.mark.parametrize(("link", "ratio"), [("400mbit", 50), ("40mbit", 250), ("8mbit", 1000)])
def test_the_ratio_follows_the_link_as_under_run(link, ratio, plan):
    """500 MB at a ratio of 250 are 2 MB, which take 0.43 s of a step of 1 s at 40 Mbit/s."""
    text = flowing(plan(f"{HOME} --bandwidth {link}"))
    assert "--same-batch -- YOUR COMMAND" in text
    assert f"at a compression ratio of {ratio}." in text


def test_a_faster_link_gets_an_all_reduce_as_under_run(plan):
    text = flowing(plan(f"{HOME} --bandwidth 10gbit"))
    assert "--same-batch -- YOUR COMMAND" in text
    assert "sparse" not in text


def test_a_hidden_link_divides_the_step(plan):
    verdict = json.loads(plan(f"{HOME} --json --method none"))["verdict"]
    assert verdict["speedup"] == pytest.approx(2 / (1 + STEP_OVERHEAD), rel=0.1)


def test_to_stay_comes_with_no_other_advice_and_its_remedies_work(plan):
    text = flowing(plan(THIN))
    assert text.startswith("Stay on one machine")
    assert not re.search("Recommended|Use |Type this|Give it", text)
    megabits, step = re.search(r"link of (\d+) Mbit/s, or .* takes ([\d.]+) s", text).groups()
    assert plan(f"{THIN} --bandwidth {megabits}mbit").startswith("Use these")
    assert plan(f"{THIN} --compute-ms {step}s").startswith("Use these")


def test_a_machine_that_is_too_slow_is_named(plan):
    text = flowing(
        plan("--speeds 1,0.01,1 --batch-size 4 --model-mb 1 --compute-ms 500 --segments 1")
    )
    assert "They would pay without machine 1" in text


def test_what_was_assumed_is_said(plan):
    text = flowing(plan("--model-mb 50 --compute-ms 1000 --segments 1"))
    assert "Training on 1 GPU in each machine" in text
    assert "not given --machines (4), --bandwidth (10gbit), --round-trip (0.1ms)" in text
    assert "host memory" in text
    text = flowing(plan("--model-mb 50 --compute-ms 1000 --segments 1 --bandwidth 100mbit"))
    assert "GPU memory" in text
    assert "On a full GPU, copies add about 21.7 ms" in text  # 5.2 × 50 MB at 12 GB/s
    text = flowing(plan(f"{HOME} --device CPU"))
    assert "Training on CPUs." in text
    assert "not given" not in text
    assert "GPU memory" not in text


def test_json_has_the_cluster_the_predictions_and_the_advice(plan):
    found = json.loads(plan(f"{HOME} --json --method none"))
    keys = "cluster model_bytes compute late pcie predictions advice one_machine choices speeds"
    assert found.keys() == {*keys.split(), "verdict"}
    of_one_machine = "is_faster speedup best_speedup steps_alone steps reason"
    assert found["one_machine"].keys() == {*of_one_machine.split()}
    thin = json.loads(plan(f"{THIN} --json --method none"))["advice"]
    assert thin["arguments"] == "recipe='sparse'"
    assert "or recipe='sparse'" not in thin["reason"]


@pytest.mark.parametrize(
    ("speeds", "batch", "part"),
    [((1, 1 / 3), None, 3 / 4), ((3, 1), 12, 3 / 4), ((1, 0.1), 4, 10 / 4), ((1, 0.5), 1, None)],
)
def test_a_step_is_divided_in_whole_samples(speeds, batch, part):
    assert UnequalMachines(speeds, batch).longest_part() == pytest.approx(part)


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ("", "expected --model-mb"),
        ("--machines 2", "expected --model-mb"),
        (f"{HOME} --device cpu --pcie 1GB/s", "--pcie"),
    ],
)
def test_what_is_missing_or_contradictory_is_named(words, says, capsys):
    assert main(["plan", *words.split()]) == 2
    assert says in capsys.readouterr().err


@pytest.mark.parametrize("words", ["--compute-ms 0", "--machines 1"])
def test_nothing_is_advised_where_nothing_can_be_gained(words, plan):
    assert plan(f"{HOME} {words}").startswith(("Stay on one machine", "One machine has nothing"))
