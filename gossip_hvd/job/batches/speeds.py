"""How all ranks agree on their shares of each step, for all frameworks.

``agree_on_division`` settles them before the first step, from each rank's batch size, accumulation
and speed. ``weigh_by_samples`` serves programs that divide their data themselves.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Any

import numpy as np

from gossip_hvd import messages
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import ADVICE, gather_values
from gossip_hvd.job.batches.sample_weight import DECLARED, Position, sample_weight_of
from gossip_hvd.job.batches.shares import Batching, Division, balanced
from gossip_hvd.job.batches.step_division import NAME
from gossip_hvd.settings import is_under_run, setting

AUTO = "auto"
"""As a speed: it is to be measured."""

POSITIVE = "expected 1 sample or more"

UNMEASURED = (
    "with the speed 'auto' all machines keep their batches here, since the length of an epoch must "
    f"be known before a step can be timed. Use {NAME}, whose shares follow the times of real "
    "steps, or give the slower machine a number, such as GOSSIP_HVD_SPEED=0.5."
)


def weigh_by_samples(batch_size: int) -> float:
    """Let every sample count equally although ranks have batches of different sizes.

    All ranks must call, before the first step. From then on this rank's gradients are multiplied
    by its part of the global batch, and the sparse recipe weighs the machines by their samples.
    The loss must be a mean over the batch, and all ranks must take equally many steps.
    ``BalancedDataLoader`` of PyTorch needs no such call.

    Args:
        batch_size: the samples that this rank has in a step, with all accumulated passes.

    Returns:
        The factor: ``size() * batch_size`` divided by the samples of all ranks.

    Raises:
        ConfigError: on every rank, for a size that is no positive integer, and for a change after
            a graph has been traced.

    Example:
        >>> hvd.weigh_by_samples(32 if hvd.rank() == 0 else 16)  # with one rank
        1.0
    """
    current = session.current()
    weight, rank = sample_weight_of(current), current.roster.data_shard[0]
    mistake = "" if is_count(batch_size) else f"batch_size={batch_size!r}: {POSITIVE}"
    mine = {"samples": 0 if mistake else int(batch_size), "traced": weight.in_graph}
    every = gather_settings(DECLARED, {}, mine, mistake)
    sizes = [one["samples"] for one in every]
    if sizes[rank] != batch_size:
        raise ConfigError(
            f"{DECLARED}: the running job counts {sizes[rank]} samples for this rank, not "
            f"{batch_size}. Start this machine with the batch size of the one that it replaces."
        )
    value: float = len(sizes) * sizes[rank] / sum(sizes)
    if any(one["traced"] for one in every):
        changes = weight.in_graph and not math.isclose(value, weight.constant(traced=True))
        if any(gather_values(current.world, changes, DECLARED)):
            raise ConfigError(
                f"{DECLARED}: a training step has been traced with other weights, and would keep "
                "them. Call it before the first step."
            )
    declare_samples(sizes)
    return value


def declare_samples(sizes: Sequence[int]) -> None:
    """Weigh gradients and machines by these samples of each data rank in a step, from now on."""
    current = session.current()
    division = Division(sum(sizes), tuple(map(Batching, sizes)))
    sample_weight_of(current).declared = Position(division, current.roster.data_shard[0])
    if len(set(sizes)) > 1:
        sample_weight_of(current).use(DECLARED)


def is_count(value: object) -> bool:
    """Whether this is a positive integer."""
    return isinstance(value, int | np.integer) and not isinstance(value, bool) and bool(value > 0)


def is_speed(value: object) -> bool:
    """Whether this is a positive, finite number."""
    return not isinstance(value, bool) and isinstance(value, Real) and 0 < float(value) < math.inf


def gather_settings(
    what: str, common: Mapping[str, object], own: Mapping[str, Any], mistake: str = ""
) -> list[dict[str, Any]]:
    """Return every rank's own settings, by data rank; all ranks must call.

    A machine that returns to a running job gets those with which the job has started.

    Args:
        what: the user's call, for messages.
        common: settings that must be equal on all ranks, by their names in messages.
        own: this rank's settings, as plain values.
        mistake: what is wrong with this rank's arguments; empty if nothing is.

    Raises:
        ConfigError: on every rank, for a mistake of any rank, or common settings that differ.
    """
    session.current().run_pending()
    texts = {name: str(value) for name, value in common.items()}
    every = session.current().collectives.gather_for_job(
        what, [mistake, texts, own], key=str(texts)
    )
    for rank, (their_mistake, *_) in enumerate(every):
        if their_mistake:
            raise ConfigError(f"{what} on rank {rank}: {their_mistake}.")
    if mistake:
        raise ConfigError(f"{what}: {mistake}.")
    for rank, (_, theirs, _) in enumerate(every):
        for name, first in every[0][1].items():
            if theirs[name] != first:
                raise ConfigError(
                    f"{what}: rank {rank} and rank 0 differ in {name}: rank {rank} has "
                    f"{theirs[name]}, rank 0 has {first}. {ADVICE}"
                )
    return [settings for *_, settings in every]


def declared_speed(option: object = None) -> float | None:
    """Return this option or else ``GOSSIP_HVD_SPEED``, if it is a number."""
    speed = setting("SPEED", option)
    return float(speed) if is_speed(speed) else None


def agree_on_division(
    what: str,
    length: int,
    limit: Batching,
    *,
    common: Mapping[str, object],
    drop_last: bool = False,
    speed: float | str | None = None,
    lowers_accumulation: bool = False,
    resumed: Sequence[Sequence[int]] | None = None,
) -> Division:
    """Return the division of an epoch among all ranks of the job; all ranks must call.

    Args:
        what: the user's call, for messages.
        length: the samples of an epoch.
        limit: this rank's batch size and accumulation; it never gets more.
        common: further settings that must be equal on all ranks, by their names in messages.
        drop_last: whether to leave out a last step that is not full.
        speed: of this rank, where a rank that declares none has 1; by default ``GOSSIP_HVD_SPEED``.
        lowers_accumulation: whether the program follows a lower accumulation than its own.
        resumed: ``Division.ranks`` of the run that this one continues, if this rank knows them.
            They hold with the speed ``"auto"``, and under ``run`` unless a speed is declared, so
            that every step keeps its samples.

    Raises:
        ConfigError: on every rank, for arguments that are not valid or do not fit together.
    """
    current, speed = session.current(), setting("SPEED", speed)
    mistake = mistake_in(limit, speed)
    own: dict[str, Any] = {} if mistake else {"limit": [*map(int, limit)], "resumed": resumed}
    own["speed"] = float(speed) if speed and is_speed(speed) else None if speed is None else AUTO
    own["under run"] = is_under_run()
    common = {"the length of the data set": length, "drop_last": bool(drop_last), **common}
    every = gather_settings(what, common, own, mistake)
    limits = tuple(Batching(*one["limit"]) for one in every)
    speeds = [one["speed"] for one in every]
    stored = _first_fitting([one["resumed"] for one in every], limits, lowers_accumulation)
    if AUTO in speeds:
        ranks = stored or limits
        if not stored:
            messages.warn("unmeasured speeds", UNMEASURED, where="machine")
    elif any(speeds):
        declared = [one or 1.0 for one in speeds]
        ranks = balanced(limits, declared, lowers_accumulation=lowers_accumulation)
    elif stored and all(one["under run"] for one in every):
        ranks = stored
    else:
        ranks = limits
    rank = current.roster.data_shard[0]
    if not _fits(ranks[rank], limit, lowers_accumulation):
        raise ConfigError(
            f"{what}: the running job gives this rank {_described(ranks[rank])} in a step, and its "
            f"own settings allow {_described(limit)}. Start this machine with the batch size and "
            "accumulation of the one that it replaces."
        )
    if len(set(ranks)) > 1 and not current.roster.is_joining:
        firsts = [ranks[node[0]] for node in sample_weight_of(current).nodes]
        machines = ", ".join(f"{_described(one)} on node {n}" for n, one in enumerate(firsts))
        messages.inform("speeds", f"in each step a rank computes {machines}.", where="rank_0")
    sample_weight_of(current).divides_data = True
    return Division(length, ranks, bool(drop_last))


def mistake_in(limit: Batching, speed: object) -> str:
    """Return what is wrong with a batch size, an accumulation or a speed; empty if nothing is."""
    for name, value in limit._asdict().items():
        if not is_count(value):
            return f"{name}={value!r}: expected a whole number, at least 1"
    if not (speed is None or speed == AUTO or is_speed(speed)):
        return f"speed={speed!r}: expected a positive number, such as 0.5 for half the speed"
    return ""


def _first_fitting(
    stored: Sequence[Any], limits: Sequence[Batching], lowers_accumulation: bool
) -> tuple[Batching, ...]:
    """Return the first of the ranks' stored divisions that was made for these limits, or ().

    In such a division the fastest rank has its limit, and some rank has less than another.
    """
    for candidate in stored:
        ranks = tuple(Batching(*one) for one in candidate or ())
        pairs = [*zip(ranks, limits, strict=False)]
        is_by_speeds = len({*ranks}) > 1 and any(work == limit for work, limit in pairs)
        fits = len(ranks) == len(limits) and all(_fits(*one, lowers_accumulation) for one in pairs)
        if fits and (is_by_speeds or ranks == tuple(limits)):
            return ranks
    return ()


def _fits(work: Batching, limit: Batching, lowers_accumulation: bool) -> bool:
    is_lower = lowers_accumulation and work.accumulation < limit.accumulation
    return work.batch_size <= limit.batch_size and (
        is_lower or work.accumulation == limit.accumulation
    )


def _described(work: Batching) -> str:
    passes = f"{work.accumulation} × " if work.accumulation > 1 else ""
    return f"{passes}{work.batch_size} samples"
