"""A night in half an hour: two machines under ``run`` suffer outages, crashes and a hang-up.

    python -m benchmarks.churn.night [--short]

Each host runs the command of docs/guide/anywhere.md in a terminal, and b is behind NAT. Only the
hung-up command is typed again. An undisturbed pair trains at the same time, for the loss to compare
with. It needs root, nftables and transformers.
"""

from __future__ import annotations

import argparse
import json
import os
import pty
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.testbed import exit_on_sigterm
from benchmarks.testbed.nat import PORT, Internet
from gossip_hvd.anywhere.sockets.secret import new_secret

PROGRAM = Path(__file__).resolve().with_name("night_training.py")


class Fault(NamedTuple):
    """An ``outage`` of so many seconds, or a ``crash`` or ``hang-up`` of a host.

    A ``double outage`` comes a second time, at the moment when b is about to join again.
    """

    kind: str
    host: str = "b"
    seconds: int = 0


def outages(*seconds: int) -> list[Fault]:
    """Return an outage of each length."""
    return [Fault("outage", seconds=one) for one in seconds]


NIGHT = (
    *outages(10, 3, 20),
    Fault("crash", "a"),
    *outages(45, 5, 8),
    Fault("crash", "b"),
    *outages(90, 4),
    Fault("double outage", seconds=15),
    Fault("hang-up", "a"),
    *outages(30, 60),
)

SHORT_NIGHT = (Fault("crash", "a"), *outages(20), Fault("hang-up", "b"))

STEPS_BETWEEN_FAULTS = 180

LONG_OUTAGE = 20
"""In an outage of at least so many seconds, the first machine must be seen to train on."""

TOLERANCE = 0.02
"""The loss may differ from the undisturbed one by this part of what training has gained."""

LIMIT = 600.0
"""Seconds after which a wait counts as a hang."""


class Host:
    """A host's folder, and the terminal in which its command runs."""

    def __init__(self, net: Internet, folder: Path, steps: int, secret: str) -> None:
        self.folder = folder
        folder.mkdir(parents=True)
        (folder / "steps.jsonl").touch()
        run = [sys.executable, "-m", "gossip_hvd", "run", "--meet", f"a:{PORT}", "--same-batch"]
        words = [*run, "--", sys.executable, f"{PROGRAM}", f"{steps}"]
        self._command = ["setsid", "--ctty", *net.command(folder.name, words)]
        self._environ = os.environ | {"OMP_NUM_THREADS": "1", "USE_TF": "0"}
        self._environ |= {"GOSSIP_HVD_SECRET": secret, "PYTHONPATH": f"{PROGRAM.parents[2]}"}
        self.start()

    def start(self) -> None:
        """Type the command in a new terminal."""
        ours, theirs = pty.openpty()
        os.set_blocking(ours, False)
        self.terminal = os.fdopen(ours, "rb", buffering=0)
        streams: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
        self.run = subprocess.Popen(self._command, cwd=self.folder, env=self._environ, **streams)
        os.close(theirs)

    def copy_output(self) -> None:
        """Append what the terminal shows to ``output.txt``."""
        with (self.folder / "output.txt").open("ab") as file, suppress(OSError):
            while not self.terminal.closed and (data := self.terminal.read(1 << 16)):
                file.write(data)

    def read(self, name: str) -> str:
        """Return the text of one of this host's files."""
        return (self.folder / name).read_text(errors="replace")

    @property
    def last_step(self) -> Any:
        """The program's line for its latest step."""
        lines = self.read("steps.jsonl").rsplit("\n", 2)[:-1]
        return json.loads(lines[-1]) if lines else {"time": 0, "step": 0, "alone": True}


def require(condition: object, what: str) -> None:
    """End the trial unless a condition holds."""
    if not condition:
        raise SystemExit(f"night: FAILED. Expected that {what}.")


