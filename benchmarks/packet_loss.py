"""Times the sockets between machines on links that lose packets, with and without their response.

    python -m benchmarks.packet_loss [--rate 100mbit] [--round-trip 80] [--loss 0 0.5% 2%]

Two hosts of the testbed, under CUBIC, send each other one message and then pause, again and again,
as the steps of the sparse recipe do. There is no model.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import subprocess
import sys
import time

import numpy as np

from benchmarks.testbed import Testbed, TestbedError, exit_on_sigterm
from benchmarks.testbed.__main__ import fraction
from gossip_hvd.anywhere.sockets.connect import connect_all, listen
from gossip_hvd.transport import packet_loss
from gossip_hvd.transport.tcp import congestion_control

PORT, JOB, CHANNEL = 29500, 1, 4

NO_RESPONSE, BBR_ALLOWED, BBR_REFUSED = WAYS = "no response", "BBR allowed", "BBR refused"


def exchange(rank: int, hosts: list[str], task: dict[str, float]) -> dict[str, object]:
    """Run one host's side; returns the seconds of each exchange, and what became of the link."""
    if not task["responds"]:
        packet_loss.MIN_CHECKS = math.inf
    addresses, peer = [(host, PORT) for host in hosts], 1 - rank
    links = connect_all(rank, addresses, JOB, 600, listen(rank, addresses[rank]))
    data = np.random.default_rng(0).integers(0, 256, int(task["bytes"]), np.uint8)

    def swap(message: np.ndarray) -> float:
        began, buffer = time.monotonic(), np.zeros_like(message)
        receive = links.receive(CHANNEL, peer, 0, buffer)
        links.send(CHANNEL, peer, 0, message)
        links.poll()
        while not receive.done:
            time.sleep(1e-3)
            links.poll()
        assert np.array_equal(buffer, message)
        return time.monotonic() - began

    seconds = []
    for _ in range(int(task["exchanges"])):
        swap(data[:1])  # Both have finished the last exchange.
        links.wait_for_peers(task["pause"], lambda: False)
        swap(data[:1])
        seconds.append(swap(data))
    links.flush(CHANNEL)
    sockets = [one.socket for one in links._peers[peer].connections.values()]
    algorithms = sorted({*map(congestion_control, sockets)})
    links.wait_for_peers(1.0, lambda: False)
    links.close()
    return {"seconds": seconds, "connections": len(sockets), "algorithms": algorithms}


def measure(way: str, loss: float, asked: argparse.Namespace) -> list[dict]:
    """Return the results of both hosts, with their ``output``."""
    link = {"round_trip": asked.round_trip, "loss": loss, "congestion": "cubic"}
    task = {"bytes": asked.megabytes * 1e6, "exchanges": asked.exchanges, "pause": asked.pause}
    task["responds"] = way != NO_RESPONSE
    locked = way == BBR_REFUSED
    with Testbed(2, asked.rate, name=asked.name, congestion_locked=locked, **link) as bed:
        addresses, sides = [*map(bed.address, bed.hosts)], []
        for rank, host in enumerate(bed.hosts):
            words = "-m", "benchmarks.packet_loss", "--side", json.dumps([rank, addresses, task])
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
            sides.append(subprocess.Popen(bed.command([sys.executable, *words], host), **pipes))
        said = [side.communicate(timeout=asked.timeout) for side in sides]
    if any(side.returncode for side in sides):
        raise TestbedError(f"a host has failed: {said}")
    return [json.loads(result) | {"output": output} for result, output in said]


def parser() -> argparse.ArgumentParser:
    """The parser of the command line."""
    made = argparse.ArgumentParser(prog="python -m benchmarks.packet_loss", description=None)
    made.add_argument("--rate", default="100mbit")
    made.add_argument("--round-trip", type=float, default=80, metavar="MS")
    made.add_argument("--loss", type=fraction, nargs="+", default=[0, 0.005, 0.02])
    made.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS)
    made.add_argument("--megabytes", type=float, default=1.0)
    made.add_argument("--exchanges", type=int, default=30, help="the first third is not timed")
    made.add_argument("--pause", type=float, default=0.3, help="seconds between two exchanges")
    made.add_argument("--timeout", type=float, default=900, help="seconds for one row")
    made.add_argument("--name", default="loss", help="prefix of the hosts' names")
    made.add_argument("--side", type=json.loads, help=argparse.SUPPRESS)
    return made


def main() -> None:
    """Print a table with one row for each loss and way."""
    asked = parser().parse_args()
    if asked.side:
        print(json.dumps(exchange(*asked.side)))
        return
    exit_on_sigterm()
    print("| loss | sockets | median s | mean s | connections | algorithm |")
    print("|--:|---|--:|--:|--:|---|")
    for loss in asked.loss:
        for way in asked.ways:
            first, second = measure(way, loss, asked)
            seconds = [*map(max, first["seconds"], second["seconds"])][asked.exchanges // 3 :]
            times = f"{statistics.median(seconds):.2f} | {statistics.mean(seconds):.2f}"
            link = f"{first['connections']} | {', '.join(first['algorithms'])}"
            print(f"| {100 * loss:g} % | {way} | {times} | {link} |", flush=True)


if __name__ == "__main__":
    try:
        main()
    except TestbedError as error:
        sys.exit(f"packet_loss: {error}")
