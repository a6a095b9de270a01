"""Simulates several hosts on one machine: `python -m benchmarks.testbed up 4 --rate 200mbit`.

Two sites: `python -m benchmarks.testbed up 3+5 --uplink 200mbit --uplink-round-trip 20`.
"""

from __future__ import annotations

import argparse
import os
import sys
from typing import Any

from benchmarks.testbed import NAME, NETWORK, Sites, Testbed, TestbedError, refusal, site_sizes


def fraction(text: str) -> float:
    """Read ``0.02`` or ``2%``."""
    return float(text.removesuffix("%")) / (100 if text.endswith("%") else 1)


def parser() -> argparse.ArgumentParser:
    """The parser of the command line."""
    made = argparse.ArgumentParser(prog="python -m benchmarks.testbed", description=__doc__)
    made.add_argument("--name", default=NAME, help="prefix of the hosts' names")
    made.add_argument("--network", type=int, default=NETWORK, help="addresses are 10.77.THIS.x")
    commands = made.add_subparsers(dest="command", required=True)
    up = commands.add_parser("up", help="make N hosts, and remove earlier ones")
    up.add_argument("sizes", type=site_sizes, metavar="N", help="or sites, such as 3+5 or 3x3")
    up.add_argument("--rate", help="rate of every link in each direction, such as 200mbit")
    up.add_argument("--round-trip", type=float, metavar="MS", help="between any two hosts")
    up.add_argument("--loss", type=fraction, default=0.0, help="of the packets: 0.02 or 2%%")
    up.add_argument("--congestion", help="TCP's congestion control, such as cubic")
    up.add_argument("--congestion-locked", action="store_true", help="programs may not change it")
    up.add_argument("--uplink", metavar="RATE", help="of each site's uplink, such as 200mbit")
    up.add_argument("--uplink-round-trip", type=float, metavar="MS", help="between two sites")
    up.add_argument("--interleaved", action="store_true", help="hosts join the sites in turn")
    commands.add_parser("down", help="end all processes on the hosts, and remove the hosts")
    commands.add_parser("status", help="list the hosts, and the bytes of each uplink")
    run = commands.add_parser(
        "run", help="run a command on one host; it can start ranks on all others"
    )
    run.add_argument("--on", metavar="HOST", help="the host; by default the first")
    run.add_argument("argv", nargs="+", metavar="CMD", help="the command, after `--`")
    for name, what in (("cut", "switch off a host's link"), ("mend", "switch it on again")):
        commands.add_parser(name, help=what).add_argument("host")
    rate = commands.add_parser("rate", help="set the rate of one host's link")
    rate.add_argument("host")
    rate.add_argument("rate")
    cap = commands.add_parser("cap", help="limit each TCP flow that one host sends, as AWS does")
    cap.add_argument("host")
    cap.add_argument("rate", nargs="?", help="none lifts the limit")
    latency = commands.add_parser("latency", help="set what one host's link adds to a round trip")
    latency.add_argument("host")
    latency.add_argument("milliseconds", type=float)
    return made


def _new_hosts(asked: argparse.Namespace) -> dict[str, Any]:
    """The arguments of ``Testbed`` that `up` was given."""
    names = "rate", "round_trip", "loss", "congestion", "congestion_locked"
    links = {name: getattr(asked, name) for name in names}
    uplink = asked.uplink, asked.uplink_round_trip, asked.interleaved
    sites = Sites(asked.sizes, *uplink) if len(asked.sizes) > 1 or any(uplink) else None
    return {"hosts": sum(asked.sizes), "sites": sites, **links}


def _print_status(bed: Testbed) -> None:
    for row in bed.status():
        print(*(f"{key}={value}" for key, value in row.items()))
    for site, (sent, received) in enumerate(bed.uplink_bytes()):
        print(f"uplink={site} sent={sent} received={received}")


def main() -> int:
    """Run one command; returns the exit status."""
    asked = parser().parse_args()
    if reason := refusal():
        raise TestbedError(reason)
    new = _new_hosts(asked) if asked.command == "up" else {}
    bed = Testbed(name=asked.name, network=asked.network, **new)
    match asked.command:
        case "up":
            bed.up()
            print(" ".join(bed.hosts))
            if bed.sites:
                print(f"GOSSIP_HVD_SITES='{bed.declaration}'")
        case "down":
            bed.down()
        case "status":
            _print_status(bed)
        case "run":
            command = bed.command(asked.argv, asked.on)
            os.execvpe(command[0], command, {**os.environ, **bed.environment()})
        case "cut" | "mend":
            getattr(bed, asked.command)(asked.host)
        case "rate" | "cap":
            (bed.rate if asked.command == "rate" else bed.cap_flows)(asked.host, asked.rate)
        case "latency":
            bed.latency(asked.host, asked.milliseconds)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except TestbedError as error:
        sys.exit(f"testbed: {error}")
