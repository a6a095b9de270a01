"""The programs, with configurations as their users write them, and a small data set."""

from __future__ import annotations

import csv
import json
import random
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

LANGUAGE_MODEL, ENCODER = "distilbert/distilgpt2", "sentence-transformers/all-MiniLM-L6-v2"

CITIES = {"tea": "London", "wine": "Paris", "rice": "Tokyo", "coal": "Berlin"}

TEST_ROWS = 8

Json = dict[str, Any]


@dataclass(frozen=True)
class Settings:
    """What differs between the configurations of one program."""

    model: str
    data: Path
    batch: int
    steps: int
    seed: int = 0
    rank: int = 8
    rate: float = 0.005


@dataclass(frozen=True)
class Program:
    """A program, which reads ``config.yaml`` in its working folder and writes to ``out`` there.

    Attributes:
        command: starts it.
        packages: those whose versions are reported; the first one provides the program.
        model: the name of its pretrained model on the hub.
        config: returns the content of its configuration file.
        weights: a pattern for the file with the trained weights; the newest match counts.
        results: returns the logged rows of a finished run, given its working folder.
    """

    command: tuple[str, ...]
    packages: tuple[str, ...]
    model: str
    config: Callable[[Settings], Json]
    weights: str
    results: Callable[[Path], list[Json]]

    def write_config(self, folder: Path, settings: Settings) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "config.yaml").write_text(json.dumps(self.config(settings), indent=1))

    def eval_loss(self, folder: Path) -> float:
        return float([row["eval_loss"] for row in self.results(folder) if row.get("eval_loss")][-1])


def pretrained(name: str) -> str:
    """Return the folder of a model from the hub, so that hosts without a network can load it."""
    from huggingface_hub import snapshot_download

    files = ["config.json", "*token*.json", "vocab.*", "merges.txt", "model.safetensors"]
    return snapshot_download(name, allow_patterns=files)


def write_data(folder: Path, rows: int) -> Path:
    """Write orders, each of which is unique; the goods decide the city that it goes to."""
    draw = random.Random(0)
    numbers = draw.sample(range(100, 100 + 2 * (rows + TEST_ROWS)), rows + TEST_ROWS)
    lines = []
    for number in numbers:
        label = draw.randrange(len(CITIES))
        goods, city = [*CITIES.items()][label]
        prompt = f"Order {number} of {goods} goes to"
        row = {"prompt": prompt, "completion": f" {city}", "label": label}
        lines.append(json.dumps(row))
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "train.jsonl").write_text("\n".join(lines[:rows]))
    (folder / "test.jsonl").write_text("\n".join(lines[rows:]))
    columns = {"prompt": "prompt", "response": "completion"}
    info = {n: {"file_name": f"../{n}.jsonl", "columns": columns} for n in ("train", "test")}
    (folder / "llamafactory").mkdir(exist_ok=True)
    (folder / "llamafactory" / "dataset_info.json").write_text(json.dumps(info))
    return folder


def _of_a_trainer(settings: Settings) -> Json:
    return {
        "output_dir": "out",
        "max_steps": settings.steps,
        "learning_rate": settings.rate,
        "eval_strategy": "steps",
        "eval_steps": settings.steps,
        "save_steps": settings.steps,
        "logging_steps": 1,
        "seed": settings.seed,
        "bf16": False,
        "gradient_checkpointing": False,
    }


def _of_hugging_face(settings: Settings) -> Json:
    return _of_a_trainer(settings) | {
        "model_name_or_path": settings.model,
        "per_device_train_batch_size": settings.batch,
        "use_cpu": True,
        "report_to": "none",
        "disable_tqdm": True,
    }


def _trl(settings: Settings) -> Json:
    lora = {"use_peft": True, "lora_r": settings.rank, "lora_target_modules": "all-linear"}
    loss = {"loss_type": "nll", "completion_only_loss": False}
    return _of_hugging_face(settings) | lora | loss | {"dataset_name": f"{settings.data}"}


