"""Which settings of trainers the machines compare, and how a difference is named."""

from __future__ import annotations

import enum
from argparse import Namespace
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import pytest

from gossip_hvd.anywhere.loop.trainer_settings import comparable, describe_differences


class Schedule(enum.Enum):
    COSINE = "cosine"


@dataclass
class Nested:
    alpha: int = 8
    options: dict = field(default_factory=dict)


def warning(name, first, second):
    return describe_differences({"a": comparable({name: first}), "b": comparable({name: second})})


@pytest.mark.parametrize(
    ("name", "first", "second"),
    [
        ("seed", 42, 7),
        ("never_heard_of", None, 0.1),
        ("drop_path_rate", 0.1, 0.2),
        ("lora_rank", 8, 16),
        ("eos_token", "</s>", "<end>"),
        ("lr_scheduler_kwargs", {}, {"min_lr": 0.1}),
        ("adapter", Nested(8), Nested(16)),
        ("args", Namespace(lr=0.1), Namespace(lr=0.2)),
        ("lr", np.float32(0.1), np.float32(0.2)),
        ("limit", float("inf"), 1.0),
        ("template", "x" * 5000 + "a", "x" * 5000 + "b"),
    ],
)
def test_a_difference_is_named(name, first, second):
    text = warning(name, first, second)
    assert f"  {name}" in text
    assert len(text) < 500


@pytest.mark.parametrize(
    ("name", "first", "second"),
    [
        ("output_dir", "a", "b"),
        ("data", "/home/a/data", "/mnt/data"),
        ("data", Path("a"), "b"),
        ("shards", ["/a/1"], ["/b/1"]),
        ("per_device_train_batch_size", 4, 8),
        ("gradient_accumulation_steps", 4, 8),
        ("dataloader_num_workers", 0, 8),
        ("bf16", True, False),
        ("report_to", ["wandb"], []),
        ("model_init_kwargs", {"dtype": "bfloat16", "device_map": 0}, {"dtype": "float16"}),
        ("num_train_epochs", 3, 3.0),
        ("lr", 0.1 + 0.2, 0.3),
        ("schedule", Schedule.COSINE, "cosine"),
        ("targets", {"q", "v", "k"}, ["k", "q", "v"]),
        ("transform", object(), object()),
    ],
)
def test_machines_may_differ_in_what_describes_them(name, first, second):
    assert not warning(name, first, second)


def test_a_nested_setting_is_named_by_its_whole_name():
    first, second = ({"notes": "x" * 200, "optimizer": {"lr": lr}} for lr in (0.1, 0.2))
    assert "\n  cfg.optimizer.lr: 0.1 on a, 0.2 on b\nEach" in warning("cfg", first, second)


def test_credentials_are_not_sent():
    settings = {"hub_token": "hidden", "api_key": "hidden", "db": "postgres://me:hidden@host"}
    assert "hidden" not in f"{comparable(settings | {'model_init_kwargs': {'token': 'hidden'}})}"


def test_each_value_is_named_once_and_many_differences_are_counted():
    every = {"a": {"seed": "1"}, "b": {"seed": "1"}, "c": {"seed": "2"}, "d": {}}
    assert "  seed: 1 on a, 2 on c\n" in describe_differences(every)
    many = {machine: dict.fromkeys(map(str, range(20)), machine) for machine in "ab"}
    assert "  and 8 more\n" in describe_differences(many)
