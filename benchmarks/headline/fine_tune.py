"""The program that every host of a whole run executes, for every entrant.

It trains all weights with Hugging Face's ``Trainer``, and does not import gossip_hvd. Where the
trainer evaluates, the hosts note the time and stop the clock. They then compute the test loss
together, and compare notes through a shared folder.
"""

from __future__ import annotations

import argparse
import json
import signal
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.func import functional_call
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed

from benchmarks.headline.baselines import BASELINES, Baseline, Parts
from benchmarks.headline.entrants import ENTRANTS, Setting
from benchmarks.headline.task import rate_factor


def slow_down(factor: int) -> None:
    """From now on sleep in proportion to all processor time that this process uses."""
    last = time.process_time()

    def sleep(*_: Any) -> None:
        nonlocal last
        used, last = time.process_time() - last, time.process_time()
        time.sleep((factor - 1) * used)

    signal.signal(signal.SIGPROF, sleep)
    signal.siginterrupt(signal.SIGPROF, False)
    signal.setitimer(signal.ITIMER_PROF, *[0.02 * (factor > 1)] * 2)


class Checks(TrainerCallback):  # type: ignore[misc]
    """Asks for an evaluation after the given steps, and keeps the times and losses.

    Attributes:
        start: the seconds before the first step.
        found: of each check, its step, seconds and loss, and whether the hosts had one model.
    """

    def __init__(self, asked: argparse.Namespace, model: Any, baseline: Baseline) -> None:
        self._asked, self._model, self._weights = asked, model, baseline.weights
        self._slowness = ENTRANTS[asked.setting.entrant].slowness
        self._test = torch.tensor(np.load(asked.data)["test"][asked.host :: len(self._slowness)])
        self.found: list[dict[str, Any]] = []
        self.start = self._paused = 0.0

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.start = self.start or time.monotonic() - self._asked.began

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_evaluate = state.global_step in self._asked.checks

    def check(self, step: int) -> bool:
        """Evaluate off the clock, once all hosts are here; returns whether the run may end."""
        last = max(self._exchange(f"arrived-{step}", time.monotonic()))
        slow_down(1)
        names, weights = zip(*self._model.named_parameters(), strict=True)
        values = [one.detach() for one in (self._weights() if self._weights else weights)]
        sums = self._exchange(f"sums-{step}", [int(one.view(torch.int32).sum()) for one in values])
        if not (equal := all(one == sums[0] for one in sums)):
            replicas = self._exchange(f"weights-{step}", values)
            values = [sum(parts) / len(parts) for parts in zip(*replicas, strict=True)]
        losses = self._exchange(f"loss-{step}", self._loss(dict(zip(names, values, strict=True))))
        loss, seconds = sum(losses) / len(losses), last - self._asked.began - self._paused
        self.found.append({"step": step, "seconds": seconds, "loss": loss, "equal": equal})
        self._paused += time.monotonic() - last
        slow_down(self._slowness[self._asked.host])
        return bool(loss <= self._asked.target)

    @torch.no_grad()
    def _loss(self, weights: dict[str, torch.Tensor]) -> float:
        self._model.eval()
        total = sum(
            len(rows) * functional_call(self._model, weights, rows, {"labels": rows}).loss
            for rows in self._test.split(6)
        )
        self._model.train()
        return float(total) / len(self._test)

    def _exchange(self, name: str, value: Any) -> list[Any]:
        """Save this host's value, and return those of all hosts as soon as they exist."""
        paths = [self._asked.folder / f"{name}-{host}.pt" for host in range(len(self._slowness))]
        own = paths[self._asked.host]
        torch.save(value, draft := own.with_suffix(".draft"))
        draft.rename(own)
        while not all(path.exists() for path in paths):
            time.sleep(0.002)
        return [torch.load(path) for path in paths]


class CheckedTrainer(Trainer):  # type: ignore[misc]
    """Trains through the baseline's wrapper of the model, and lets ``Checks`` evaluate."""

    baseline: Baseline
    checks: Checks

    def compute_loss(self, model: Any, *args: Any, **kwargs: Any) -> Any:
        return super().compute_loss(self.baseline.model, *args, **kwargs)

    def evaluate(self, *_: Any, **__: Any) -> dict[str, float]:
        self.control.should_training_stop |= self.checks.check(self.state.global_step)
        self.control.should_evaluate = False
        return {}


def train(asked: argparse.Namespace, stack: ExitStack) -> dict[str, Any]:
    """Train until the target is reached or the last check has been made."""
    setting, slowness = asked.setting, ENTRANTS[asked.setting.entrant].slowness
    set_seed(asked.seed)
    model = AutoModelForCausalLM.from_pretrained(asked.model, dtype=torch.float32)
    optimizer = torch.optim.AdamW(model.parameters(), setting.rate, weight_decay=0, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, partial(rate_factor, planned=setting.steps)
    )
    # All entrants read the same rows in the same order. ``run`` divides them by itself.
    rows = np.random.default_rng(asked.seed).permutation(np.load(asked.data)["train"])
    baseline = Baseline(model)
    if attach := BASELINES.get(setting.entrant):
        parts = Parts(asked.host, len(slowness), model, optimizer, stack)
        rows, baseline = rows[asked.host :: len(slowness)], attach(parts, **setting.options)
    arguments = TrainingArguments(
        f"{asked.folder / f'host-{asked.host}'}",
        per_device_train_batch_size=setting.batch,
        max_steps=max(asked.checks),
        train_sampling_strategy="sequential",
        save_strategy="no",
        seed=asked.seed,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    data = [{"input_ids": row, "labels": row} for row in torch.tensor(rows)]
    trainer = CheckedTrainer(model, arguments, train_dataset=data, optimizers=(optimizer, schedule))
    trainer.baseline, trainer.checks = baseline, Checks(asked, model, baseline)
    trainer.add_callback(trainer.checks)
    slow_down(slowness[asked.host])
    trainer.train()
    slow_down(1)
    weights = sum(one.numel() for one in model.parameters() if one.requires_grad)
    return {"start": trainer.checks.start, "weights": weights, "checks": trainer.checks.found}


def main() -> None:
    """Train, and let the first host write the result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("setting", type=lambda text: Setting(**json.loads(text)))
    parser.add_argument("--model", type=Path)
    parser.add_argument("--data", type=Path)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--checks", type=int, nargs="+")
    parser.add_argument("--target", type=float)
    parser.add_argument("--folder", type=Path)
    parser.add_argument("--began", type=float, help="the monotonic clock before the first process")
    parser.add_argument("--host", type=int, default=0)
    asked = parser.parse_args()
    with ExitStack() as stack:
        result = train(asked, stack)
        if not asked.host:
            (asked.folder / "result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