class Night:
    """The disturbed pair of hosts on one network, and the undisturbed pair on another."""

    def __init__(self, net: Internet, calm_net: Internet, folder: Path, steps: int) -> None:
        secret = new_secret()
        self._net = net
        self._hosts = {name: Host(net, folder / "night" / name, steps, secret) for name in "ab"}
        self._calm = [Host(calm_net, folder / "calm" / name, steps, secret) for name in "ab"]
        self._every = [*self._hosts.values(), *self._calm]

    def disturb(self, faults: Sequence[Fault]) -> None:
        """Cause each fault, and wait until the hosts train together again."""
        causes = {
            "outage": self._cut_link,
            "crash": self._crash,
            "hang-up": self._hang_up,
            "double outage": self._cut_link_twice,
        }
        for number, fault in enumerate(faults, 1):
            self._wait_until_together(number * STEPS_BETWEEN_FAULTS)
            step = self._hosts["a"].last_step["step"]
            causes[fault.kind](fault)
            ended_at = time.monotonic()
            self._wait_until_together(self._hosts["a"].last_step["step"] + 4)
            seconds = time.monotonic() - ended_at
            what = f"{fault.kind} of {f'{fault.seconds} s' if fault.seconds else fault.host}"
            print(f"step {step}: {what}; together {seconds:.0f} s after it", flush=True)

    def _cut_link(self, fault: Fault) -> None:
        until = time.monotonic() + fault.seconds
        with self._net.outage():
            self._wait_until(lambda: time.monotonic() >= until, "the outage ends")
            a, b = (host.last_step for host in self._hosts.values())
        require(not b["alone"], "b does not train behind a cut link")
        require(a["alone"] or fault.seconds < LONG_OUTAGE, "a trains on during the outage")

    def _cut_link_twice(self, fault: Fault) -> None:
        def returns() -> int:
            return self._hosts["b"].read("output.txt").count("resumes its unfinished training")

        before = returns()
        self._cut_link(fault)
        self._wait_until(lambda: returns() > before, "b reaches the job again")
        self._cut_link(fault)

    def _crash(self, fault: Fault) -> None:
        os.kill(int(self._hosts[fault.host].read("pid")), signal.SIGKILL)

    def _hang_up(self, fault: Fault) -> None:
        host = self._hosts[fault.host]
        host.terminal.close()
        self._wait_until(lambda: host.run.poll() is not None, "the hung-up command ends")
        saved = host.folder / f"out/checkpoint-{host.last_step['step']}/trainer_state.json"
        require(saved.exists(), "the hung-up machine has saved its last step")
        host.start()

    def _wait_until_together(self, step: int) -> None:
        def are_together() -> bool:
            hosts = self._hosts.values()
            require(all(host.run.poll() is None for host in hosts), "both commands still run")
            lines = [host.last_step for host in hosts]
            return all(line["step"] >= step and not line["alone"] for line in lines)

        self._wait_until(are_together, f"both machines train together after step {step}")

    def _wait_until(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + LIMIT
        while not condition():
            require(time.monotonic() < deadline, what)
            time.sleep(0.2)
            for host in self._every:
                host.copy_output()

    def judge(self) -> None:
        """Wait for the end, and check the last lines, the models and the loss."""
        self._wait_until(lambda: None not in [one.run.poll() for one in self._every], "all end")
        require(not any(one.run.returncode for one in self._every), "all exit with code 0")
        for name, host in self._hosts.items():
            host.copy_output()
            output = host.read("output.txt")
            last_line = output.strip().splitlines()[-1]
            print(f"{name}: {last_line}")
            require("was away for" in last_line, "the last line names the absence")
            require("Both machines hold the same model" in last_line, "both end together")
            require("the link makes the job slower" not in output, "no outage counts as slowness")
        a, b, calm, _ = (json.loads(host.read("result.json")) for host in self._every)
        print(f"loss {a['first loss']:.4f} → {a['loss']:.4f}; undisturbed {calm['loss']:.4f}")
        require(a["weights"] == b["weights"], "both machines have the same weights")
        allowed = TOLERANCE * (calm["first loss"] - calm["loss"])
        require(abs(a["loss"] - calm["loss"]) <= allowed, f"the losses are within {allowed:.4f}")


def main() -> None:
    """Run the night; the exit code is 0 if all that is expected has held."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--short", action="store_true", help="three faults, in ten minutes")
    parser.add_argument("--out", type=Path, help="a new folder for the files of the run")
    asked = parser.parse_args()
    exit_on_sigterm()
    signal.signal(signal.SIGHUP, lambda *_: None)  # The hosts must not inherit nohup's SIG_IGN.
    faults = SHORT_NIGHT if asked.short else NIGHT
    folder = asked.out or Path(tempfile.mkdtemp(prefix="night-"))
    print(f"files: {folder}", flush=True)
    began = time.monotonic()
    pid = os.getpid()
    with Internet("nat", f"night{pid}") as net, Internet("nat", f"calm{pid}") as calm_net:
        night = Night(net, calm_net, folder, (len(faults) + 2) * STEPS_BETWEEN_FAULTS)
        night.disturb(faults)
        night.judge()
    print(f"night: passed, {len(faults)} faults in {(time.monotonic() - began) / 60:.0f} min")


if __name__ == "__main__":
    main()
