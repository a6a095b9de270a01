"""Decides whether several machines pay, and how to start them.

A job can mean two things. With the *same batch*, the machines divide the rows of one machine's
step, so a step computes for a shorter time. Otherwise each machine keeps its batch, and the job
needs fewer steps (``one_machine.py``). ``run`` offers both. The first is proposed, with the
exchange that ``run`` takes by itself, if that pays.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property

from gossip_hvd.auto.candidates import ALL_REDUCES, ruled_out_by_default
from gossip_hvd.auto.choices import FEW, Choice, suitable
from gossip_hvd.auto.last_resort import QUANTIZED_BYTES, needs_sparse_recipe
from gossip_hvd.auto.ratio_policy import LinkProbe
from gossip_hvd.auto.rule import TOLERANCE
from gossip_hvd.auto.steps_needed import OptimizerKind
from gossip_hvd.methods.sparse import RATIOS, USUAL, WORTH_OF_BYTES, Sparse, SparseState
from gossip_hvd.tools.costs.advice import Advice, best_of
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.one_machine import STEP_OVERHEAD, OneMachine
from gossip_hvd.tools.costs.prediction import Prediction, Study
from gossip_hvd.tools.costs.sites import in_sites
from gossip_hvd.tools.costs.speeds import Speeds
from gossip_hvd.tools.costs.unequal_machines import UnequalMachines

PAYS = 1.1
"""From this speedup on, several machines are advised; the prediction is no more exact."""

FACTORS = (2, 4, 10, 30, 100)
"""By these a link is made faster, or a step longer, to find out what would pay."""


@dataclass(frozen=True)
class Proposal:
    """One way to train on all machines.

    Attributes:
        row: of the table of choices.
        step: its prediction.
        same_batch: whether the machines divide one machine's batch; else each keeps its own.
        speedup: the seconds of one machine's run, divided by those of this run to the same loss.
    """

    row: Choice
    step: Prediction
    same_batch: bool
    speedup: float

    @property
    def pays(self) -> bool:
        """Whether it is clearly faster than one machine."""
        return self.speedup >= PAYS


@dataclass(frozen=True)
class Situation:
    """What a user has: machines, their links, and a training that runs on one of them.

    Attributes:
        flat: the job with a node for each machine; it computes as long as the fastest one alone.
        speeds: of the links.
        sites: the machines of each site; empty without sites.
        keras: whether the program is one on Keras; else it is on PyTorch.
        equal_gradients: whether all machines must step with the same gradient.
        unequal: the machines' speeds; None if all are equally fast.
        only: the name of the one row of the table of choices to consider; by default all count.
        optimizer: its kind, on which the steps of gossip depend.
    """

    flat: Job
    speeds: Speeds
    sites: tuple[int, ...] = ()
    keras: bool = False
    equal_gradients: bool = False
    unequal: UnequalMachines | None = None
    only: str | None = None
    optimizer: OptimizerKind = OptimizerKind.SGD

    @cached_property
    def job(self) -> Job:
        """The job in which each machine keeps its batch; its nodes may be sites."""
        return in_sites(self.flat, self.sites, self.speeds) if self.sites else self.flat

    @property
    def suits_run(self) -> bool:
        """Whether ``run`` is the way to start it; else it is a script that a launcher starts."""
        return not self.keras and not self.sites and self.flat.nodes <= FEW

    @cached_property
    def advice(self) -> Advice:
        """The choice for a script in which each machine keeps its batch."""
        return self._recommend(self.job)

    @cached_property
    def for_script(self) -> Proposal:
        """What the script gets by typing that advice, compared with one machine."""
        advice = self.advice
        if advice.auto_method and advice.advises_auto_method:
            return self._keeping_batches(advice.auto_method.row, advice.auto_method.step)
        return self._keeping_batches(advice.row, advice.choice)

    @cached_property
    def proposals(self) -> list[Proposal]:
        """Every row of the table of choices, with the same batch if that is possible."""
        if not self.suits_run:
            return [self._keeping_batches(row, step) for row, step in self.advice.rows]
        rows = self._under_run(self.advice, self.flat)
        kept = [self._keeping_batches(row, step) for row, step in rows]
        part = self.unequal.longest_part() if self.unequal else 1 / self.flat.nodes
        if part is None:
            return kept
        shorter = replace(self.flat, compute=part * self.flat.compute)
        rows = self._under_run(self._recommend(shorter), shorter)
        return [self._dividing_batch(row, step) for row, step in rows] + kept

    @cached_property
    def best(self) -> Proposal:
        """The first proposal, in the order of preference, that is about as fast as the fastest."""
        if not self.suits_run:
            return self.for_script
        ordered = [one for one in self.proposals if self.is_default(one) and one.pays] or sorted(
            self.proposals, key=lambda one: (not one.same_batch, one.row.name != Sparse.name)
        )
        fastest = max(one.speedup for one in ordered)
        return next(one for one in ordered if one.speedup * TOLERANCE >= fastest)

    def is_default(self, proposal: Proposal) -> bool:
        """Return whether ``run --same-batch`` may take this exchange without a further option."""
        job, name = self.flat, proposal.row.name
        nbytes = QUANTIZED_BYTES * job.layout.nbytes / job.itemsize
        transfer = 2 * (job.nodes - 1) / job.nodes * nbytes / self.speeds.bandwidth
        if needs_sparse_recipe(transfer, job.compute / job.nodes, job.nodes):
            return proposal.same_batch and name == Sparse.name
        return proposal.same_batch and name in ALL_REDUCES.keys() - ruled_out_by_default(job.nodes)

    def one_machine(self, row: Choice, step: Prediction) -> OneMachine:
        """Compare one machine with a run of this row in which each machine keeps its batch."""
        worth = self.unequal.divided.achieved if self.unequal else None
        steps = row.steps_on(self.job.nodes, self.optimizer)
        return OneMachine(self.flat.nodes, self.flat.compute, step.late, steps, worth)

    def with_faster_links(self) -> Iterator[Situation]:
        """Yield the situation with more and more bandwidth, for the row that is best now."""
        for factor in FACTORS:
            faster = replace(self.speeds, bandwidth=factor * self.speeds.bandwidth)
            yield replace(self, speeds=faster, only=self.best.row.name)

    def with_longer_steps(self) -> Iterator[Situation]:
        """Yield the situation with larger and larger batches, for the row that is best now."""
        for factor in FACTORS:
            longer = replace(self.flat, compute=factor * self.flat.compute)
            unequal = self.unequal and self.unequal.with_batch_times(factor)
            yield replace(self, flat=longer, unequal=unequal, only=self.best.row.name)

    def without_slowest(self) -> Situation | None:
        """Return the same situation without its slowest machine; None if that leaves no job."""
        if self.unequal is None or self.sites or self.flat.nodes <= 2:
            return None
        fewer = self.flat.among(self.flat.nodes - 1)
        others = self.unequal.without_slowest()
        return replace(self, flat=fewer, unequal=others, only=self.best.row.name)

    def _recommend(self, job: Job) -> Advice:
        rows = suitable(job.nodes, equal_gradients=self.equal_gradients, late=job.has_late_nodes)
        rows = [row for row in rows if self.only in (None, row.name)]
        return best_of(rows, job, self.speeds, backward=True, optimizer=self.optimizer)

    def _under_run(self, advice: Advice, job: Job) -> Iterator[tuple[Choice, Prediction]]:
        """Yield the rows of an advice, the sparse recipe's with the ratio that ``run`` takes."""
        for row, step in advice.rows:
            if row.name != Sparse.name:
                yield row, step
                continue
            ratio = _followed_ratio(job, self.speeds)
            more_steps = max(1.0, (ratio / USUAL) ** WORTH_OF_BYTES)
            followed = replace(
                row,
                arguments={**row.arguments, "compression_ratio": ratio},
                more_steps=more_steps,
            )
            yield followed, Study(followed.method, job).predict(self.speeds, row.timing)

    def _keeping_batches(self, row: Choice, step: Prediction) -> Proposal:
        speedup = self.one_machine(row, step).speedup
        return Proposal(row, step, same_batch=False, speedup=speedup)

    def _dividing_batch(self, row: Choice, step: Prediction) -> Proposal:
        seconds = row.steps_on(self.flat.nodes, self.optimizer) * (step.late + STEP_OVERHEAD)
        return Proposal(row, step, same_batch=True, speedup=self.flat.compute / seconds)


def _followed_ratio(job: Job, speeds: Speeds) -> int:
    """Return the ratio at which the sparse recipe settles if it follows the link."""
    stages = 1 if job.nodes == 2 else 2
    no_link = replace(speeds, bandwidth=math.inf, latency=0.0)
    ratio = USUAL
    for _ in RATIOS:
        method = Sparse(compression_ratio=ratio)
        step = Study(method, job).predict(no_link, "delayed")
        transfer = step.sent / speeds.bandwidth
        probe = LinkProbe(job.compute, step.waiting, transfer, stages * speeds.latency)
        state = method.start(job.nodes, 1, 0)
        tuned = method.tuned(state, probe.load, probe.work_share)
        assert isinstance(tuned, SparseState)
        if tuned.ratio == ratio:
            break
        ratio = int(tuned.ratio)
    return ratio
