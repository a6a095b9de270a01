"""``Report``: all that a report shows of one run, as sentences, numbers and charts."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from functools import cached_property

import numpy as np

from gossip_hvd.methods.plan import PAPERS
from gossip_hvd.tools.report.advice import causes_of_waits, suggestion
from gossip_hvd.tools.report.chart import BarChart, Chart, GridChart, Line, LineChart, short
from gossip_hvd.tools.report.curves import DISTANCE, Curve, curves, in_order, step_times
from gossip_hvd.tools.report.measures import measured
from gossip_hvd.tools.report.pairs import Pairs, pairs
from gossip_hvd.tools.report.run import Run
from gossip_hvd.tools.report.spending import (
    COMPUTING,
    MESSAGES,
    PARTS,
    milliseconds,
    parts_of,
    percent,
    spending,
)
from gossip_hvd.tools.report.times import STRAGGLER, RankTimes, rank_times
from gossip_hvd.tools.report.uplinks import Uplink, uplinks

AXES = {"steps": "steps", "seconds": "seconds", "megabytes": "MB sent by a node"}
"""What curves are drawn against: an attribute of ``Curve``, and its name with its unit."""


MOST = 5
"""Slow ranks or pairs that one sentence lists."""

WORTH_A_LOOK = 20
"""Percent of a step from which the cost next to computing gets a suggestion too."""


class Report:
    """One run, and all that a report shows of it.

    Args:
        run: as read.

    Attributes:
        run: as given.
        bandwidth: bytes per second of a node's link or a site's uplink, if the caller knows them.
    """

    def __init__(self, run: Run) -> None:
        self.run = run
        self.bandwidth: float | None = None

    @cached_property
    def times(self) -> list[RankTimes]:
        """Of every rank."""
        return rank_times(self.run)

    @cached_property
    def pairs(self) -> Pairs:
        """Of nodes."""
        return pairs(self.run)

    @cached_property
    def uplinks(self) -> list[Uplink]:
        """Of sites."""
        return uplinks(self.run)

    @cached_property
    def curves(self) -> dict[str, Curve]:
        """By name."""
        return curves(self.run)

    @cached_property
    def measured(self) -> dict[str, float]:
        """See ``measures.measured``."""
        return measured(self.run, self.times, self.pairs)

    @property
    def method(self) -> str:
        """Of all models, at the end; if the job has chosen it, in that job's words."""
        found = (one.get("exchange", one.get("method")) for one in self.run.models.values())
        return "; ".join(dict.fromkeys(map(str, found))) or "none"

    @property
    def timing(self) -> str:
        """Of the first model, at the end; files have the papers' names, such as ``"atc"``."""
        found = str(self.run.first_model.get("timing", "not recorded"))
        return next((name for name, paper in PAPERS.items() if paper == found), found)

    @property
    def steps(self) -> int:
        """Of the rank that has made most."""
        return max((len(its.main) for its in self.run.ranks.values()), default=0)

    @property
    def facts(self) -> dict[str, str]:
        """Which run this is: when, for how long, on what, and by which command."""
        run, found = self.run, {}
        with suppress(OverflowError, ValueError, OSError):  # a clock beyond every calendar
            started = datetime.fromtimestamp(run.ranks[min(run.ranks)].wall, timezone.utc)
            found["started"] = f"{started:%Y-%m-%d %H:%M} UTC"
            long = f"{timedelta(seconds=round(run.seconds))} h"
            length = f"{short(run.seconds)} s" if run.seconds < 120 else long
            found["length"] = f"{self.steps} steps; {length} with the set-up"
        sizes = " + ".join(str(len(site)) for site in run.machines)
        return found | {
            "nodes": f"{len(run.nodes)}" + f" sites of {sizes} machines" * bool(sizes),
            "ranks": str(sum(map(len, run.nodes))),
            "method": self.method,
            **({"timing": self.timing} if run.gossips else {}),
            "command": run.command or "not recorded",
        }

    def sentences(self) -> Iterator[tuple[str, bool]]:
        """What a reader should know first, and whether it is about something slow."""
        if not self.times:
            yield "No whole training step was observed.", False
            return
        yield from self._savings()
        yield from self._largest_costs()
        yield from self._link()
        yield from self._busiest_uplink()
        fastest = {f"{one.rank} on {one.host}": one.score for one in self.times}
        if slow := _slow(fastest):
            yield f"Ranks that compute slower than the fastest one: {slow}.", True
        if slow := _slow({str(one.rank): one.own_score for one in self.times}):
            yield f"Ranks that compute slower than at their own best: {slow}.", True
        rate = self.pairs.rate
        if slow_pairs := self.pairs.slow:
            shown = [f"{j} to {i}: {short(rate[i, j] / 1e6)} MB/s" for i, j in slow_pairs[:MOST]]
            more = f" and {len(slow_pairs) - MOST} more" if len(slow_pairs) > MOST else ""
            usual = short(float(np.nanmedian(rate)) / 1e6)
            yield f"Slow ways from node to node ({usual} is usual): {', '.join(shown)}{more}.", True
        if not (self.pairs.slow or any(one.slow for one in self.times)):
            yield (
                f"No rank{' and no pair of nodes' * bool(self.pairs.nbytes.any())} is slow.",
                False,
            )
        if fallbacks := sum(s.fallbacks for its in self.run.ranks.values() for s in its.main):
            yield f"Messages had to be sent again, in full, {fallbacks} times.", False
        yield from self._about_nodes()
        if self.run.missing:
            ranks = ", ".join(map(str, self.run.missing))
            yield f"There are no files of ranks {ranks}: copy them into the run's folder.", True
        if not all(its.ended for rank, its in self.run.ranks.items() if rank not in self.run.lost):
            yield "The job has not ended by hvd.shutdown(), so the last steps may be missing.", True

    def _savings(self) -> Iterator[tuple[str, bool]]:
        """What the job has chosen by itself, as its last line has said."""
        said = (str(facts.get("savings", "")) for facts in self.run.models.values())
        for text in filter(None, dict.fromkeys(said)):
            yield text[0].upper() + text[1:], False

    def _largest_costs(self) -> Iterator[tuple[str, bool]]:
        """The largest part of a step, with what to try; after computing, also the next one."""
        spent = spending(self.times)
        (first, *others), seconds = spent, list(spent.values())
        shares = dict(zip(spent, percent(seconds), strict=True))
        step = milliseconds(seconds, sum(seconds))[-1]
        largest = f"The largest cost is {first}: {shares[first]}% of a step of {step} ms."
        yield f"{largest} {self._suggestion(first)}", False
        if first == COMPUTING and others and shares[second := others[0]] >= WORTH_A_LOOK:
            yield f"Next is {second}: {shares[second]}%. {self._suggestion(second)}", False
        if shares.get(MESSAGES, 0) >= WORTH_A_LOOK:
            yield from ((sentence, False) for sentence in causes_of_waits(self.run))

    def _link(self) -> Iterator[tuple[str, bool]]:
        """How long a step's bytes need on a link whose bandwidth the caller knows."""
        megabytes = self.measured["megabytes_sent"]
        if self.bandwidth and megabytes and not self.run.machines:
            link, needed = short(self.bandwidth * 8e-6), short(1e9 * megabytes / self.bandwidth)
            yield (
                f"At the measured {link} Mbit/s, a node's bytes of a step need {needed} ms.",
                False,
            )

    def _busiest_uplink(self) -> Iterator[tuple[str, bool]]:
        if not self.uplinks:
            return
        one = max(self.uplinks, key=lambda uplink: uplink.rate)
        load = f", {one.rate / self.bandwidth:.0%} of its bandwidth" if self.bandwidth else ""
        words = (
            f"The busiest uplink, of site {one.site}, carries {short(one.rate * one.step / 1e6)} "
            f"MB in a step: {short(one.rate * 8e-6)} Mbit/s on average{load}. It is in use for "
            f"{one.busy:.0%} of the time."
        )
        yield words, False

    def _suggestion(self, part: str) -> str:
        return suggestion(part, self.run, self.times, has_slow_pair=bool(self.pairs.slow))

    def _about_nodes(self) -> Iterator[tuple[str, bool]]:
        """Which nodes were lost, and where to see those that have joined."""
        lost = self.run.lost
        for number in sorted(set(lost.values())):
            ranks = ", ".join(str(rank) for rank in sorted(lost) if lost[rank] == number)
            yield f"Ranks {ranks} were lost; the others trained on from round {number}.", True
        for later in sorted(self.run.folder.glob("from-round-*")):
            yield f"New nodes have joined: see the folder {later.name} for what followed.", False

    @property
    def time_charts(self) -> list[Chart]:
        """Where the time went, by step and by rank, if a whole step was observed."""
        if not self.times:
            return []
        steps, whole, compute = step_times(self.run)
        lines = [Line("the whole step", 1, steps, whole), Line(COMPUTING, 0, steps, compute)]
        top = 2 * float(np.quantile(whole, 0.95))  # A few long steps must not flatten the others.
        rows = [(f"rank {t.rank}", parts_of(t)) for t in self.times]
        return [
            LineChart("Seconds of each step", "steps", lines, named=True, top=top),
            BarChart("Seconds of one step", PARTS, rows),
        ]

    @property
    def segment_charts(self) -> list[BarChart]:
        """Ξ of each segment after the last sample, if the replicas have differed then."""
        estimates = [one for its in self.run.ranks.values() for _, one in its.estimates]
        number = max((one.number for one in estimates), default=0)
        last = [pair for one in estimates if one.number == number for pair in one.segments.items()]
        if len(last) < 2 or not any(distance > 0 for _, distance in last):
            return []
        rows = [(name, (distance,)) for name, distance in last]
        return [BarChart("Consensus distance by segment", (f"after step {number}",), rows)]

    @property
    def pair_charts(self) -> list[Chart]:
        """The rates of all pairs of nodes that have exchanged; under gossip also who met whom."""
        found, slow = self.pairs, frozenset(self.pairs.slow)
        if not found.nbytes.any():
            return []
        met: list[Chart] = [
            GridChart("Rounds in which two nodes met", found.rounds),
            GridChart("MB received", found.nbytes / 1e6),
        ]
        rates = GridChart("MB/s while a transfer is under way", found.rate / 1e6, slow)
        return [*met, rates] if self.run.gossips else [rates]


