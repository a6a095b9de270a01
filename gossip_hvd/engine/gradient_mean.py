"""Runs the all-reduce of ``allreduce/`` as a round of the engine, with the ranks' vote on it."""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import cast

import numpy as np

from gossip_hvd.allreduce.carrier import TERMS, Carrier, Link
from gossip_hvd.allreduce.compaction import DENSE
from gossip_hvd.allreduce.error_check import ErrorCheck, Verdict
from gossip_hvd.allreduce.parts import Sum
from gossip_hvd.allreduce.reducer import is_out_of_range
from gossip_hvd.allreduce.round import MeanRound, WireRound
from gossip_hvd.allreduce.stages import EarlyGradients, RoundInputs
from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.codec import key_of
from gossip_hvd.compression.normalized import Normalized
from gossip_hvd.engine.arithmetic.chunks import named_mean_codec
from gossip_hvd.engine.flights.backward import BATCH, ReadyChunks, Source
from gossip_hvd.engine.flights.gather import DeviceGather, Gather, gather_for
from gossip_hvd.engine.flights.in_flight import InFlight
from gossip_hvd.engine.flights.spec import RoundSpec
from gossip_hvd.engine.mean_ballots import JobBallot, NodeBallot, Rows, largest
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.vote import Agreement, rows_of_nodes
from gossip_hvd.failures.waits import Facts, Subject
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.delegating import Delegating
from gossip_hvd.methods.plan import GRADIENTS, Round
from gossip_hvd.transport.exchange import tag_of


class Objection(Enum):
    """Why all ranks discard a round before it has changed a gradient."""

    CHANGED = auto()
    """Backward has raised, or has changed a gradient after it was read."""
    OUT_OF_RANGE = auto()
    """The codec cannot carry some gradient, or a rank needs the exact mean."""
    OTHER_RMS = auto()
    """The ranks differ in the running RMS, as after each has loaded its own shard of it."""
    HARMFUL = auto()
    """The codec may harm a tensor, which the next attempt measures, or else sends exactly."""


def is_all_reduce(method: Method, plan: Round, nodes: int) -> bool:
    """Return whether a round is the usual mean of gradients, in which node j averages part j."""
    number = plan.number
    while isinstance(method, Delegating) and type(method).apply is Delegating.apply:
        method, number = method.delegate(number)
    if not (method.standard_mixing and plan.slots == (GRADIENTS,) and plan.is_mean):
        return False
    there = plan.stages[0]
    to_owners = [transfer.peer == transfer.unit for transfer in there.sends]
    return there.grid == "parts" and sum(to_owners) == len(to_owners) == nodes - 1


