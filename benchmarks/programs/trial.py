"""Trains a program on two hosts, of which one is killed and returns, and once as DDP would.

The hosts are behind NAT where this machine can simulate that, and otherwise meet on loopback. The
reference is one process with the batches of both hosts, which has the gradients of DDP.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.programs.programs import Program, Settings, newest, pretrained, write_data
from benchmarks.testbed import refusal
from benchmarks.testbed.nat import PORT, Internet
from gossip_hvd.anywhere.sockets.secret import new_secret

STEPS, BATCH, KILLED_IN = 24, 2, 3
"""The steps of the one epoch, the rows of a host in each, and the step in which one is killed."""

MARGIN = 0.3
"""By how much the loss on the test rows may be above DDP's, in nats."""

OFFLINE = {
    "HF_HUB_OFFLINE": "1",
    "HF_DATASETS_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "AXOLOTL_DO_NOT_TRACK": "1",
    "DO_NOT_TRACK": "1",
    "WANDB_MODE": "disabled",
}


class TrialError(RuntimeError):
    """A program has failed or is stuck; the text has its output."""


class Host:
    """A command in a folder of its own, which is also its home for caches and temporary files."""

    def __init__(
        self, folder: Path, command: Sequence[str], limit: float, **variables: str
    ) -> None:
        self.folder, self._limit = folder, limit
        (folder / "tmp").mkdir(parents=True, exist_ok=True)
        paths = [f"{Path(__file__).with_name('probe')}", os.environ.get("PYTHONPATH")]
        self._environ = os.environ | OFFLINE | variables
        self._environ |= {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            "TMPDIR": f"{folder / 'tmp'}",
            "HF_HOME": f"{folder / 'cache'}",
            "PROBE_FOLDER": f"{folder}",
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": "lo",
        }
        with (folder / "output").open("wb") as file:
            streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            self.process = subprocess.Popen(
                command, cwd=folder, env=self._environ, start_new_session=True, **streams
            )

    def __enter__(self) -> Host:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    @property
    def text(self) -> str:
        return (self.folder / "output").read_text(errors="replace")

    @property
    def batches(self) -> list[dict]:
        """What the probe has noted of each training batch so far."""
        file = self.folder / "rows"
        return [*map(json.loads, file.read_text().split("\n")[:-1])] if file.exists() else []

    @property
    def is_attached(self) -> bool:
        return any(self.folder.glob("tmp/gossip_hvd-run-*/status.json"))

    def wait_until(self, happened: Callable[[], object]) -> None:
        deadline = time.monotonic() + self._limit
        while not happened():
            has_ended = self.process.poll() is not None and not happened()
            if has_ended or time.monotonic() > deadline:
                raise TrialError(f"in {self.folder}, the program has printed:\n{self.text[-6000:]}")
            time.sleep(0.05)

    def ends(self) -> None:
        self.wait_until(lambda: self.process.poll() == 0)


class Outcome(NamedTuple):
    """What a trial has found.

    Attributes:
        network: ``"NAT"`` or ``"loopback"``.
        rows: the number of different rows that each host has read.
        common_rows: of those, how many both have read.
        same_weights: whether both hosts have saved the same weights, bit by bit.
        steps_after_return: those in which the killed host has taken part again.
        loss: on the test rows, after the last step.
        ddp_loss: the same for the reference.
        logged: the names of the job's status in the first host's logs.
        output: of the first host.
    """

    network: str
    rows: tuple[int, int]
    common_rows: int
    same_weights: bool
    steps_after_return: int
    loss: float
    ddp_loss: float
    logged: frozenset[str]
    output: str

    @property
    def faults(self) -> list[str]:
        found = {
            "both hosts have read the same rows": self.common_rows,
            "the hosts have saved different weights": not self.same_weights,
            "the killed host has not returned": not self.steps_after_return,
            "the loss is too far above DDP's": not self.loss <= self.ddp_loss + MARGIN,
        }
        return [fault for fault, is_there in found.items() if is_there]


