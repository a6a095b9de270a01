"""How fast nodes agree if they only exchange: the spectral gap, and the rounds to halve a distance.

Let node m hold x ω^(jm), with ω = exp(2πi/n): a disagreement with mode j = 1 … n − 1. If every node
has the peers of node 0, shifted by its own number, a round multiplies each mode by a number λ_j and
changes nothing else. So one plan and n numbers are enough for any number of nodes, and the method's
own arithmetic gives the factors, whatever copies it keeps.

The slowest mode counts for a schedule that is the same for every seed. For random peers the mean
over modes counts, which is the expectation for any disagreement that the draws do not know.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods.contract import RATE, Arrival, Method, State
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS, Round, Stage
from gossip_hvd.tools.costs.rounds import REPORTED, Course

DRAWS = 512
"""How many modes of random draws are averaged, over several seeds if there are few nodes."""

FEW, MANY = 4, 32
"""Rounds that are looked at: for random peers, whose mean soon depends on few modes; for others."""

CROWD = 32
"""With more peers, their part in all modes is computed at once, by a Fourier transform."""

GONE = 1e-9
"""A round that leaves less than this part of a disagreement has ended it."""


@dataclass(frozen=True)
class Agreement:
    """How fast nodes agree.

    Attributes:
        gap: 1 minus the factor by which a round shrinks the distance of the nodes from their mean,
            on average over the rounds of a period; 1 if they end with equal nodes.
        halved: after how many rounds the distance is half; infinite if never.
        equal: after how many rounds all nodes are equal; infinite if never.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, predict
        >>> from gossip_hvd.methods import Gossip
        >>> job = Job.of(nodes=16, ranks=1, nbytes=1_000_000, compute=0.1)
        >>> predict(Gossip("one_peer_exponential"), job, Speeds.of_link(10e9)).agreement
        Agreement(gap=1.0, halved=4, equal=4)
    """

    gap: float
    halved: float
    equal: float


@lru_cache(maxsize=64)
def agreement(course: Course) -> Agreement:
    """How fast nodes agree by the rounds of a method, without local steps.

    Args:
        course: the rounds; those of its first segment count.

    Example:
        >>> from gossip_hvd.tools.costs.agreement import agreement
        >>> from gossip_hvd.tools.costs.rounds import Course
        >>> from gossip_hvd.methods import Gossip
        >>> agreement(Course(Gossip("one_peer_exponential"), nodes=16)).equal
        4
    """
    method, nodes = course.method, course.nodes
    if nodes == 1:
        return Agreement(1.0, 0, 0)
    random = _draws_peers(course)
    most = max(course.period, FEW if random else MANY)
    seeds = range(1, max(1, DRAWS // nodes) if random else 1)
    courses = [course, *(Course(method, nodes, seed=seed) for seed in seeds)]
    runs = np.array([list(_distances(one, most)) for one in courses])
    left = np.sqrt(np.square(runs).mean((0, 2))) if random else runs.max((0, 2))
    before = [1.0, *left]
    equal = next((k for k, part in enumerate(left, 1) if part <= GONE * before[k - 1]), math.inf)
    gap = 1.0 if equal < math.inf else 1.0 - float(left[-1]) ** (1 / most)
    halved: float = next((k for k, part in enumerate(left, 1) if part <= 0.5), math.inf)
    if GONE < gap < 1 and (random or halved == math.inf):
        halved = math.ceil(round(math.log(0.5) / math.log1p(-gap), 1))
    return Agreement(gap, halved, equal)


def _draws_peers(course: Course) -> bool:
    """Whether peers are random: another seed gives others."""
    few, rounds = min(course.nodes, 16), max(16, course.period)
    first, second = (
        [
            [t.peer for stage in plan.stages for t in stage.receives]
            for _, plan in Course(course.method, few, seed=seed).first(rounds)
        ]
        for seed in (0, 1)
    )
    return first != second


def _distances(course: Course, rounds: int) -> Iterator[NDArray[np.float64]]:
    """What is left of every mode after each round."""
    # Modes j and n − j are conjugate, and shrink alike.
    method, turns = course.method, np.arange(1, course.nodes // 2 + 1) / course.nodes
    parts = [_slots(method, np.ones_like(turns)), _slots(method, np.zeros_like(turns))]
    means = [k for k, (_, plan) in enumerate(course.first(rounds), 1) if plan.blocking]
    # All nodes are equal after an exact mean: begin there.
    begin = means[0] % rounds if means else 0
    for number, (state, plan) in enumerate(course.first(begin + rounds)[begin:]):
        for slots in parts if not number else ():
            method.begin(state, plan.number, slots)
        for stage in plan.stages:
            if stage.rule == "mix" and not plan.blocking:
                _mix(method, state, plan, stage, parts, turns)
            else:  # an exact mean
                for slots in parts:
                    slots[WEIGHTS][...] = 0
        for slots in parts:
            slots[WEIGHTS] -= slots[RATE] * slots[GRADIENTS]
            slots[GRADIENTS][...] = 0
        yield np.hypot(parts[0][WEIGHTS], parts[1][WEIGHTS])


def _slots(method: Method, weights: Array) -> dict[str, Array]:
    names = (GRADIENTS, *method.writes, *method.reads, *method.arrays)
    slots = {name: np.zeros_like(weights) for name in names}
    return {**slots, WEIGHTS: weights, RATE: np.full_like(weights, REPORTED.rate)}


def _mix(
    method: Method,
    state: State,
    plan: Round,
    stage: Stage,
    parts: list[dict[str, Array]],
    turns: NDArray[np.float64],
) -> None:
    """Apply one stage to all modes; ``parts`` are their real and imaginary parts."""
    slot = GRADIENTS if GRADIENTS in plan.slots else WEIGHTS
    number, note = plan.number, np.asarray(method.note(state, plan.number, REPORTED), np.float64)
    receives = [t for t in stage.receives if (t.slot, t.unit) == (slot, 0)]
    messages = [method.message(state, number, slot, 0, slots) for slots in parts]
    sent = [
        (slots[slot] if message is None else message).copy()
        for slots, message in zip(parts, messages, strict=True)
    ]
    if len(receives) > CROWD and not note.size:
        # Peers count by their weights, so one with the sum of these can stand for all.
        row = np.bincount([t.peer for t in receives], [t.weight for t in receives], state.nodes)
        receives = [replace(receives[0], weight=float(row.sum()))]
        factors = [np.fft.rfft(row)[1:].conj() / row.sum()]
    else:
        factors = [np.exp(2j * np.pi * t.peer * turns) for t in receives]
    came = [(sent[0] + 1j * sent[1]) * factor for factor in factors]
    peers = tuple(t.peer for t in receives)
    for slots, own, part in zip(parts, sent, ("real", "imag"), strict=True):
        received = [np.ascontiguousarray(getattr(values, part)) for values in came]
        weights = tuple(t.weight for t in receives)
        notes = dict.fromkeys(peers, note)
        arrival = Arrival(stage, slot, 0, peers, weights, own, received, notes, note, number)
        method.apply(state, arrival, slots)
