"""The records that a rank measures, and those that all ranks agree on; all times are seconds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple


class RoundTimes(NamedTuple):
    """One step on one rank.

    Attributes:
        compute: since the round before it, without the rounds of the job's other models.
        waited: for which its round has held up the program, whether for the link, a late peer or
            arithmetic. It includes the rounds of the other models that have the same options.
        hidden: of ``compute`` in which backward timing can send; 0 if it cannot.
        own_work: of ``compute`` that this library has taken from the program.
        queued: of ``compute`` in which it has waited for a core that other processes had.
    """

    compute: float
    waited: float
    hidden: float
    own_work: float = 0.0
    queued: float = 0.0


class StepSample(NamedTuple):
    """One step on one rank, to be compared with that step on other nodes.

    Attributes:
        number: of the round that has ended it.
        began: when its computation began.
        compute: from then until its own round was due.
        waited: in that round.
        cpu: the processor time of all threads during ``compute``.
        queued: of ``compute`` in which the program has waited for a core.
    """

    number: int
    began: float
    compute: float
    waited: float
    cpu: float
    queued: float = 0.0


class Processor(NamedTuple):
    """The cores on which a rank may run; ranks that share them have the same ``name``."""

    name: int
    cores: int


class RankSamples(NamedTuple):
    """One rank's last steps, and the cores on which it has computed them."""

    processor: Processor
    steps: Sequence[StepSample]


class RecentSteps(NamedTuple):
    """The last steps of the whole job, all with one candidate.

    Each number is the largest of any rank, unless ``SMALLEST`` names it.

    Attributes:
        step: the usual whole step. It is the median computation plus the mean wait, without the
            longest waits, which another rank's evaluation or checkpoint may have caused.
        compute, hidden, own_work, queued: the medians of ``RoundTimes``.
        waits: in the last steps; infinite where there was none. The rank that comes last waits for
            no peer, so the shortest wait of any rank has no lateness in it.
        timed: how many steps were.
        error: the standard error of ``step``.
        shortest: ``step`` on the rank that has the least.
        part: of the rounds that mix, 0 to 1.
        rate: the bytes per second that our link has carried; 0 if that is not known.
        has_harmed: whether tensors have travelled exactly that other codecs may not harm.
    """

    step: float
    compute: float
    waits: tuple[float, ...]
    timed: int
    hidden: float = 0.0
    own_work: float = 0.0
    queued: float = 0.0
    error: float = 0.0
    shortest: float = 0.0
    part: float = 1.0
    rate: float = 0.0
    has_harmed: bool = False

    @property
    def waited(self) -> float:
        """The usual wait of the rank that comes last."""
        return median_low([wait for wait in self.waits if wait < math.inf])

    @property
    def wait_for_peers(self) -> float:
        """What a step takes beyond the computation and the wait of the rank that comes last."""
        return max(0.0, self.step - self.compute - self.part * self.waited)

    def of_average_rank(self) -> RecentSteps:
        """Return them with the middle of the ranks' steps, which under gossip differ by chance."""
        return self._replace(step=(self.step + self.shortest) / 2)

    def punctual_step(self, compute: float) -> float:
        """Return the step if all nodes compute for so many seconds, beside the library's work."""
        return compute + self.own_work + self.part * self.waited


SMALLEST = ("waits", "timed", "shortest", "rate")


class Lateness(NamedTuple):
    """The mean time for which a step would wait for late peers on a free link.

    Attributes:
        compute: the mean computation of the slowest node, which these waits come after.
        many_peers: with the job's own segments.
        many_peers_delayed: with these, and delayed timing.
        one_peer: with one peer for all segments.
        one_peer_delayed: with that, and delayed timing.
        all_nodes: with an all-reduce.
    """

    compute: float
    many_peers: float
    many_peers_delayed: float
    one_peer: float
    one_peer_delayed: float
    all_nodes: float = 0.0
