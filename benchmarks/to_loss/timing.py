"""Measures the steps of a situation's entrants on the testbed, with real computation."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.race.contenders import TORCHFT, TUNED, Contender
from benchmarks.race.launch import Bench, launch
from benchmarks.testbed import LINK, Sites, Testbed
from benchmarks.to_loss.situations import ENTRANTS, HOSTS, REFERENCE, WEIGHTS, Situation
from gossip_hvd.transport.mpi.tuning import CONNECTIONS

ALONE = "alone"

PARALLEL = f", {CONNECTIONS} connections"
"""Ends the name under which DDP is timed a second time on links with latency."""

SLOW_PROCESSOR = {"MKL_CBWR": "COMPATIBLE"}
"""MKL multiplies without AVX, four times as slowly. So the step of a model that is small enough for
whole runs is as long against a round trip, and against the time in Python, as a user's."""


@dataclass(frozen=True)
class Timer:
    """How steps are timed.

    Attributes:
        repeats: blocks of steps, which follow each other in one launch.
        seconds: the least of a block; it has two steps or more, and whole periods.
        name: of the hosts.
        network: of their addresses.
    """

    repeats: int
    seconds: float
    name: str
    network: int

    def measure(self, situation: Situation, names: Sequence[str]) -> dict[str, Any]:
        """A step alone and the reference; then these entrants, at the rate that follows."""
        with Testbed(HOSTS, name=self.name, network=self.network) as bed:
            found = self._launched(bed, "horovod", {ALONE: None, REFERENCE: ({}, 1)})
        compute, far = fmean(found.pop(ALONE)["seconds"]), situation.round_trip
        kilobits = round(32 * WEIGHTS / (situation.transfer * compute) / 1000)
        rate = f"{kilobits}kbit" if kilobits < 100_000 else f"{kilobits // 1000}mbit"
        links: dict[str, Any] = {"rate": rate, "round_trip": far}
        if situation.sites:
            links = {"sites": Sites(situation.sites, rate, far)}
        launches = [(library, "") for library in ("gossip", "horovod", "ddp", "torchft")]
        for library, suffix in [*launches, *[("ddp", PARALLEL)] * bool(far)]:
            its = {name: one for name in names if (one := ENTRANTS[name]).library == library}
            if asked := {name + suffix: (one.options, one.period) for name, one in its.items()}:
                with Testbed(HOSTS, name=self.name, network=self.network, **links) as bed:
                    found |= self._launched(bed, library, asked, rate, far)
        return {"compute": round(compute, 4), "megabits": kilobits / 1000, "entrants": found}

    def _launched(
        self,
        bed: Testbed,
        library: str,
        entrants: Mapping[str, Any],
        rate: str | None = None,
        round_trip: float | None = None,
    ) -> dict[str, Any]:
        arguments = ["--library", library, "--entrants", json.dumps(entrants)]
        arguments += ["--repeats", f"{self.repeats}", "--seconds", f"{self.seconds}"]
        arguments += ["--rate", rate] if rate else []
        env = {**SLOW_PROCESSOR, **(_at_its_best(library, round_trip) if rate else {})}
        if any(name.endswith(PARALLEL) for name in entrants):
            env["GLOO_SOCKET_IFNAME"] = ",".join([LINK] * CONNECTIONS)
        needs = TORCHFT if library == "torchft" else ()
        contender = Contender(library, "to_loss", tuple(arguments), env, needs)
        ranks = launch(bed, Bench(HOSTS, 1), contender)
        return {name: _summary([rank["results"][name] for rank in ranks]) for name in entrants}


def _at_its_best(library: str, round_trip: float | None) -> dict[str, str]:
    """Horovod keeps its one TCP connection: on four hosts it hangs with more."""
    if library != "horovod":
        return {}
    if not round_trip:
        return TUNED
    return {name: value for name, value in TUNED.items() if not name.endswith("sndbuf")}


def _summary(ranks: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """The mean step of the slowest rank in each repeat, and the bytes of a host in each step."""
    seconds, sent = (np.array([rank[key] for rank in ranks]) for key in ("seconds", "bytes"))
    return {
        "seconds": seconds.mean(axis=2).max(axis=0).round(4).tolist(),
        "bytes": round(ranks[0].get("uplink", sent.mean())),
    }
