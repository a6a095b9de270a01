"""Checks two invariants of the weights, whatever may have broken them.

    replicas are equal when they first meet
    ranks that average their gradients keep equal weights

A rank sends a sketch of its weights to its parent in a tree, which compares it with its own.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from typing import Any

from gossip_hvd.adapter.first_meeting import is_broadcast_announced
from gossip_hvd.adapter.model import model_of
from gossip_hvd.advice import either
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.gathering import FIRST
from gossip_hvd.auto.sampling.sampler import Values
from gossip_hvd.auto.sampling.samples import RAREST, Sample, is_sampled
from gossip_hvd.auto.sampling.sketch import ROUNDING, Sketch
from gossip_hvd.engine.weights.equal_replicas import FIRST_COMPARISON
from gossip_hvd.job.agreement import gather_values

START = 0
"""In place of a count of reductions: the weights before the first step. Weights that begin to train
later have the negative count."""

KEPT = 64
"""How many sketches wait for their counterparts: of this rank, and of others that are ahead."""


class Replicas(Check):
    """Compares this rank's sketches with those of its children."""

    topic, reads, may_rest = "weights", Values.WEIGHTS, True
    _is_due = _differed = _awaits_merge = False
    _trained = False  # whether another optimizer has left the replicas apart before the start

    def start(self) -> bool:
        """It also runs if checks are off, since ``FirstMeeting`` needs the first sketch."""
        self._own: dict[int, Sketch] = {}
        self._ahead: deque[tuple[int, int, Sketch]] = deque(maxlen=KEPT)
        return self.sampler.enabled

    @property
    def differed(self) -> bool:
        """Whether ranks that average their gradients are known to have had different weights."""
        self.sampler.poll()
        return self._differed

    def on_join(self) -> None:  # noqa: D102
        self._own.clear()
        self._ahead.clear()

    def on_reduction(self) -> None:  # noqa: D102
        sampler = self.sampler
        if sampler.count == 1:
            self._is_due = sampler.gossips and sampler.era == [0, 0]
        elif is_broadcast_announced():
            self._is_due = False
        else:
            count, spacing = sampler.count, sampler.weight_spacing
            is_spaced = spacing > 1 and count != FIRST_COMPARISON
            is_turn = count % (RAREST * spacing) == 0 if is_spaced else is_sampled(count)
            self._is_due = self.checks.on and sampler.steps >= FIRST and is_turn

    def is_due(self) -> bool:  # noqa: D102
        return self._is_due

    def on_weights(self, sample: Sample) -> None:  # noqa: D102
        if (model := model_of(self.sampler)) is None:
            return
        sketch, meeting = Sketch.of(sample), model.first_meeting
        if self.sampler.count == 1:
            meeting.start, self._trained = sketch, model.session.replicas.apart
            return
        start, meeting.start = meeting.start, None
        if start is not None:
            self._record(START, start)
        self._record(self.sampler.count, sketch)

    def on_added_weights(self, sample: Sample) -> None:  # noqa: D102
        if self.checks.on and self.sampler.gossips:
            self._record(-self.sampler.count, Sketch.of(sample))

    def on_message(self, sender: int, message: Mapping[str, Any]) -> None:  # noqa: D102
        if "sketch" in message:
            self._compare(sender, message["count"], Sketch.decoded(message["sketch"]))
            return
        known, self._differed = self._differed, True
        if not known and self.sampler.rank == 0:
            self.sampler.send(range(1, self.sampler.session.world.size), self.topic)

    def differ_at_merge(self, what: str) -> bool:
        """Compare the weights of all ranks of a job of one node now; all must call."""
        sampler, sketch = self.sampler, None
        with sampler.reading(Values.WEIGHTS):
            sketch = Sketch.of(sample) if (sample := sampler.read_weights()) else None
        every = gather_values(sampler.session.world, sketch and sketch.encoded(), what)
        if sampler.session.world.rank == 0 and sketch and sampler.steps >= FIRST:
            tolerance = tolerance_after(sampler.count)
            for rank, text in enumerate(every):
                if text and (where := sketch.differs_in(Sketch.decoded(text), tolerance)):
                    self._warn_of(rank, where, sampler.count)
        return len(set(every)) > 1

    def _record(self, count: int, sketch: Sketch) -> None:
        """Keep a sketch for this rank's children, and send it to its parent if they must be equal.

        That is the first of the node, and for that rank the first of another node in a binary tree.
        """
        self._own[count] = sketch
        if len(self._own) > KEPT:
            del self._own[next(iter(self._own))]
        for _ in range(len(self._ahead)):
            self._compare(*self._ahead.popleft())
        session, engine = self.sampler.session, self.sampler.engine
        cluster = engine.cluster if engine and self.sampler.is_sharded else session.cluster
        rank = session.world.rank
        node = cluster.node_of(rank)
        parent = cluster.nodes[node][0]
        are_equal = self.method.needs.replicated or bool(engine and engine.has_equal_replicas)
        if rank == parent and node and (are_equal or count <= START):
            parent = cluster.nodes[(node - 1) // 2][0]
        if rank != parent:
            self.send([parent], count=count, sketch=sketch.encoded())

    def _compare(self, sender: int, count: int, theirs: Sketch) -> None:
        if (mine := self._own.get(count)) is None:
            self._ahead.append((sender, count, theirs))
        elif count <= START and (count or self._trained) and not mine.is_unrelated_to(theirs):
            return
        elif where := mine.differs_in(theirs, tolerance_after(max(0, count))):
            self._warn_of(sender, where, count)

    def _warn_of(self, other: int, where: str, count: int) -> None:
        first, second = sorted((self.sampler.rank, other))
        engine, merges = self.sampler.engine, self.sampler.chooses_method
        if count <= START and (not merges or (engine and engine.replicas.compares)):
            self._awaits_merge = merges
            self.checks.warn("start", began_apart(first, second, where, gossips=not merges))
            if merges and engine:
                engine.replicas.expect_difference()
        elif not self._differed:
            if not self._awaits_merge:  # Otherwise the cause has been named.
                self.checks.warn("drift", drifted(first, second, where, count))
            self.sampler.send([0], self.topic)  # Rank 0 tells all ranks.


def tolerance_after(reductions: int) -> float:
    """The relative distance that rounding explains."""
    return ROUNDING * math.sqrt(1 + reductions)


def began_apart(first: int, second: int, where: str, *, gossips: bool = True) -> str:
    """The warning for replicas that were different at their first step."""
    broadcast = either(
        horovod="hvd.broadcast_parameters(model.state_dict(), root_rank=0), or in Keras "
        "BroadcastGlobalVariablesCallback(0)",
        attach="ddp.broadcast(tensor) for each tensor of model.state_dict()",
    )
    fault = f"ranks {first} and {second} began training with different weights ({where})"
    remedy = f"Broadcast before their first step, as DDP's constructor does: {broadcast}."
    if not gossips:
        return f"{fault}. The job gives all ranks those of rank 0 after a few steps. {remedy}"
    return (
        f"{fault}, and gossip mixes them: the mean of two random initializations is too small, "
        f"and learns worse. {remedy} If each node resumes a replica of its own, load "
        "optimizer.gossip's state too, or call its begin_at."
    )


def drifted(first: int, second: int, where: str, count: int) -> str:
    """The warning for ranks that step with the same gradients and have different weights."""
    mean = either(horovod="hvd.allreduce(loss)", attach='ddp.all_reduce(loss, op="mean")')
    return (
        f"ranks {first} and {second} average their gradients, and still have different weights "
        f"({where}) after {count} gradient reductions. Likely causes: the weights or the "
        "optimizer's state were not broadcast at the start, after a resume or after join; a "
        "learning rate or another hyperparameter differs, as when a scheduler runs on one rank or "
        f"follows a rank's own loss (give it {mean}); a rank skips steps; a hook or a "
        "layer updates weights outside optimizer.step(), from its rank's own gradient or batch; "
        "gradients or the optimizer use a rank's own random numbers."
    )
