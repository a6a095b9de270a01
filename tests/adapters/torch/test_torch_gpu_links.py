"""The parts of ``make test-gpu`` whose ranks pose as machines: the links and the habits."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest
import torch
from bundle import copy_iproute2
from gpu import hosts, links
from gpu.resnet import ResNet
from gpu.table import Table
from installed import needs
from launch import ROOT, launch, with_packages

from benchmarks import testbed

RECENT = needs("torch", "2.4", "torch.amp.GradScaler, and bfloat16 in gloo")

STEPS = {
    ("alone", links.UNSHAPED): 0.100,
    ("fp16", 5): 0.500,
    ("bf16", 5): 0.450,
    ("powersgd", 5): 0.120,
    ("default", 5): 0.150,
    ("fp16", 10): 0.250,
    ("default", 10): 0.120,
    ("default", 25): 0.110,
}


def run(out: Path, *arguments: str, environ: dict[str, str] | None = None) -> str:
    given = "--out", f"{out}", *arguments
    how = {"launcher": "python", "limit": 400, "cold": True, "environ": environ}
    outcome = launch("import gpu.__main__", 1, *given, **how)
    assert outcome.code == 0, outcome.text + (out / "output.txt").read_text()
    assert not outcome.left
    return (out / "results.txt").read_text()


def test_the_goals_are_ratios_to_the_fastest_rival() -> None:
    def ends(rate: float) -> list[str]:
        return [goal.partition("; ")[2] for goal in links.goals("default", rate, STEPS)]

    assert ends(5) == [
        "3.00 × DDP, bf16 hook: met",
        "3.00 × DDP, bf16 hook: met",
        "0.80 × DDP, PowerSGD hook of rank 4: MISSED",
    ]
    assert ends(10) == ["1.20 ×: MISSED", "2.08 × Horovod, fp16: met"]
    assert ends(25) == ["none was timed"]


def test_a_missed_goal_is_reported_and_fails_nothing(tmp_path, monkeypatch) -> None:
    class Timed:
        count = 2

        def rows(self, program, api, settings, names, limit):
            choice = {"settled": True, "chose": "the 4-bit all-reduce"}
            for name in names:
                contender, rate = name.split()
                step = STEPS[contender, float(rate)]
                found = {"mean": step, "median": step, "peak": 2e10}
                yield name, found | (choice if contender == "default" else {})

    monkeypatch.setattr(links, "CUDA", True)
    monkeypatch.setattr(links.Race, "_rows", lambda _: 16)
    table = Table.begin(tmp_path, "A GPU")
    links.Race(table, Timed(), "gpt2", 0, None).run(["default", "fp16", "alone"], [10])
    assert table.end() == 0
    text = " ".join((tmp_path / "results.txt").read_text().split())
    assert "10 Gbit/s: default, chose the 4-bit all-reduce 120.0 120.0 1.20 20.00 ok" in text
    assert "at most 1.15 × the step without exchange; 1.20 ×: MISSED" in text


def test_the_resnet_has_the_weights_of_resnet_50() -> None:
    sizes = [weights.numel() for weights in ResNet().parameters()]
    assert (len(sizes), sum(sizes)) == (161, 25_557_032)


def test_without_hosts_the_table_says_why(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", f"{tmp_path}")
    monkeypatch.setattr(hosts.Hosts, "rows", lambda *_: ())
    with hosts.shaped_hosts(2, tmp_path / "log") as found:
        links.check_links(Table.begin(tmp_path, ""), found, [links.UNSHAPED])
    assert found.bed is None
    assert f"no goal is measured: {testbed.refusal()}" in (tmp_path / "results.txt").read_text()


FAILING = """
import time
from gpu import hosted

def row(world, name, settings):
    if name == "raises" and world.rank == 1:
        raise ValueError("no such luck")
    time.sleep(1000 * (name == "hangs"))
    return {"ranks": world.gather(world.rank)}

hosted.serve(row)
"""


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.skipif(torch.cuda.is_available(), reason="NCCL starts more slowly than this waits")
def test_a_row_that_fails_or_hangs_loses_only_itself(tmp_path, monkeypatch) -> None:
    (tmp_path / "failing.py").write_text(FAILING)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(map(str, (tmp_path, ROOT, ROOT / "tests"))))
    names, settings = ["first", "raises", "hangs", "last"], {"exchange": "plain"}
    rows = hosts.Hosts(2, tmp_path / "log").rows("failing", hosts.DDP, settings, names, 1)
    found = dict(rows)
    assert [*found] == names
    assert found["first"] == found["last"] == {"ranks": [0, 1]}
    assert found["raises"] == {"error": "ValueError: no such luck"}
    assert found["hangs"]["error"].startswith("no end after")


@pytest.mark.extended
@pytest.mark.slow
@RECENT
def test_the_default_is_timed_and_a_habit_runs(tmp_path) -> None:
    few = "--models", "gpt2", "--rates", "5", "--contenders", "alone", "bf16", "default"
    habit = "--habits", "accumulation", "--exchanges", "bits4"
    text = run(tmp_path, "--only", "habits", "links", *few, *habit)
    assert "default, chose " in text
    assert "began with Horovod's all-reduce" in text
    assert ("goal: 2.4 ×" in text) == (testbed.refusal() is None)
    assert "5 passed, 0 failed" in text
    assert testbed.refusal() or not hosts.the_testbed().hosts


@pytest.mark.release
@pytest.mark.slow
@RECENT
def test_every_contender_trains_both_models(tmp_path) -> None:
    text = run(tmp_path, "--only", "links", "--rates", "1", "--profile")
    assert text.count(", chose ") == 4
    assert len([*tmp_path.glob("trace-*.json.gz")]) == 14


@pytest.mark.release
@pytest.mark.slow
@RECENT
def test_the_methods_of_the_papers_are_contenders(tmp_path) -> None:
    names = "gossip_aga-delayed", "sgp"
    few = "--models", "gpt2", "--rates", "5", "--contenders", *names
    text = run(tmp_path, "--only", "links", *few)
    assert all(name in text for name in names)
    assert " 0 failed" in text


@pytest.mark.release
@pytest.mark.slow
@RECENT
def test_every_habit_trains_in_four_bits(tmp_path) -> None:
    environ = with_packages("transformers")
    text = run(tmp_path, "--only", "habits", "--exchanges", "bits4", environ=environ)
    assert "Horovod, bits4: resume" in text


@pytest.mark.skipif(not (shutil.which("ip") and shutil.which("tc")), reason="needs iproute2")
def test_the_bundle_has_ip_and_tc_without_the_c_library(tmp_path) -> None:
    copy_iproute2(Path(shutil.which("true")), tmp_path)
    assert subprocess.check_output([tmp_path / "tc", "-V"]).startswith(b"tc utility")
    assert (tmp_path / "ip").exists()
    names = [file.name for file in (tmp_path / "lib").iterdir()]
    assert names
    assert "libc.so.6" not in names
