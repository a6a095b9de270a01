"""Says what ``recipe="auto"`` would gain for a job without it, by the tuner's own rule."""

from __future__ import annotations

from gossip_hvd.engine.choice import AUTO, Choice, Times, can_share_peers, choose, possible
from gossip_hvd.engine.dry_run import PeerBytes
from gossip_hvd.engine.lateness import Timeline
from gossip_hvd.engine.round_timer import RoundTimes
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.tuner import FEW_BYTES, times_of, tunable_stages
from gossip_hvd.methods.plan import BACKWARD, WEIGHTS
from gossip_hvd.quantities import figure, in_words

WORTH_SAYING = 1.1
"""From this speedup on, a job without ``"auto"`` is told of it."""


def gain_of_auto(rounds: RoundRunner, step: RoundTimes) -> str:
    """Say what ``recipe="auto"`` would gain if the link causes this wait; empty if nothing."""
    ctx, method = rounds.ctx, rounds.method
    stages = tunable_stages(rounds, rounds.last_plan)
    whole, sent = (PeerBytes.of(ctx, stages, in_memory=one).nbytes for one in (True, False))
    if WEIGHTS not in method.needs.gossiped or whole < FEW_BYTES:
        return ""
    times = times_of(rounds, step, 1.0, whole, sent)
    choices = possible(Choice(AUTO, AUTO), method.timings)
    best, present = choose(choices, times), Choice(rounds.timing, ctx.wire_dtype)
    now, then = step.compute + step.waited, times.step(best, choices[0])
    steps = times.steps(best) / times.steps(present)
    if best == present or now < WORTH_SAYING * steps * then:
        return ""
    options = best._replace(timing=BACKWARD) if step.hidden and not best.is_delayed else best
    return (
        f"With recipe='auto' a step should take {in_words(then)} instead of {in_words(now)}, and "
        f"the job should reach the same loss {figure(now / (steps * then), 2)} times as fast. On "
        f"this link it would choose {options}."
    )


def gain_against_lateness(rounds: RoundRunner, timeline: Timeline) -> str:
    """Say what ``recipe="auto"`` would gain against these late peers; empty if nothing."""
    ctx, method = rounds.ctx, rounds.method
    if rounds.staleness or len(ctx.nodes) != timeline.compute.shape[1] or timeline.has_barrier():
        return ""
    if not (method.needs.gossiped and (late := timeline.lateness(method, rounds.state))):
        return ""
    present = Choice(rounds.timing, ctx.wire_dtype)
    if not timeline.shows_wait(late.wait(present, 0.0)):
        return ""
    timings = method.timings if method.needs.late else (rounds.timing,)
    asked = Choice(AUTO, ctx.wire_dtype, AUTO if can_share_peers(method) else None)
    times = Times.on_fast_link(late, len(ctx.nodes))
    best = choose(possible(asked, timings), times)
    now, then = (times.step(one, present) for one in (present, best))
    speedup = times.steps(present) * now / (times.steps(best) * then)
    if speedup < WORTH_SAYING:
        return ""
    options = best._replace(timing=BACKWARD) if rounds.backward and not best.is_delayed else best
    return (
        f"With {options} a step should take {in_words(then)} instead of {in_words(now)}, and the "
        f"job should reach the same loss {figure(speedup, 2)} times as fast, unless the script "
        "itself waits for all ranks in every step. recipe='auto' makes this choice by itself, "
        "among the options that you do not give."
    )