class GradientMean(InFlight):
    """One all-reduce of gradients on one rank.

    Its messages take this library's wire, unless the last vote has chosen NCCL's collectives.

    Args:
        spec: describes the round.
        check: of the model's quantized rounds.
        source: has the gradients during backward; None if they are all in memory.
    """

    def __init__(self, spec: RoundSpec, check: ErrorCheck, source: Source | None = None) -> None:
        super().__init__(spec)
        ctx, (there, back), number = spec.ctx, spec.plan.stages, spec.plan.number
        self._reducer, values, seed = ctx.all_reducer, ctx.values, spec.state.seed
        codecs = named_mean_codec(there.codec_name), named_mean_codec(back.codec_name)
        harmed = check.exact if codecs[0] is not None else frozenset()
        self._buckets = buckets = self._reducer.buckets(codecs, harmed)
        self._check, self._measures = check, buckets.is_quantized and check.is_due
        self._stages = self._reducer.stages_for(
            buckets, there.shares, ctx.rms, values.device, values.reserve_on_device
        )
        keys = key_of(seed, number, ctx.node), key_of(seed, number, 0)
        self._stages.begin(RoundInputs(values.memory, *keys, self._measures))
        self._round = self._new_round()
        self._turns: dict[int, int] = {}  # the order in which backward has finished the parts
        self._gather: Gather | DeviceGather | None = None
        self._notes: dict[int, Array] = {}
        self._is_done, self.sent_chunks = False, len(buckets.carried)
        self.is_normalized = isinstance(codecs[1], Normalized)
        if not self.needs_vote:
            self.start_applying()  # So exact means may arrive in the gradients themselves.
        self._round.request_ahead(in_backward=source is not None)
        if source:
            given = ctx.layout, self.unadmitted, source, math.inf
            self.ready = ReadyChunks(*given, in_stream=self._round.is_in_stream)

    def _new_round(self) -> MeanRound:
        spec, reducer, buckets = self.spec, self._reducer, self._buckets
        if reducer.order and reducer.collectives:
            return reducer.collectives.start(reducer.order, self._count_bytes)
        record, sequence = self._record, spec.sequence
        carrier = Carrier(buckets, _link(spec), sequence, spec.plan.number)
        return WireRound(
            buckets, self._stages, carrier, lambda what, *at: record(what, sequence, *at)
        )

    def add_ready(self, fields: Iterable[int]) -> None:
        """See ``InFlight``. Collectives start here, in their order with the program's own."""
        super().add_ready(fields)
        if self._round.is_in_stream:
            self._admit_ready_chunks()

    def admit_remaining(self) -> None:
        """See ``InFlight``. The link works while later parts are encoded."""
        self._round.is_discarded = self.spec.ignored
        self._admit_ready_chunks()
        self._record.early, batch, room = None, [], BATCH
        for chunk in self.unadmitted:
            batch.append(chunk)
            if (room := room - chunk.nbytes) <= 0:
                self._admit_chunks(batch)
                self._advance()
                batch, room = [], BATCH
        self._admit_chunks(batch)

    def _admit_chunks(self, chunks: Sequence[Chunk], source: Source | None = None) -> None:
        indices = [chunk.index for chunk in chunks]
        for index in indices if self.spec.rules.starts_in_backward else ():
            self._record("ready", self.spec.sequence, TERMS, index)
        for index in indices if source else ():
            self._turns[index] = len(self._turns)
        self._round.admit(indices, cast(EarlyGradients | None, source))

    @property
    def needs_vote(self) -> bool:
        """Whether ``objections`` must come before ``start_applying``; equal on all ranks."""
        spec = self.spec
        return bool(spec.rules.starts_in_backward or self._buckets.is_quantized or spec.note.size)

    def objections(self, needs_exact: bool) -> Generator[Subject, None, set[Objection]]:
        """Return those of any rank, and exchange the method's notes; all chunks are admitted.

        The ranks of a node vote first, since a tensor may lie in the shards of several. The
        messages go on meanwhile.
        """
        spec, ctx, buckets = self.spec, self.spec.ctx, self._buckets
        has_changed = self.ready is not None and not self.ready.source.intact
        sums = yield from self._sums()
        rms = np.array([ctx.rms.origin, ctx.rms.rounds]) * self.is_normalized
        peaks = sums[: len(sums) * buckets.is_quantized, Sum.PEAK]
        own = NodeBallot(needs_exact, has_changed, rms, -rms, peaks)
        node = yield from largest(own, self._rows_of_node)
        verdict = (yield from self._judge(sums)) if self._measures else None

        notes = np.full((len(ctx.nodes), spec.note.size), -np.inf)
        notes[ctx.node], is_quantized = spec.note, buckets.is_quantized
        of_node = JobBallot(
            misfits=is_quantized and (node.needs_exact or is_out_of_range(buckets, node.peaks)),
            has_changed=node.has_changed,
            has_infinite=not np.isfinite(node.peaks).all(),
            rms=node.rms,
            negated_rms=node.negated_rms,
            notes=notes,
            has_unjudged=() if verdict else is_quantized and self._check.has_unjudged(node.peaks),
            harms=verdict.harms if verdict else (),
            noise=verdict.noise if verdict else (),
            turns=self._offer_collectives(),
        )
        job = yield from largest(of_node, self._rows_of_nodes)
        if is_quantized:
            ctx.not_finite.note(spec.plan.number, is_finite=not job.has_infinite)

        self._reducer.order = job.order
        self._notes = {other: job.notes[other] for other in buckets.others if spec.note.size}
        found = {
            Objection.CHANGED: job.has_changed,
            Objection.OUT_OF_RANGE: job.misfits,
            Objection.OTHER_RMS: job.rms + job.negated_rms,
        }
        objections = {objection for objection, numbers in found.items() if numbers.any()}
        if objections or not is_quantized:
            return objections
        if job.has_unjudged.any():
            self._check.measure_next()
            return {Objection.HARMFUL}
        verdict = verdict and Verdict(job.harms, float(job.noise))
        return set() if self._check.accepts(verdict, buckets) else {Objection.HARMFUL}

    def _judge(self, sums: Array) -> Generator[Subject, None, Verdict]:
        """Add up the tables of all ranks; the sum may be rounded differently on each."""
        of_node = (yield from self._rows_of_node(sums.astype(np.float64).ravel())).sum(axis=0)
        of_all = (yield from self._rows_of_nodes(of_node)).sum(axis=0).reshape(sums.shape)
        return Verdict.of(of_all, self._buckets, is_linear=self._check.is_linear)

    def _rows_of_node(self, numbers: Array) -> Rows:
        ctx, sequence = self.spec.ctx, self.spec.sequence
        vote, tag = (
            Agreement(ctx, sequence, "end backward", in_node=True),
            tag_of("vote", sequence, 0),
        )
        return self._polling(vote.rows(numbers, tag, ctx.siblings, ctx.siblings), lambda one: one)

    def _rows_of_nodes(self, numbers: Array) -> Rows:
        spec = self.spec
        steps = rows_of_nodes(spec.ctx, spec.sequence, spec.plan.stages[0], numbers)
        return self._polling(steps, lambda _: self)

    def _offer_collectives(self) -> list[float]:
        """Return the turn at which backward has finished each cycle, or infinities as a refusal.

        The wire is kept where it saves bytes: collectives pad their blocks, and send empty ones.
        """
        ctx, buckets, cycles = self.spec.ctx, self._buckets, self._buckets.cycles
        if not (cycles and (device := ctx.values.device) and device.has_collectives):
            return [math.inf] * len(cycles)
        terms = buckets.bytes_of_terms - self._round.saved_bytes
        pays = 2 * terms >= DENSE * sum(cycle.sent_bytes for cycle in cycles)
        reserve = ctx.values.reserve_on_device
        if not (pays and self._reducer.prepare_collectives(buckets, ctx.rms, device, reserve)):
            return [math.inf] * len(cycles)
        last = len(buckets.terms) if self.ready else 0
        return [max(self._turns.get(index, last) for index in cycle.parts) for cycle in cycles]

    def _count_bytes(self, nbytes: int) -> None:
        self._record.byte_counts.sent += nbytes
        self._record.byte_counts.received += nbytes

    def _sums(self) -> Generator[Subject, None, Array]:
        """Return the table of ``Sum``, once it has all that this round sums up."""
        while not self._round.has_sums(of_means=self._measures):
            self._advance()
            yield self
        copied = self._stages.sums()
        while not copied.done():
            self._advance()
            yield self
        return cast(Array, copied.result)

    def _polling(self, steps: Rows, subject: Callable[[Subject], Subject]) -> Rows:
        """Run a vote while the messages go on; ``subject`` says what a timeout is to name."""
        try:
            while True:
                awaited = next(steps)
                self._advance()
                yield subject(awaited)
        except StopIteration as end:
            return cast(Array, end.value)

    def start_applying(self) -> None:
        """See ``InFlight``."""
        spec, buckets = self.spec, self._buckets
        if self._round.is_writing:
            return
        self._round.is_discarded = spec.ignored
        self._round.start_writing()
        if buckets.siblings and not (buckets.shares_means or spec.ignored):
            node, chunks = buckets.node, buckets.grid.chunks
            shards = [("parts", GRADIENTS, c, buckets.carrier(c.index, node)) for c in chunks]
            self._gather = gather_for(spec.ctx, shards, spec.sequence)

    def poll(self) -> bool:
        """See ``InFlight``."""
        if not self._is_done:
            if not self._round.is_in_stream:
                self._admit_ready_chunks()
            self._advance()
        return self._is_done

    def _advance(self) -> None:
        round_, gather = self._round, self._gather
        round_.poll()
        if gather is not None:
            while round_.written:
                gather.release("parts", GRADIENTS, round_.written.popleft())
            if round_.done:
                gather.release_all()
            gather.poll()
        if round_.done and (gather is None or gather.done) and not self._is_done:
            self._end()

    def _end(self) -> None:
        self._is_done = True
        if self.is_normalized and not self.spec.ignored:
            self.spec.ctx.rms.rounds += 1
        self._stages.end()
        self._record("done", self.spec.sequence, 2)
        self.unpin_wire()

    @property
    def unadmitted(self) -> list[Chunk]:
        """See ``InFlight``."""
        return self._buckets.chunks(self._round.unadmitted)

    @property
    def arrived(self) -> bool:
        """See ``InFlight``."""
        return self._is_done or not (self._round.is_writing or self._round.needs_polls)

    @property
    def idle(self) -> bool:
        """See ``InFlight``."""
        return not (self.ready and self.ready.fields) and self._round.is_idle

    @property
    def poll_interval(self) -> float:
        """See ``InFlight``."""
        return 0.0 if self._gather or self._buckets.is_spread else self._pause_on_long_link

    @property
    def notes(self) -> dict[int, Array]:
        """See ``InFlight``."""
        return self._notes

    def facts(self) -> Facts:
        """See ``InFlight``."""
        stages = self._round.outstanding() + ([self._gather.outstanding()] if self._gather else [])
        for index, waiting in enumerate(stages):
            if waiting:
                return self._facts_of(waiting, index, self._buckets.grid, gpu=False)
        return self._round.facts(self.spec.where, self.spec.plan.number)


def _link(spec: RoundSpec) -> Link:
    ctx = spec.ctx
    return Link(
        *(ctx.wire, ctx.asking, ctx.sending, ctx.record, ctx.compact_sizes),
        # Backward finishes the shards one after the other, so the ranks take turns.
        sharers=1 if spec.rules.starts_in_backward else ctx.uplink_ranks,
        # A sharded model has no memory for early messages, and the hosts of a site share an uplink.
        is_always_paced=bool(ctx.sharded or ctx.spread),
    )


def complete_running_rms(ctx: RankContext, sequence: int) -> Iterator[Subject]:
    """Give each rank the running RMS of its siblings' shards; all ranks must call."""
    shards = {
        rank: [ctx.rms.of(span.start, span.stop).view(np.uint8) for span in ctx.shard_of(rank)]
        for rank in ctx.cluster.nodes[ctx.node]
    }
    sharing = Agreement(ctx, sequence, "share the running RMS", in_node=True)
    yield from sharing.all_gather(shards, tag_of("vote", sequence, 0, 2))
    ctx.rms.note_new_values()
