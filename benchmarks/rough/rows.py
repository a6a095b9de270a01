"""The rows of the table: each compares two jobs that differ in one thing."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction
from typing import Any, Literal

from benchmarks.testbed import BURST
from gossip_hvd.methods.plan import DELAYED
from gossip_hvd.tuning.choices import CHOICES

OPTIONS: dict[str, Mapping[str, Any]] = {
    **{row.name: row.arguments for row in CHOICES if row.timing == DELAYED and not row.segments},
    "delayed-accurate": {"recipe": "accurate", "timing": DELAYED, "warm_up": 1},
}
"""The delayed options that ``plan`` recommends for a link, and the delayed accurate recipe."""


@dataclass(frozen=True)
class Job:
    """A job whose machines have one rank each, and sleep in place of computing.

    Attributes:
        option: a key of ``OPTIONS``.
        speeds: of each machine; at 1 it sleeps for ``--compute`` seconds for a whole batch.
        link: the arguments of ``Testbed``.
        tolerant: whether it continues if a machine is lost, as machines that meet do by default.
        spread: σ of the lognormal factor by which each step of each machine varies.
        declares_speeds: whether each machine has its speed in ``GOSSIP_HVD_SPEED``.
        layers, width: the model has so many square matrices of this width.
        warm_up, steps: how many are not timed, and how many are timed in each repeat.
        compression_ratio: of the sparse recipe; None for its default.
        later_rate: of the link after the warm-up; None if it stays.
    """

    option: str
    speeds: tuple[float, ...]
    link: Mapping[str, Any] = field(hash=False)
    tolerant: bool = True
    spread: float = 0.0
    declares_speeds: bool = False
    layers: int = 4
    width: int = 256
    warm_up: int = 3
    steps: int = 6
    compression_ratio: str | None = None
    later_rate: str | None = None


@dataclass(frozen=True)
class Row:
    """One comparison.

    Attributes:
        group: the name by which ``--rows`` chooses it.
        situation: the text of its first column.
        figure: what is measured; see ``report.FIGURES``.
        job, reference: the ratio is the figure of the first over that of the second.
        labels: how these two differ.
    """

    group: str
    situation: str
    figure: Literal["step", "throughput", "memory", "waiting"]
    job: Job
    reference: Job
    labels: tuple[str, str]

    @property
    def key(self) -> str:
        """Its name in the file of results."""
        return f"{self.situation}; {self.job.option}"


def link(round_trip: float, **more: Any) -> dict[str, Any]:
    """Return a link of 100 Mbit/s whose hosts use CUBIC, as most do."""
    return {"rate": "100mbit", "round_trip": round_trip, "congestion": "cubic", **more}


def _cost_of_tolerance(group: str, situation: str, figure: Any, job: Job) -> Row:
    labels = "with fault tolerance", "without"
    return Row(group, situation, figure, job, replace(job, tolerant=False), labels)


def _unequal(speeds: Sequence[str]) -> Row:
    job = Job("sparse", tuple(float(Fraction(speed)) for speed in speeds), link(20), steps=4)
    labels = "with `GOSSIP_HVD_SPEED`", "with equal batches"
    situation = f"machines of the speeds {', '.join(speeds)}"
    return Row("speeds", situation, "throughput", replace(job, declares_speeds=True), job, labels)


def _packet_loss() -> Iterator[Row]:
    clean = Job("delayed-int8", (1, 1), link(80), width=500)
    for locked, allowed in ((False, "BBR allowed"), (True, "CUBIC only")):
        for percent in (0.5, 2):
            lossy = link(80, loss=percent / 100, congestion_locked=locked)
            situation = f"2 machines, 80 ms, 1 MB a step, {percent} % packet loss, {allowed}"
            labels = "with loss", "without"
            yield Row("loss", situation, "step", replace(clean, link=lossy), clean, labels)


def _thin_links() -> Iterator[Row]:
    """BERT needs 110 Mbit/s at a ratio of 250, and has 55; this model needs 2.56, and has half."""
    scaled = link(20, rate="1280kbit", burst=BURST * 10 // 110)  # It has 10 M weights of 110 M.
    thin = Job("sparse", (1, 1), scaled, layers=10, width=1000, warm_up=20, steps=100)
    halving = replace(thin, link=scaled | {"rate": "2560kbit"}, later_rate="1280kbit")
    bursts = replace(halving, link=link(20, rate="2560kbit"))
    labels = "with `compression_ratio='auto'`", "with 250"
    for group, situation, job in (
        ("thin", "2 machines, half of the bandwidth that a ratio of 250 needs", thin),
        ("halving", "2 machines, the minute after the bandwidth has halved to that", halving),
        ("bursts", "the same on a link that lets a whole round pass in a burst", bursts),
    ):
        yield Row(group, situation, "waiting", replace(job, compression_ratio="auto"), job, labels)


def all_rows() -> list[Row]:
    """Return the rows in the order of the table."""
    far, uneven = "3 machines, round trip of 200 ms", "4 machines, steps that vary by 40 %"
    large = Job("sparse", (1, 1), link(20), layers=40, width=1000, steps=1)
    return [
        *(
            _cost_of_tolerance("latency", far, "step", Job(option, (1, 1, 1), link(200)))
            for option in OPTIONS
        ),
        *(
            _cost_of_tolerance(
                "uneven", uneven, "step", Job(option, (1,) * 4, link(20), spread=0.4, steps=10)
            )
            for option in OPTIONS
        ),
        _unequal(("1", "1/3")),
        _unequal(("1", "1/2", "1/2", "1/4")),
        *_packet_loss(),
        *_thin_links(),
        _cost_of_tolerance("memory", "2 machines, 160 MB of weights, a merge", "memory", large),
    ]


GROUPS = tuple(dict.fromkeys(row.group for row in all_rows()))
