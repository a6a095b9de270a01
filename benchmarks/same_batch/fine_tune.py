"""Fine-tunes distilgpt2 with Hugging Face's ``Trainer``, and writes its times and its loss."""

from __future__ import annotations

import argparse
import json
import statistics
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed

from benchmarks.headline.fine_tune import slow_down

BATCH, ACCUMULATION = 4, 4
"""With rows of 64 tokens, a step has 1,024 tokens."""

RATE_OF_ALL_WEIGHTS, RATE_OF_LORA = 1e-4, 1e-3


class Times(TrainerCallback):  # type: ignore[misc]
    """Notes when steps end, and times a fixed matrix product, since the computer's speed drifts."""

    def __init__(self) -> None:
        self.steps: list[float] = []
        self.gauges: list[float] = []
        self._matrix = torch.ones(768, 768)

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.steps.append(time.monotonic())
        began = time.thread_time()
        torch.mm(self._matrix, self._matrix)
        self.gauges.append(time.thread_time() - began)


def rows_of(tokens: np.ndarray) -> list[dict[str, torch.Tensor]]:
    return [{"input_ids": row, "labels": row} for row in torch.tensor(tokens)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", type=Path)
    parser.add_argument("--data", type=Path)
    parser.add_argument("--output", type=Path)
    parser.add_argument("--lora", action="store_true")
    parser.add_argument("--steps", type=int)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--slowness", type=int, default=1)
    parser.add_argument("--began", type=float, help="the monotonic clock before the first process")
    asked = parser.parse_args()

    set_seed(asked.seed)
    model = AutoModelForCausalLM.from_pretrained(asked.model, dtype=torch.float32)
    if asked.lora:
        from peft import LoraConfig, get_peft_model

        adapter = LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM")
        model = get_peft_model(model, adapter)
    arguments = TrainingArguments(
        f"{asked.output}",
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        learning_rate=RATE_OF_LORA if asked.lora else RATE_OF_ALL_WEIGHTS,
        max_steps=asked.steps,
        warmup_steps=max(1, asked.steps // 10),
        logging_steps=10,
        save_strategy="no",
        seed=asked.seed,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    data = np.load(asked.data)
    times = Times()
    trainer = Trainer(model, arguments, train_dataset=rows_of(data["train"]), callbacks=[times])
    slow_down(asked.slowness)
    trainer.train()
    seconds = time.monotonic() - asked.began
    slow_down(1)
    result = {
        "seconds": seconds,
        "step_seconds": statistics.median(np.diff(times.steps).tolist()),
        "gauge": statistics.median(times.gauges),
        "loss": trainer.evaluate(rows_of(data["test"]))["eval_loss"],
    }
    (asked.output / "result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
