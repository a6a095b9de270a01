"""``plan`` counts the weights that are trained."""

from __future__ import annotations

import json
import struct

import pytest

from gossip_hvd.cli import main

SHAPES = {
    "model.embed_tokens.weight": [32000, 1024],
    "model.layers.0.q_proj.weight": [1024, 1024],
    "model.layers.0.up_proj.weight": [4096, 1024],
    "model.layers.0.norm.weight": [1024],
    "lm_head.weight": [32000, 1024],
}

LINK = "--nodes 2 --compute-ms 500 --bandwidth 100mbit --round-trip 20ms --method allreduce"


def write_header(path, shapes):
    header = {name: {"dtype": "BF16", "shape": shape} for name, shape in shapes.items()}
    text = json.dumps(header | {"__metadata__": {"format": "pt"}}).encode()
    path.write_bytes(struct.pack("<Q", len(text)) + text)


@pytest.fixture
def model(tmp_path):
    write_header(tmp_path / "model.safetensors", SHAPES)
    return tmp_path


@pytest.mark.parametrize(
    ("words", "count"),
    [
        ("", 2 * 32000 * 1024 + 5 * 1024**2 + 1024),
        ("--lora-rank 8", 8 * (2048 + 5120)),
        ("--lora-rank 8 --lora-targets q_proj,", 8 * 2048),
    ],
)
def test_the_count_is_the_models_size(words, count, model, capsys):
    assert main(["plan", "--weights", f"{model}", "--json", *f"{LINK} {words}".split()]) == 0
    assert json.loads(capsys.readouterr().out)["model_bytes"] == 4 * count


def test_only_the_adapter_of_a_folder_counts(model, capsys):
    write_header(model / "adapter_model.safetensors", {"a.lora_A.weight": [16, 1024]})
    assert main(["plan", "--weights", f"{model}", *LINK.split()]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "trains 16,384 weights" in text


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ("--weights {} --lora-rank 8 --lora-targets k_proj", "layers are: q_proj, up_proj"),
        ("--weights {} --model-mb 5", "either --weights or --model-mb"),
        ("--weights {}/missing", "there is no file or folder"),
        (f"--weights {__file__}", "is no safetensors file"),
        ("--model-mb 5 --lora-rank 8", "needs --weights"),
    ],
)
def test_what_cannot_be_counted_is_refused(words, says, model, capsys):
    assert main(["plan", *f"{LINK} {words.format(model)}".split()]) == 2
    assert says in capsys.readouterr().err
