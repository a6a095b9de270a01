"""Fine-tunes with examples/trl_sft.py on two hosts, one of them behind NAT, and kills them.

    python -m benchmarks.churn.fine_tuning

After a quarter of the steps the second host is killed and its command is run again, and after half
of them the first one. After three quarters both are killed, and the first one's disk is wiped. Both
must end with the same adapter, at a loss near those of undisturbed runs with other seeds. A restart
is a small part of a real job, but would be a tenth of this one. So the survivor runs at a tenth of
its speed until the other host has joined.

It needs root, nftables, TRL and PEFT, and takes about 25 minutes.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from huggingface_hub import snapshot_download

from benchmarks.testbed import exit_on_sigterm
from benchmarks.testbed.nat import PORT, Internet
from gossip_hvd.transport.sockets.secret import new_secret

ROOT = Path(__file__).resolve().parents[2]
LIMIT = 900.0
"""Seconds after which a host that has not got on counts as hung."""

SAVE_STEPS = 20
"""The steps between two checkpoints of the example."""

MODEL_FILES = ["config.json", "model.safetensors", "tokenizer*.json", "vocab.json", "merges.txt"]


class Host:
    """One host's disk, and the latest start of its command."""

    def __init__(self, net: Internet, name: str, folder: Path, command: list[str], secret: str):
        self.folder, self._log = folder / name, folder / f"{name}.log"
        self._command = net.command(name, command)
        self._environ = os.environ | {"GOSSIP_HVD_MEET": f"a:{PORT}", "GOSSIP_HVD_SECRET": secret}
        self._environ |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "USE_TF": "0"}
        self.start()

    def start(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        with self._log.open("wb") as log:
            how = {"cwd": self.folder, "env": self._environ, "start_new_session": True}
            self._process = subprocess.Popen(self._command, stdout=log, stderr=log, **how)

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    @contextmanager
    def slowed(self) -> Iterator[None]:
        """Within it, this host is stopped for nine tenths of every half second."""
        has_ended = threading.Event()

        def stop_and_continue() -> None:
            while not has_ended.wait(0.05):
                os.killpg(self._process.pid, signal.SIGSTOP)
                time.sleep(0.45)
                os.killpg(self._process.pid, signal.SIGCONT)

        (thread := threading.Thread(target=stop_and_continue)).start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()

    @property
    def text(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_for(self, pattern: str, least: int = 0) -> int:
        """Wait until the last number that the pattern finds in the log is at least this one."""
        deadline = time.monotonic() + LIMIT
        while not (found := re.findall(pattern, self.text)) or int(found[-1]) < least:
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(
                    f"{self.folder.name} has not printed {pattern}:\n{self.text[-3000:]}"
                )
            time.sleep(0.05)
        return int(found[-1])

    def result(self) -> tuple[float, str]:
        """Wait for the end; returns the held-out loss and a hash of the adapter."""
        if self._process.wait(LIMIT):
            raise SystemExit(f"{self.folder.name} has failed:\n{self.text[-3000:]}")
        adapter = (self.folder / "runs/trl/adapter_model.safetensors").read_bytes()
        loss = float(re.findall(r"Held-out loss (\d+\.\d+)", self.text)[0])
        return loss, hashlib.sha256(adapter).hexdigest()[:12]


def disturb(a: Host, b: Host, steps: int) -> None:
    """Kill halfway between two checkpoints, when the hosts have unsent and unsaved updates."""
    progress = rf"(\d+)/{steps} \["
    kills = [
        steps * quarter // 4 // SAVE_STEPS * SAVE_STEPS + SAVE_STEPS // 2 for quarter in (1, 2, 3)
    ]
    for lost, other, due in ((b, a, kills[0]), (a, b, kills[1])):
        step = other.wait_for(progress, due)
        lost.kill()
        lost.start()
        with other.slowed():
            joined = lost.wait_for(r"has joined the running job at step (\d+)")
        print(f"{lost.folder.name} was killed at step {step}, and has joined at step {joined}.")
    step = b.wait_for(progress, kills[2])
    a.kill()
    b.kill()
    shutil.rmtree(a.folder)
    a.start()
    b.start()
    resumed = a.wait_for(r"has trained for (\d+) steps")
    print(f"Both were killed at step {step}, and a was wiped. Both go on at step {resumed}.")


def train(net: Internet, command: list[str], steps: int, *, disturbed: bool) -> float:
    with tempfile.TemporaryDirectory() as folder:
        secret = new_secret()
        a, b = (Host(net, name, Path(folder), command, secret) for name in "ab")
        try:
            if disturbed:
                disturb(a, b, steps)
            if (first := a.result()) != (second := b.result()):
                raise SystemExit(f"the hosts end with different adapters: {first}, {second}.")
        finally:
            a.kill()
            b.kill()
    kind = "disturbed" if disturbed else "undisturbed"
    print(
        f"{kind}, seed {command[-1]}: loss {first[0]:.4f}, adapter {first[1]} on both", flush=True
    )
    return first[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--seeds", type=int, default=3, help="of the undisturbed runs")
    args = parser.parse_args()
    exit_on_sigterm()
    # The hosts reach only each other, so the model is downloaded beforehand.
    model = snapshot_download(args.model, allow_patterns=MODEL_FILES)
    example = [sys.executable, f"{ROOT / 'examples/trl_sft.py'}", f"--model={model}"]
    command = [*example, "--batch=1", "--accumulation=1", "--length=48"]
    command += [f"--steps={args.steps}", "--seed"]
    with Internet("nat", "gtrl") as net:
        loss = train(net, [*command, "0"], args.steps, disturbed=True)
        losses = [
            train(net, [*command, f"{seed}"], args.steps, disturbed=False)
            for seed in range(args.seeds)
        ]
    if len(losses) > 1:
        mean, deviation = statistics.mean(losses), statistics.stdev(losses)
        print(f"Disturbed {loss:.4f}; undisturbed {mean:.4f} with a deviation of {deviation:.4f}.")


if __name__ == "__main__":
    main()
