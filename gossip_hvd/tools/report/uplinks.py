"""What crosses the uplink of each site in a step, from the files of that site's own ranks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from gossip_hvd.tools.report.run import RankRun, Run


@dataclass(frozen=True)
class Uplink:
    """The load of one site's uplink by rounds, as means over the whole steps of a run.

    Attributes:
        site: its number as a node.
        hosts: the names of its machines.
        sent, received: bytes in a step.
        step: seconds of a step.
        busy: the part of the time in which some exchange with another site was under way.
    """

    site: int
    hosts: tuple[str, ...]
    sent: float
    received: float
    step: float
    busy: float

    @property
    def rate(self) -> float:
        """Bytes a second in the busier direction, as a mean over all time."""
        return max(self.sent, self.received) / self.step


def uplinks(run: Run) -> list[Uplink]:
    """Of every site whose files are all there; empty on a flat network."""
    sites = [(n, ranks) for n, ranks in enumerate(run.nodes) if run.machines]
    return [
        _uplink(site, [run.ranks[rank] for rank in ranks])
        for site, ranks in sites
        if all(rank in run.ranks and run.ranks[rank].timed for rank in ranks)
    ]


def _uplink(site: int, ranks: list[RankRun]) -> Uplink:
    own, spans = {its.rank for its in ranks}, []
    sent = received = 0.0
    for its in ranks:
        begin, end = _observed(its)
        for taken in (one for rounds in its.rounds.values() for one in rounds):
            out, into = (
                [passage for passage in some if passage.peer not in own]
                for some in (taken.sent, taken.received)
            )
            if (both := out + into) and begin <= taken.end <= end:
                sent += sum(passage.nbytes for passage in out) / len(its.timed)
                received += sum(passage.nbytes for passage in into) / len(its.timed)
                first, last = min(one.first for one in both), max(one.last for one in both)
                spans.append((its.common(max(begin, first)), its.common(last)))
    longest = max(ranks, key=lambda its: len(its.timed))
    begin, end = _observed(longest)
    hosts = tuple(dict.fromkeys(its.host for its in ranks))
    busy = min(1.0, sum(_new_seconds(spans)) / (end - begin))
    return Uplink(site, hosts, sent, received, (end - begin) / len(longest.timed), busy)


def _observed(its: RankRun) -> tuple[float, float]:
    """When a rank's first whole step began, and its last one ended."""
    return its.timed[0].parts[0][1], its.timed[-1].parts[-1][2]


def _new_seconds(spans: Iterable[tuple[float, float]]) -> Iterator[float]:
    """What each span of time adds to those that began before it."""
    reached = float("-inf")
    for begin, end in sorted(spans):
        yield max(0.0, end - max(begin, reached))
        reached = max(reached, end)
