"""``plan`` opens with the default against Horovod in fp16, and shows terms that add up."""

import json
import re
from pathlib import Path

import pytest

from gossip_hvd.cli import main
from gossip_hvd.costs import Job, Measured, Speeds, predict
from gossip_hvd.methods import METHODS, GossipPGA

ROOT = Path(__file__).parents[2]
RACK = "--machines 4 --local 8 --bandwidth 25gbit --model-mb 5200 --optimizer adaptive"
HOME = "--machines 2 --model-mb 500 --compute-ms 2000 --bandwidth 100mbit --round-trip 40ms"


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
@pytest.mark.parametrize("name", ["guide/anywhere.md", "reference/choosing.md"])
def test_the_manual_shows_what_plan_prints(name, plan):
    page = (ROOT / "docs" / name).read_text(encoding="utf-8")
    words, shown = re.search(
        r"(?s)gossip_hvd plan ([^\n]*)\n```\n\n```text\n(.*?)```", page
    ).groups()
    assert flowing(shown) in flowing(plan(words))


def test_it_opens_with_the_default_and_its_table_adds_up(plan):
    text = plan(f"{RACK} --compute-ms 1500")
    cells = [re.split(r"\s{2,}", line.strip()) for line in text.splitlines()]
    rows = {name: [*map(float, rest)] for name, *rest in cells if len(rest) == 7 and name != "MB"}
    assert [*rows][:4] == ["Horovod", "Horovod in fp16", "the default", "gossip"]
    for _, transfer, latency, hidden, codec, step, _ in rows.values():
        assert 1500 + transfer + latency - hidden + codec == pytest.approx(step, abs=2)
    speedup = float(re.match(r"The default trains (.*) times as fast as Horovod in fp16", text)[1])
    assert speedup == pytest.approx(rows["Horovod in fp16"][5] / rows["the default"][5], abs=0.01)
    assert text.index("\nGossip ") < text.index("\nOne machine ")
    assert max(map(len, text.splitlines())) <= 80
    assert "\x1b" not in text, "output to a pipe has colours"


def test_equal_gradients_change_nothing_but_to_leave_out_gossip(plan):
    words = f"{RACK} --compute-ms 1000 --json"
    every, equal = (json.loads(plan(words + more)) for more in ("", " --equal-gradients"))
    assert equal["predictions"] == every["predictions"][:3]
    assert equal["verdict"]["speedup"] == every["verdict"]["speedup"] > 1.1


def test_longer_steps_never_lower_the_gain_over_one_machine(plan):
    times = (100, 300, 1000, 3000, 3500, 4000, 10_000)
    found = [json.loads(plan(f"{RACK} --compute-ms {ms} --json"))["verdict"] for ms in times]
    for gains in (
        [one["speedup"] for one in found],
        *([one["same_batch"][way] for one in found] for way in ("default", "sparse")),
    ):
        assert gains == sorted(gains)
        assert gains[0] < 1 < gains[-1] < 4


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (f"{RACK} --compute-ms 1500", "Stay with the default."),
        (f"{RACK} --compute-ms 1500", "calculated from GPU memory at 300 GB/s and PCIe at 12 GB/s"),
        (f"{RACK} --compute-ms 1500 --framework keras", "from a CPU's core at 3 GB/s and PCIe"),
        (f"{RACK} --compute-ms 1500 --bandwidth 800gbit", "the default keeps Horovod's."),
        (f"{RACK} --compute-ms 9000 --bandwidth 10gbit", "a job may not try it."),
        (f"{HOME} --machines 8 --bandwidth 200mbit", "pass these arguments, or method='auto'."),
        (HOME, "That does not pay."),
        (HOME, "times with --recipe sparse."),
        (f"{HOME} --bandwidth 10gbit", "That pays."),
        (f"{HOME} --bandwidth 100gbit --speeds 1,1/3", "compute 1.3 times the samples a second"),
        (f"{HOME} --device CPU", "The codec's cost is that of a CPU's core"),
        (f"{HOME} --machines 1", "One machine has no link to wait for"),
        (f"{HOME} --compute-ms 0", "That does not pay."),
        ("--model-mb 50 --compute-ms 1000", "given --machines (4), --bandwidth (10gbit), --round"),
    ],
)
def test_what_it_says(words, says, plan):
    assert says in flowing(plan(words))


@pytest.mark.release
def test_all_adds_every_method(plan):
    rows = json.loads(plan(f"{HOME} --all --json"))["predictions"]
    assert {one["method"] for one in rows} >= METHODS.keys()


def test_json_has_the_predictions_for_a_measured_cluster(plan, tmp_path):
    file = tmp_path / "bench.json"
    file.write_text(json.dumps({"cluster": Measured(6, 2, Speeds(1e8, 1e-3)).plain()}))
    model = "--model-mb 350 --compute-ms 120 --device cpu --method gossip_pga"
    output = json.loads(plan(f"{model} --measured {file} --latency 30us --json"))
    assert output["cluster"] == Measured(6, 2, Speeds(1e8, 3e-5)).plain()
    expected = predict(GossipPGA(), Job.of(6, 2, 350_000_000, 0.12), Speeds(1e8, 3e-5), "delayed")
    last = output["predictions"][-1]
    assert (last["name"], last["seconds"]) == ("gossip_pga, delayed", expected.seconds)


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ("", "expected --model-mb and --compute-ms, as in"),
        ("--model-mb 5", "expected --compute-ms, as in"),
        (f"{HOME} --device cpu --pcie 1GB/s", "--pcie"),
        (f"{HOME} --bandwidth 25", "such as 25gbit"),
        (f"{HOME} --round-trip 0us", "such as 30us"),
        (f"{HOME} --machines 0", "expected a whole number from 1"),
        (f"{HOME} --method crosover", "did you mean 'crossover'"),
        (f"{HOME} --measured /nowhere", "bench --json"),
        (f"{HOME} --speeds 1,0.5,1", "one for each of 2 machines"),
        (f"{HOME} --late 0.05,100ms", "no longer takes --late. To see"),
        (f"{HOME} --segments 4", "no longer takes --segments. Leave it out"),
        (f"{HOME} --batch-size 8", "no longer takes --batch-size. Leave it out"),
        (f"{HOME} --node-loss", "no longer takes --node-loss. Leave it out"),
    ],
)
def test_what_is_missing_or_wrong_is_named(words, says, capsys):
    assert main(["plan", *words.split()]) == 2
    assert says in capsys.readouterr().err
