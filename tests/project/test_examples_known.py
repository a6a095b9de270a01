"""The demo compares its methods in one job, ResNet-50 learns and continues, a real GPT-2 learns."""

from __future__ import annotations

import importlib.util
import re
import shlex
import sys
from pathlib import Path

import numpy as np
import pytest
from launch import LEAN, ROOT, launch, with_packages
from PIL import Image
from rich.console import Console

pytestmark = pytest.mark.slow

EXAMPLES = ROOT / "examples"


@pytest.mark.extended
def test_the_demo_trains_in_three_ways_on_its_link(monkeypatch, tmp_path) -> None:
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.setattr(sys, "argv", ["demo.py"])
    for name, value in (LEAN | with_packages("pandas", "scipy", "sklearn")).items():
        monkeypatch.setenv(name, value)
    demo = importlib.import_module("demo")
    for name, value in {"RANKS": 2, "EPOCHS": 1}.items():
        monkeypatch.setattr(demo, name, value)
    console = Console(record=True, width=200)

    found = demo.run_all(console)

    shown = console.export_text()
    in_bars = re.findall(r"1/1 epochs, ([\d.]+) s of training", shown)
    exact, advice, gossip = found.values()
    seconds = [run["seconds"] for run in found.values()]  # These are means, and a bar has rank 0's.
    assert [float(one) for one in in_bars] == pytest.approx(seconds, rel=0.2, abs=0.5)
    assert exact["bytes_per_node"] / exact["rounds"] == pytest.approx(2 * 78_000, rel=0.05)
    for run in found.values():
        assert run["merged_accuracy"] > 0.5
        assert run["seconds"] > 0.9 * run["bytes_per_node"] * 8 / (demo.MEGABITS * 1e6)
    exact |= {"seconds": 9, "merged_accuracy": 0.99}
    advice |= {"seconds": 3, "merged_accuracy": 0.96}
    gossip |= {"seconds": 2, "merged_accuracy": 0.99}
    assert (
        "3.0 times as fast as with all-reduce in fp16, and with Crossover-SGD 4.5"
        in demo.summary(found)
    )
    assert len(demo.judge(found)) == 2
    monkeypatch.setattr(demo, "PLOT", tmp_path / "demo.png")
    demo.draw(found)
    assert demo.PLOT.stat().st_size


@pytest.mark.release
@pytest.mark.parametrize(
    ("network", "file"), [("transformers", "model.safetensors"), ("torchvision", "resnet50.pth")]
)
def test_resnet50_tells_red_from_blue_and_continues_a_run(
    network: str, file: str, tmp_path: Path
) -> None:
    if importlib.util.find_spec(network) is None:
        pytest.skip(f"{network} is not installed")
    noise = np.random.default_rng(0)
    for part, count in {"train": 32, "val": 5}.items():
        for name, colour in {"red": (200, 0, 0), "blue": (0, 0, 200)}.items():
            (tmp_path / part / name).mkdir(parents=True)
            for number in range(count):
                pixels = (noise.integers(50, size=(40, 48, 3)) + colour).astype(np.uint8)
                Image.fromarray(pixels).save(tmp_path / part / name / f"{number}.JPEG")
    folders = shlex.join([f"{tmp_path}", "--output", f"{tmp_path / 'run'}"])
    options = f"{folders} --network {network} --epochs 1 --batch 8 --pixels 32 --workers 0"
    environ = {**with_packages(network), "GOSSIP_HVD_NODE_SIZE": "1"}

    twice = ("resnet50", options, options)
    done = launch(EXAMPLES / "repeat.py", 2, *twice, environ=environ, limit=120, adapter="torch")

    assert (done.code, done.left) == (0, ()), done.text
    assert done.out.count("epoch 1:") == 1, done.text
    assert re.findall(r"merged model, top-1 (\S+)%", done.out) == ["100.0"] * 2, done.text
    weights = tmp_path / "run" / "merged" / file
    assert weights.stat().st_size == pytest.approx(4 * 23.5e6, rel=0.01)


@pytest.mark.release  # It downloads 350 MB.
def test_a_pretrained_gpt2_from_the_hub_learns(tmp_path: Path) -> None:
    given = ROOT / "LICENSE", "--model=distilbert/distilgpt2", f"--output={tmp_path}", "--steps=5"
    environ = {**with_packages("transformers"), "GOSSIP_HVD_NODE_SIZE": "1"}
    done = launch(EXAMPLES / "gpt2.py", 2, *map(str, given), environ=environ, limit=300, cold=True)
    assert (done.code, done.left) == (0, ()), done.text
    ((before, after),) = re.findall(r"Perplexity (\S+) before, (\S+) after", done.out)
    assert float(after) < 0.9 * float(before) < 200, done.text


@pytest.mark.release
def test_the_lightning_example_learns() -> None:
    if importlib.util.find_spec("lightning") is None:
        pytest.skip("lightning is not installed")
    environ = {**with_packages("pandas", "scipy", "sklearn"), "GOSSIP_HVD_NODE_SIZE": "1"}
    program = EXAMPLES / "migrate" / "lightning_after.py"
    done = launch(program, 2, environ=environ, limit=120, cold=True)
    assert (done.code, done.left) == (0, ()), done.text
    (accuracy,) = re.findall(r"accuracy (\S+) %", done.out)
    assert float(accuracy) > 75, done.text