def _llamafactory(settings: Settings) -> Json:
    return _of_hugging_face(settings) | {
        "stage": "sft",
        "do_train": True,
        "finetuning_type": "lora",
        "lora_rank": settings.rank,
        "lora_target": "c_attn,c_fc,c_proj",
        "dataset_dir": f"{settings.data / 'llamafactory'}",
        "dataset": "train",
        "eval_dataset": "test",
        "template": "empty",
        "train_on_prompt": True,
        "disable_gradient_checkpointing": True,
    }


def _axolotl(settings: Settings) -> Json:
    kind = {"field_instruction": "prompt", "field_output": "completion"}
    kind |= {"format": "{instruction}", "no_input_format": "{instruction}"}
    train, test = (
        [
            {
                "path": f"{settings.data / name}.jsonl",
                "ds_type": "json",
                "type": kind,
                "split": "train",
            }
        ]
        for name in ("train", "test")
    )
    return _of_a_trainer(settings) | {
        "base_model": settings.model,
        "adapter": "lora",
        "lora_r": settings.rank,
        "lora_alpha": 2 * settings.rank,
        "lora_target_modules": ["c_attn", "c_fc", "c_proj"],
        # Axolotl turns its GPU kernels for LoRA on by default.
        **{f"lora_{part}_kernel": False for part in ("mlp", "qkv", "o", "embedding")},
        "datasets": train,
        "test_datasets": test,
        "micro_batch_size": settings.batch,
        "gradient_accumulation_steps": 1,
        "sequence_len": 32,
        "train_on_inputs": True,
        "pad_to_sequence_len": False,
        "optimizer": "adamw_torch",
        "lr_scheduler": "linear",
        "fp16": False,
        "special_tokens": {"pad_token": "<|endoftext|>"},
        "dataset_num_proc": 1,
        "dataloader_num_workers": 0,
    }


def _lightning(settings: Settings) -> Json:
    logger = {"class_path": "CSVLogger", "init_args": {"save_dir": "out"}}
    return {
        "seed_everything": settings.seed,
        "model": {"pretrained": settings.model, "classes": len(CITIES), "rate": 0.002},
        "data": {
            "folder": f"{settings.data}",
            "pretrained": settings.model,
            "batch_size": settings.batch,
        },
        "trainer": {
            "accelerator": "cpu",
            "max_epochs": 1,
            "default_root_dir": "out",
            "logger": logger,
            "log_every_n_steps": 1,
            "enable_progress_bar": False,
        },
    }


def _trainers_logs(folder: Path) -> list[Json]:
    return json.loads(newest(folder, "out/checkpoint-*/trainer_state.json").read_text())[
        "log_history"
    ]


def _lightnings_logs(folder: Path) -> list[Json]:
    with newest(folder, "out/**/metrics.csv").open() as file:
        return [
            {name: value for name, value in row.items() if value} for row in csv.DictReader(file)
        ]


def newest(folder: Path, pattern: str) -> Path:
    return max(folder.glob(pattern), key=lambda path: path.stat().st_mtime)


ADAPTER, BENEATH = "out/adapter_model.safetensors", ("transformers", "torch")

PROGRAMS = {
    "trl": Program(
        ("trl", "sft", "--config", "config.yaml"),
        ("trl", "peft", *BENEATH),
        LANGUAGE_MODEL,
        _trl,
        ADAPTER,
        _trainers_logs,
    ),
    "lightning": Program(
        ("python", f"{Path(__file__).with_name('lightning_cli.py')}", "fit", "-c", "config.yaml"),
        ("lightning", "jsonargparse", *BENEATH),
        ENCODER,
        _lightning,
        "out/**/*.ckpt",
        _lightnings_logs,
    ),
    "llamafactory": Program(
        ("llamafactory-cli", "train", "config.yaml"),
        ("llamafactory", "peft", *BENEATH),
        LANGUAGE_MODEL,
        _llamafactory,
        ADAPTER,
        _trainers_logs,
    ),
    "axolotl": Program(
        ("axolotl", "train", "config.yaml", "--launcher", "python"),
        ("axolotl", "peft", *BENEATH),
        LANGUAGE_MODEL,
        _axolotl,
        ADAPTER,
        _trainers_logs,
    ),
}