def _slow(scores: dict[str, float]) -> str:
    """The ranks with a low score, the slowest first; empty if there is none."""
    found = sorted((score, name) for name, score in scores.items() if score < STRAGGLER)
    words = [f"{name} ({score:.0%} of the speed)" for score, name in found[:MOST]]
    more = f" and {len(found) - MOST} more" if len(found) > MOST else ""
    return ", ".join(words) + more


def learning(reports: Sequence[Report]) -> dict[str, list[Chart]]:
    """For each name that a program has logged, its curves of all runs against every axis."""
    names = in_order(name for report in reports for name in report.curves)
    axes = dict(AXES)
    if not any(report.measured["megabytes_sent"] for report in reports):
        del axes["megabytes"]
    return {
        name: [
            LineChart(
                f"{name} by {axis.split()[0] if what != 'megabytes' else 'bytes'}",
                axis,
                _lines(reports, name, what),
                named=len(reports) > 1,
                top=math.inf if name == DISTANCE else None,
            )
            for what, axis in axes.items()
            if what == "steps" or name != DISTANCE
        ]
        for name in names
    }


def _lines(reports: Sequence[Report], name: str, axis: str) -> list[Line]:
    """One line for each run that has logged this name."""
    found = [
        (style, report.run.name, report.curves.get(name)) for style, report in enumerate(reports)
    ]
    return [
        Line(run, style, getattr(curve, axis), curve.values)
        for style, run, curve in found
        if curve is not None
    ]


def charts(reports: Sequence[Report]) -> Iterator[tuple[str, Chart]]:
    """Every chart of a report, with a name of its own."""
    for found in learning(reports).values():
        for chart in found:
            yield chart.title, chart
    for report in reports:
        before = f"{report.run.name} " if len(reports) > 1 else ""
        for chart in (*report.time_charts, *report.segment_charts, *report.pair_charts):
            yield before + chart.title, chart
