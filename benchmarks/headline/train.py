"""The training script that every host of a whole run executes, for every entrant.

After each of the given steps the hosts merge their replicas and note the time. Then the clock is
stopped while they evaluate the model, and they compare notes through a shared folder.
"""

from __future__ import annotations

import argparse
import json
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.func import functional_call
from torch.nn.functional import cross_entropy

from benchmarks.headline.entrants import Setting
from benchmarks.headline.libraries import LIBRARIES, RANK, SIZE
from benchmarks.headline.tasks import BETAS, TASKS, Data, batches, rate_factor


def exchange(folder: Path, name: str, value: Any) -> list[Any]:
    """Save this host's value, and return those of all hosts as soon as they exist."""
    paths = [folder / f"{name}-{rank}.pt" for rank in range(SIZE)]
    torch.save(value, draft := paths[RANK].with_suffix(".draft"))
    draft.rename(paths[RANK])
    while not all(path.exists() for path in paths):
        time.sleep(0.002)
    return [torch.load(path) for path in paths]


@torch.no_grad()
def evaluate(model: torch.nn.Module, data: Data, folder: Path, step: int) -> dict[str, Any]:
    """Return the test loss of the replicas' mean, and whether the replicas are equal anyway."""
    replicas = exchange(folder, f"weights-{step}", dict(model.named_parameters()))
    mean = {name: sum(one[name] for one in replicas) / SIZE for name in replicas[0]}
    inputs, labels = (torch.tensor(data[f"test_{x}"][RANK::SIZE]) for x in ("inputs", "labels"))
    scores = torch.cat([functional_call(model, mean, part) for part in inputs.split(32)])
    loss = cross_entropy(scores, labels.flatten().long()).item()
    return {
        "loss": sum(exchange(folder, f"loss-{step}", loss)) / SIZE,
        "equal": all(torch.equal(mean[name], replicas[0][name]) for name in mean),
    }


def train(setting: Setting, asked: argparse.Namespace, stack: ExitStack) -> dict[str, Any]:
    """Train until the target is reached or the last check has been made."""
    task, data = TASKS[setting.task], dict(np.load(asked.data))
    inputs, labels = torch.tensor(data["inputs"]), torch.tensor(data["labels"])
    torch.manual_seed(asked.seed)
    plain = task.model(data)
    adamw = torch.optim.AdamW(plain.parameters(), setting.rate, BETAS, fused=True)
    model, optimizer, merge = LIBRARIES[setting.entrant](stack, plain, adamw, setting)
    checks: list[dict[str, Any]] = []
    paused, ready = 0.0, time.monotonic() - asked.began
    for step, chosen in enumerate(batches(len(inputs), SIZE * setting.batch, asked.seed), 1):
        adamw.param_groups[0]["lr"] = setting.rate * rate_factor(step - 1, setting.steps)
        mine = chosen[RANK::SIZE]
        optimizer.zero_grad()
        cross_entropy(model(inputs[mine]), labels[mine].flatten().long()).backward()
        torch.nn.utils.clip_grad_norm_(plain.parameters(), 1.0, foreach=True)
        optimizer.step()
        if step not in asked.checks:
            continue
        merge()
        # The clock runs until all hosts have merged.
        last = max(exchange(asked.folder, f"merged-{step}", time.monotonic()))
        found = evaluate(plain, data, asked.folder, step)
        checks.append({"step": step, "seconds": last - asked.began - paused, **found})
        paused += time.monotonic() - last
        if found["loss"] <= task.target or step == asked.checks[-1]:
            break
    weights = sum(one.numel() for one in plain.parameters())
    return {"start": ready, "weights": weights, "checks": checks}


def main() -> None:
    """Train, and let the first host write the result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("setting", type=json.loads)
    parser.add_argument("--data", type=Path)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--checks", type=int, nargs="+")
    parser.add_argument("--folder", type=Path)
    parser.add_argument("--began", type=float, help="the monotonic clock before the first process")
    asked = parser.parse_args()
    torch.set_num_threads(1)
    with ExitStack() as stack:
        result = train(Setting(**asked.setting), asked, stack)
        if not RANK:
            (asked.folder / "result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