@contextmanager
def two_hosts() -> Iterator[tuple[str, Callable[[str, list[str]], list[str]]]]:
    """Yield the kind of network, and what makes a host's command from the arguments of ``run``."""
    run = [sys.executable, "-m", "gossip_hvd", "run", "--option", "on_node_loss=continue"]
    if refusal() or not shutil.which("nft"):
        with socket.create_server(("127.0.0.1", 0)) as free:
            meet = ["--meet", f"127.0.0.1:{free.getsockname()[1]}"]
        yield "loopback", lambda host, words: [*run, *meet, *words]
        return
    with Internet("mapped", f"grun{os.getpid()}") as net:
        meet = ["--meet", f"{net.public('a')}:40001", "--listen", f"{PORT}"]
        yield "NAT", lambda host, words: net.command(host, [*run, *meet, *words])


def try_program(program: Program, folder: Path, slower: float = 1.0) -> Outcome:
    """Run a trial in an empty folder; ``slower`` multiplies all time limits."""
    model, limit = pretrained(program.model), 120 * slower
    data = write_data(folder / "data", 2 * BATCH * STEPS)
    for name, batch in {"a": BATCH, "b": BATCH, "ddp": 2 * BATCH}.items():
        program.write_config(folder / name, Settings(model, data, batch, STEPS))
    pause(folder / "b", KILLED_IN, math.inf)
    pause(folder / "a", KILLED_IN + 2, math.inf)
    variables = {"GOSSIP_HVD_SECRET": new_secret(), "GOSSIP_HVD_LOSS_PATIENCE": f"{5 * slower}"}
    variables["GOSSIP_HVD_STALL_TIMEOUT"] = f"{limit}"
    with two_hosts() as (network, command), ExitStack() as stack:
        words = ["--restart", "1", "--", *program.command]
        a, b = (
            stack.enter_context(Host(folder / name, command(name, words), limit, **variables))
            for name in "ab"
        )
        killed = kill_and_await_return(a, b, slower)
        a.ends()
        b.ends()
    with Host(folder / "ddp", program.command, limit) as ddp:
        ddp.ends()
    rows = [{tuple(row) for batch in one.batches for row in unpadded(batch)} for one in (a, b)]
    return Outcome(
        network,
        (len(rows[0]), len(rows[1])),
        len(rows[0] & rows[1]),
        _same_weights(*(newest(one.folder, program.weights) for one in (a, b))),
        sum(batch["pid"] != killed for batch in b.batches),
        program.eval_loss(a.folder),
        program.eval_loss(ddp.folder),
        frozenset(n for row in program.results(a.folder) for n in row if n.startswith("gossip/")),
        a.text,
    )


def kill_and_await_return(a: Host, b: Host, slower: float, killed_in: int = KILLED_IN) -> int:
    """Kill the second host's program; the first one is held up, or it would finish meanwhile."""
    b.wait_until(lambda: len(b.batches) == killed_in)
    os.kill(killed := b.batches[-1]["pid"], signal.SIGKILL)
    (b.folder / "pause").unlink()
    b.wait_until(lambda: "It is started again" in b.text and not b.is_attached)
    b.wait_until(lambda: b.is_attached or "has joined" in b.text)
    pause(a.folder, 0, slower)
    b.wait_until(lambda: len(b.batches) > killed_in)
    (a.folder / "pause").unlink()
    return int(killed)


def pause(folder: Path, first_batch: int, seconds: float) -> None:
    (folder / "next").write_text(json.dumps([first_batch, seconds]))
    (folder / "next").replace(folder / "pause")


def unpadded(batch: dict) -> Iterator[list[int]]:
    """Padding depends on the batch; it has the token 0 in BERT and 50256 in GPT-2."""
    return ([token for token in row if token not in (0, 50256)] for row in batch["rows"])


def _same_weights(first: Path, second: Path) -> bool:
    if first.suffix == ".safetensors":
        return first.read_bytes() == second.read_bytes()
    import torch

    ours, theirs = (torch.load(path)["state_dict"] for path in (first, second))
    return ours.keys() == theirs.keys() and all(ours[key].equal(theirs[key]) for key in ours)
