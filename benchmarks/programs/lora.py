"""Times ``trl sft`` with LoRA on two machines, with exact gradients and with the sparse recipe.

    python -m benchmarks.programs.lora --link 100mbit,40ms

The model is distilgpt2, and the text is Python's language reference. The machines meet on loopback
over an emulated link. The result is one row of a table, with means and ranges over the seeds.
"""

from __future__ import annotations

import argparse
import json
import random
import socket
import statistics
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from pydoc_data.topics import topics

from benchmarks.programs.programs import PROGRAMS, Settings, pretrained
from benchmarks.programs.trial import Host
from benchmarks.testbed import exit_on_sigterm
from gossip_hvd.transport.sockets.secret import new_secret

CHOICES = {"exact gradients": ["--method", "allreduce"], "sparse recipe": ["--recipe", "sparse"]}

WORDS, TEST_ROWS, WARM_UP = 20, 64, 5
"""The words of a row, the rows on which the loss is measured, and the steps that are not timed."""

TRL = PROGRAMS["trl"]


def write_text(folder: Path) -> Path:
    words = [word for name in sorted(topics) for word in topics[name].split() if word.isalpha()]
    rows = sorted({" ".join(words[i : i + WORDS]) for i in range(0, len(words) - WORDS, WORDS)})
    random.Random(0).shuffle(rows)
    folder.mkdir()
    for name, part in {"test": rows[:TEST_ROWS], "train": rows[TEST_ROWS:]}.items():
        (folder / f"{name}.jsonl").write_text("\n".join(json.dumps({"text": t}) for t in part))
    return folder


def train(folder: Path, settings: Settings, flags: list[str], link: str) -> tuple[float, float]:
    """Return the mean seconds of a step, and the loss on the test rows after the last one."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        meet = f"127.0.0.1:{free.getsockname()[1]}"
    run = [sys.executable, "-m", "gossip_hvd", "run", "--meet", meet, "--speed", "1", *flags]
    variables = {"GOSSIP_HVD_SECRET": new_secret(), "GOSSIP_HVD_EMULATE_LINK": link}
    with ExitStack() as stack:
        hosts = []
        for name in "ab":
            TRL.write_config(folder / name, settings)
            host = Host(folder / name, [*run, "--", *TRL.command], 3600, **variables)
            hosts.append(stack.enter_context(host))
        for host in hosts:
            host.ends()
    times = [batch["time"] for batch in hosts[0].batches][WARM_UP:]
    return (times[-1] - times[0]) / (len(times) - 1), TRL.eval_loss(hosts[0].folder)


def summary(values: list[float], digits: int) -> str:
    mean, low, high = (f"{pick(values):.{digits}f}" for pick in (statistics.mean, min, max))
    return f"{mean} ({low} to {high})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--link", default="100mbit,40ms", help="its rate and its round trip")
    parser.add_argument("--rank", type=int, default=16, help="of LoRA, on all linear layers")
    parser.add_argument("--batch", type=int, default=4, help="rows of each machine in a step")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--seeds", type=int, default=3)
    given = parser.parse_args()
    exit_on_sigterm()
    if given.steps < WARM_UP + 2:
        parser.error(f"--steps must be at least {WARM_UP + 2}")
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in CHOICES}
    with tempfile.TemporaryDirectory() as temporary:
        model, data = pretrained(TRL.model), write_text(Path(temporary, "data"))
        for seed in range(given.seeds):
            settings = Settings(model, data, given.batch, given.steps, seed, given.rank, 0.001)
            for number, (name, flags) in enumerate(CHOICES.items()):
                folder = Path(temporary, f"{seed}-{number}")
                found[name].append(train(folder, settings, flags, given.link))
                print(f"seed {seed}, {name}: {found[name][-1]}", file=sys.stderr, flush=True)
    heads = [f"{name}: {what}" for name in CHOICES for what in ("s a step", "test loss")]
    cells = [summary([*one], 3) for runs in found.values() for one in zip(*runs, strict=True)]
    task = f"distilgpt2, LoRA of rank {given.rank}, {given.steps} steps"
    for row in (["task", "link", *heads], ["---"] * 6, [task, given.link, *cells]):
        print(f"| {' | '.join(row)} |")


if __name__ == "__main__":
    main()
