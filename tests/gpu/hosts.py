"""Starts ranks that each pose as a machine with a GPU, and collects their results row by row.

One launch serves several rows. If a row fails or hangs, its launch ends, and a new one takes the
rows after it. ``hosted.py`` is the ranks' side.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.testbed import LINK, Testbed, TestbedError

SLOWER = float(os.environ.get("GOSSIP_TESTS_SLOWER", "1"))

START, END = 90 * SLOWER, 20 * SLOWER
"""Seconds until the ranks have met, and from their last row until they have ended."""

HOROVOD, DDP = "Horovod", "DDP"

ONLY_SOCKETS = {"NCCL_NET": "Socket", "NCCL_IB_DISABLE": "1", "NCCL_MNNVL_ENABLE": "0"}
"""No other network of this machine may lead past the links."""


def the_testbed(count: int | None = None) -> Testbed:
    """With a cloud's jumbo frames, and a burst that lets a timer keep up with 25 Gbit/s."""
    return Testbed(count, name="gputest", network=79, burst=1_000_000, mtu=9000)


@dataclass(frozen=True)
class Hosts:
    """Where the ranks run.

    Attributes:
        count: of the ranks; each is a node.
        log: the file that gets their output.
        bed: their hosts; None if they meet on this machine's loopback interface.
        refusal: why hosts with shaped links could not be made.
    """

    count: int
    log: Path
    bed: Testbed | None = None
    refusal: str = ""

    def rows(
        self, program: str, api: str, settings: dict, names: Sequence[str], limit: float
    ) -> Iterator[tuple[str, dict]]:
        """Yield each name with its result, which has the key ``"error"`` if the row has failed.

        Args:
            program: the module that the ranks run; it calls ``hosted.serve``.
            api: ``HOROVOD`` or ``DDP``.
            settings: for the program.
            names: of the rows.
            limit: seconds for one row.
        """
        left = list(names)
        while left:
            order = {"api": api, "settings": settings, "names": left, "limit": limit * SLOWER}
            with self._launch(program, order) as launch:
                if "error" in (start := launch.next_result(START)):
                    yield from ((name, start) for name in left)
                    return
                while left:
                    result = launch.next_result(order["limit"] + END)
                    yield left.pop(0), result
                    if "error" in result:
                        break
                else:
                    if error := launch.error_at_end():
                        yield "the job's end", {"error": error}

    @contextmanager
    def _launch(self, program: str, order: dict) -> Iterator[Launch]:
        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            (folder / "order.json").write_text(json.dumps(order), encoding="utf-8")
            log = stack.enter_context(self.log.open("a", encoding="utf-8"))
            print(f"\n{program}: {order}", file=log, flush=True)
            launch = Launch(folder)
            stack.callback(launch.end)
            rank = [sys.executable, "-m", program, f"{folder}"]
            for command, own in self._commands(order["api"], rank):
                how = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
                environ = {**os.environ, **self._variables(), **own}
                launch.processes.append(subprocess.Popen(command, env=environ, **how))
            yield launch

    def _variables(self) -> dict[str, str]:
        if self.bed:
            return {**self.bed.environment(), **ONLY_SOCKETS, "NCCL_SOCKET_IFNAME": LINK}
        interface = dict.fromkeys(("NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME"), "lo")
        return {**ONLY_SOCKETS, **interface, "GOSSIP_HVD_NODE_SIZE": "1"}

    def _commands(self, api: str, rank: list[str]) -> Iterator[tuple[list[str], dict[str, str]]]:
        """One mpirun; or each rank with the variables that torchrun would give it."""
        bed = self.bed
        if api == HOROVOD:
            here = ["mpirun", "--bind-to", "none", "-np", f"{self.count}"]
            yield (bed.command([*bed.mpirun(1), *rank]) if bed else [*here, *rank]), {}
            return
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        shared = {
            "MASTER_ADDR": bed.address(bed.hosts[0]) if bed else "127.0.0.1",
            "MASTER_PORT": f"{port}",
            "WORLD_SIZE": f"{self.count}",
            "LOCAL_RANK": "0",
            "LOCAL_WORLD_SIZE": "1",
        }
        for number in range(self.count):
            own = dict.fromkeys(("RANK", "GROUP_RANK"), f"{number}")
            yield (bed.command(rank, bed.hosts[number]) if bed else rank), shared | own


class Launch:
    """The processes of one job, and the folder into which its ranks write."""

    def __init__(self, folder: Path) -> None:
        self.processes: list[subprocess.Popen] = []
        self._folder, self._taken = folder, 0

    def next_result(self, limit: float) -> dict[str, Any]:
        file, deadline = self._folder / f"{self._taken}.json", time.monotonic() + limit
        self._taken += 1
        while not file.exists() and self._is_running() and time.monotonic() < deadline:
            time.sleep(0.05)
        if file.exists():
            return json.loads(file.read_text(encoding="utf-8"))
        return {"error": self._error()}

    def error_at_end(self) -> str | None:
        deadline = time.monotonic() + END
        while self._is_running() and time.monotonic() < deadline:
            time.sleep(0.05)
        return None if all(one.poll() == 0 for one in self.processes) else self._error()

    def end(self) -> None:
        """mpirun ends its ranks on SIGTERM. Ranks would first wait for a step, so they get less."""
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            try:
                process.wait(END if len(self.processes) == 1 else 1)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def _is_running(self) -> bool:
        codes = [one.poll() for one in self.processes]
        return None in codes and not any(codes)

    def _error(self) -> str:
        """What the first rank that has failed has said; the others only miss their peer."""
        if (said := self._folder / "errors.txt").exists():
            return said.read_text(encoding="utf-8").partition("\n")[0]
        if self._is_running():
            return "out of time"
        return f"exit code {max((one.poll() or 0 for one in self.processes), key=abs)}"


@contextmanager
def shaped_hosts(count: int, log: Path) -> Iterator[Hosts]:
    """Hosts with links of their own; or else the loopback interface, and the reason."""
    bed, refusal = the_testbed(count), ""
    try:
        bed.up()
        bed.rate(bed.hosts[0], "1gbit")  # A kernel may have namespaces and no tbf.
    except (TestbedError, OSError) as error:
        refusal = f"{error}"
    try:
        yield Hosts(count, log, None if refusal else bed, refusal)
    finally:
        with suppress(TestbedError, OSError):
            if not (refusal and any(map(bed.pids, bed.hosts))):  # Those are another run's.
                bed.down()
