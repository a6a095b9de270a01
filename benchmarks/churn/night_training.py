"""The program of ``night``: an ordinary ``Trainer`` script, which sleeps for a GPU's time.

A small network learns labels that are drawn from another network's predictions. The argument is the
number of steps. It writes the files ``pid``, ``steps.jsonl`` and ``result.json``.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments

ROWS, STEP_SECONDS = 32, 1.0
"""The batch, and the time in which one machine computes it."""

HELD_OUT = 4000


class Classifier(nn.Module):
    """Two layers; ``rows`` is the size of the latest batch."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 16))
        self.rows = 0

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        self.rows = len(x)
        if self.training:
            time.sleep(STEP_SECONDS * len(x) / ROWS)
        return {"loss": nn.functional.cross_entropy(self.layers(x), labels)}


class StepLog(TrainerCallback):  # type: ignore[misc]
    """Writes a line for each step, which says whether this machine has computed all its rows."""

    def on_step_end(self, args: Any, state: Any, control: Any, model: Any, **_: Any) -> None:
        line = {"time": time.time(), "step": state.global_step, "alone": model.rows == ROWS}
        with open("steps.jsonl", "a") as file:
            print(json.dumps(line), file=file)


def main() -> None:
    """Train, and write the held-out losses and a hash of the weights."""
    steps = int(sys.argv[1])
    Path("pid").write_text(f"{os.getpid()}")
    torch.manual_seed(0)
    x = torch.randn(HELD_OUT + steps * ROWS // 2, 64)
    labels = torch.distributions.Categorical(logits=16 * Classifier().layers(x)).sample()
    rows = torch.utils.data.StackDataset(x=x[HELD_OUT:], labels=labels[HELD_OUT:])
    model = Classifier()

    def held_out_loss() -> float:
        return float(model.eval()(x[:HELD_OUT], labels[:HELD_OUT])["loss"].item())

    first_loss = held_out_loss()
    arguments = TrainingArguments(
        "out",
        use_cpu=True,
        report_to=[],
        per_device_train_batch_size=ROWS,
        learning_rate=2e-3,
        max_steps=steps,
        logging_steps=10,
        save_steps=100,
        save_total_limit=2,
    )
    Trainer(model, arguments, train_dataset=rows, callbacks=[StepLog()]).train()
    weights = nn.utils.parameters_to_vector(model.parameters()).detach().numpy().tobytes()
    digest = hashlib.sha256(weights).hexdigest()[:12]
    result = {"first loss": first_loss, "loss": held_out_loss(), "weights": digest}
    Path("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
