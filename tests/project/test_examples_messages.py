"""What the examples say of their device, speed and job, and what their options choose."""

import argparse
import os
import socket
import sys
from types import SimpleNamespace

import pytest
from example_modules import example
from installed import needs
from launch import ROOT

devices, presets, progress = map(example, ("devices", "presets", "progress"))


def parsed(monkeypatch, options):
    monkeypatch.setattr(sys, "argv", ["resnet50.py", "imagenet", *options.split()])
    return presets.parse(argparse.ArgumentParser(), "resnet50")


@pytest.mark.parametrize(
    ("gpus", "visible", "cuda", "cause"),
    [
        ([], "0", None, None),
        (["A100"], "0", None, "this build of PyTorch has no CUDA"),
        (["A100"], "", "13.0", "CUDA_VISIBLE_DEVICES= hides it"),
        (["A100"], "0", "13.0", "PyTorch cannot open it"),
    ],
)
def test_a_gpu_that_is_not_used_is_named(gpus, visible, cuda, cause, monkeypatch, capsys):
    torch = pytest.importorskip("torch")
    monkeypatch.setattr(devices, "gpus", lambda: gpus)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", cuda)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert [devices.torch_device(rank).type for rank in range(2)] == ["cpu"] * 2
    out, err = capsys.readouterr()
    assert out.count("trains on the CPU") == 1
    assert (
        err.count(f"a GPU (A100) that is not used: {cause}") == len(err.splitlines()) == len(gpus)
    )


@needs("torch", "2.4", "autocast's state by device")
@pytest.mark.parametrize(
    ("device", "capability", "mixed"),
    [("cpu", (9, 0), False), ("cuda:1", (7, 0), False), ("cuda:1", (8, 0), True)],
)
def test_only_a_gpu_with_bfloat16_computes_in_it(device, capability, mixed, monkeypatch):
    torch = pytest.importorskip("torch")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda **_: True)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    with devices.mixed_precision(torch.device(device)):
        assert torch.is_autocast_enabled("cuda") == mixed
        assert (torch.get_autocast_dtype("cuda") == torch.bfloat16) == mixed
        assert not torch.is_autocast_enabled("cpu")


@pytest.mark.parametrize("rank", [0, 1])
def test_keras_on_pytorch_gets_the_gpu_of_its_rank(rank, monkeypatch):
    torch, chosen = pytest.importorskip("torch"), []
    keras = SimpleNamespace(backend=SimpleNamespace(backend=lambda: "torch"))
    monkeypatch.setitem(sys.modules, "keras", keras)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "set_device", chosen.append)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: "A100")
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (8, 0))
    assert devices.choose_for_keras(rank) == (8, 0)
    assert chosen == [torch.device("cuda", rank)]


def test_every_example_that_trains_names_its_device():
    for file in (ROOT / "examples").rglob("*.py"):
        text = file.read_text(encoding="utf-8")
        if '"__main__"' in text and file.name not in ("demo.py", "repeat.py"):
            assert " devices." in text or " trains on " in text, file


def test_the_meter_tells_waiting_from_training():
    time = SimpleNamespace(now=0.0)

    def batches():
        for _ in range(5):
            time.now += 1
            yield None

    meter = progress.InputMeter(600, lambda: time.now)
    for _ in meter.timed(batches()):
        time.now += 3
    assert meter.reading() == (3000, 20, 5)
    both = [meter.reading(), progress.Reading(3000, 20, 0)]
    assert progress.throughput(both, "images") == "300 images/s, 25% waiting for data"


@pytest.mark.parametrize("shown", [True, False])
def test_long_work_shows_its_progress(shown, capsys):
    time = SimpleNamespace(now=0.0)
    for _ in progress.Progress("image", 8, shown, lambda: time.now).over(range(8)):
        time.now += 10
    lines = ["image 3 of 8, about 0.8 min left", "image 6 of 8, about 0.3 min left"]
    assert capsys.readouterr().out.splitlines() == lines * shown


@pytest.mark.parametrize(("ranks", "workers"), [(1, 16), (8, 7), (64, 1)])
def test_ranks_share_their_cores_among_workers(ranks, workers, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {*range(64)}, raising=False)
    others = [("another machine", {0}), (socket.gethostname(), {64})]
    assert presets.spare_cores(lambda own: [own] * ranks + others) == workers


@pytest.mark.parametrize(
    ("options", "gossip", "folder"),
    [
        ("", {"method": "crossover", "lr_correction": False}, ""),
        ("--seed 3", {"method": "crossover", "lr_correction": False, "seed": 3}, ",seed=3"),
        ("--recipe sparse", {"recipe": "sparse"}, ",recipe=sparse"),
        ("--method sgp --recipe any", {"recipe": "any", "method": "sgp"}, ",method=sgp,recipe=any"),
    ],
)
def test_seed_and_recipe_reach_the_library_and_name_the_run(options, gossip, folder, monkeypatch):
    args = parsed(monkeypatch, f"--paper crossover {options}")
    assert presets.Schedule(args, 8, 1_281_167).gossip == gossip
    assert args.output.name == f"resnet50,data=imagenet,paper=crossover{folder}"


@pytest.mark.parametrize(
    ("options", "nodes", "noted"),
    [
        ("", 2, True),
        ("", 4, False),
        ("--method allreduce", 2, False),
        ("--recipe auto", 2, True),
        ("--recipe sparse", 2, False),
    ],
)
def test_two_nodes_are_said_to_show_nothing(options, nodes, noted, monkeypatch, capsys):
    presets.note_two_nodes(parsed(monkeypatch, f"--paper pga {options}"), nodes)
    assert ("exact mean" in capsys.readouterr().out) == noted


@pytest.mark.parametrize("paper", ["pga", "aga"])
def test_the_authors_time_has_its_caveat(paper, monkeypatch, capsys):
    presets.print_result(parsed(monkeypatch, f"--paper {paper}"), 0.5, 1, "model")
    assert "whether by Gossip-PGA or by Gossip-AGA" in capsys.readouterr().out.splitlines()[-1]
