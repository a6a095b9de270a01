"""Survivors have one method and one state, whenever a node dies in a change of ``"auto"``."""

from __future__ import annotations

from dataclasses import replace

import pytest
from repeats import SOAK, repeats
from test_transactions import killed_at, ticks_of_step
from tolerant_job import TolerantJob
from tuned_job import METHOD, Momentum

from gossip_hvd.auto.tuner import AutoOptions, Tuner
from gossip_hvd.buffer.sampling import spread
from gossip_hvd.methods import Crossover

GOSSIP_FROM, ALL_REDUCE_FROM, STEPS = 1, 3, 8


class ScriptedTuner(Tuner):
    """Changes to delayed gossip and back at fixed rounds, or else as soon as it can."""

    def _after_round(self, number):
        configs = self.state.candidates
        gossips = GOSSIP_FROM <= number + 1 < ALL_REDUCE_FROM
        if gossips != self._gossips:
            chosen = next(one for one in configs if one.is_delayed) if gossips else configs[0]
            yield from self._enter(replace(self.state, present=chosen))


class ChangingJob(TolerantJob):
    def __init__(self, seed):
        self.states, self._in_step = {}, set()
        super().__init__((1, 2, 1), Crossover(), "backward", steps=STEPS, seed=seed)

    def _start(self, rank, method, tolerant, **options):
        state = self.states[rank] = Momentum(next(one[0] for one in self.nodes if rank in one))
        tuner = ScriptedTuner(AutoOptions(method, METHOD, print, why_no_merge=state.why_no_merge))
        super()._start(rank, method, tolerant, tuner=tuner, **options)

    def run(self, engine, operation):
        yield from operation
        self._in_step ^= {engine.rank}  # A step has two operations, and the merge follows both.
        if engine.needs_merge and engine.rank not in self._in_step:
            merge = engine.merge_replicas(self.states[engine.rank])
            yield from engine.membership.guard(merge)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("step", range(ALL_REDUCE_FROM + 1))
def test_survivors_end_with_equal_weights_and_optimizer_states(step):
    merged = 0
    for seed in range(repeats(2)):
        ticks = ticks_of_step(ChangingJob(seed), step)
        for tick in ticks if SOAK else spread(ticks[seed:], 16):
            job = killed_at(ChangingJob(seed), tick, tick % 3, cut=tick // 2 % 2).finish()
            assert all(job.engines[rank].has_equal_replicas for rank in job.alive)
            assert len({job.weights[rank][STEPS - 1] for rank in job.alive}) == 1
            momenta = {job.states[rank].groups[0]["momentum"][0] for rank in job.alive}
            never_gossiped = momenta == {node[0] for node in job.survivors}
            assert len(momenta) == 1 or (never_gossiped and step == 0)
            merged += len(momenta) == 1
    assert merged
