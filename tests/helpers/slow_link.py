"""Lets real ranks measure a slow link or late peers without waiting for one."""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

from benchmarks.delays import delays
from gossip_hvd import messages
from gossip_hvd.auto.step_times.measurements import RoundTimes, StepSample
from gossip_hvd.auto.step_times.round_timer import RoundTimer
from gossip_hvd.auto.tuner import Tuner
from gossip_hvd.job import session


@contextmanager
def slow_link(compute: float, transfer: float):
    """Rounds are real, but steps take as long as the model predicts; yields what rank 0 is told.

    Args:
        compute: the seconds of the program's step.
        transfer: those of one copy of the weights on the link; a function gives them by round.
    """
    round_ends, keep_sample, told = RoundTimer.round_ends, RoundTimer.keep_sample, []
    run_round, job_model, waits = Tuner.run_round, Tuner.job_model, {}

    def as_large_model(tuner):
        return job_model(tuner)._replace(is_tiny=False, latency=0.0)

    def note_options(tuner, round_):
        seconds = transfer(tuner.rounds.number) if callable(transfer) else transfer
        waits[tuner.timer] = seconds
        if tuner._auto:
            model = tuner.job_model()._replace(compute=compute, transfer=seconds)
            waits[tuner.timer] = model.step(tuner.state.present) - compute
        return run_round(tuner, round_)

    def end_slowly(timer):
        round_ends(timer)
        timer.times[-1] = RoundTimes(compute, waits[timer], 0.0)

    def keep_punctual(timer, number):
        if is_kept := keep_sample(timer, number):  # Its start and its use of cores were real.
            timer.samples[-1] = StepSample(number, 0.0, compute, waits[timer], 0.0)
        return is_kept

    with (
        mock.patch.multiple(Tuner, run_round=note_options, job_model=as_large_model),
        mock.patch.multiple(RoundTimer, round_ends=end_slowly, keep_sample=keep_punctual),
        mock.patch("gossip_hvd.auto.policy.CHANGED_RATE", float("inf")),  # That rate is real.
        mock.patch.object(messages, "inform", lambda _, text, **how: told.append(text)),
    ):
        yield told


@contextmanager
def late_machines(pattern: str):
    """On a fast link, steps of a second have these delays; yields what rank 0 is told."""
    current = session.current()
    multiples = delays(pattern, 100, len(current.cluster.nodes), seed=1)
    multiples = multiples if pattern == "slow" else multiples**2  # Few nodes need long delays.

    def keep_delayed(timer, number):
        compute, slowest = multiples[number, current.node], multiples[number].max()
        timer.samples.append(StepSample(number, 0.0, compute, slowest - compute, 0.0))
        return True

    with slow_link(1.0, 1e-4) as told, mock.patch.object(RoundTimer, "keep_sample", keep_delayed):
        yield told
