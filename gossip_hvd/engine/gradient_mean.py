"""Runs the all-reduce of ``allreduce/`` as a round of the engine, with the ranks' vote on it."""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING, cast

import numpy as np

from gossip_hvd.allreduce.carrier import MEANS, TERMS, Carrier, Link
from gossip_hvd.allreduce.compaction import DENSE
from gossip_hvd.allreduce.error_check import ErrorCheck, Verdict
from gossip_hvd.allreduce.parts import Sum
from gossip_hvd.allreduce.reducer import is_out_of_range
from gossip_hvd.allreduce.round import AllReduceRound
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
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.vote import Agreement, rows_of_nodes
from gossip_hvd.failures.waits import Facts, Subject
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.delegating import Delegating
from gossip_hvd.methods.plan import GRADIENTS, Round
from gossip_hvd.transport.exchange import tag_of

if TYPE_CHECKING:
    from gossip_hvd.allreduce.gpu_collectives import CollectiveRound

Rows = Generator[Subject, None, Array]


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
        self._carrier: Carrier | None = None
        self._round: AllReduceRound | CollectiveRound
        if self._reducer.order and self._reducer.collectives:
            self._round = self._reducer.collectives.start(self._reducer.order, self._count_bytes)
        else:
            self._carrier = Carrier(buckets, _link(spec), spec.sequence, number)
            record, sequence = ctx.record, spec.sequence
            self._round = AllReduceRound(
                buckets, self._stages, self._carrier, lambda what, *at: record(what, sequence, *at)
            )
        self._turns: dict[int, int] = {}  # the order in which backward has finished the parts
        self._gather: Gather | DeviceGather | None = None
        self._notes: dict[int, Array] = {}
        self._is_done, self.sent_chunks = False, len(buckets.carried)
        self.is_normalized = isinstance(codecs[1], Normalized)
        if not self.needs_vote:
            self.start_applying()  # So exact means may arrive in the gradients themselves.
        if self._carrier and isinstance(self._round, AllReduceRound):
            # A later request queues behind this rank's own data, and a small model would lose all
            # that backward could hide. A mean leaves its owner after this rank's term, never early.
            at_once = source is not None and buckets.has_one_part_a_node
            if at_once or self._carrier.exchanges[TERMS].requests_once:
                self._round.request(TERMS, buckets.carried[::-1])
            if at_once:
                self._round.request(MEANS, buckets.carried[::-1])
        if source:
            given = ctx.layout, self.unadmitted, source, math.inf
            self.ready = ReadyChunks(*given, in_stream=not self._carrier)

    def add_ready(self, fields: Iterable[int]) -> None:
        """See ``InFlight``. Collectives start here, in their order with the program's own."""
        super().add_ready(fields)
        if not self._carrier:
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
        # The ranks agree on the largest of each number, so a negated one gives the least.
        rms = np.array([ctx.rms.origin, ctx.rms.rounds]) * self.is_normalized
        peaks = sums[: len(sums) * buckets.is_quantized, Sum.PEAK]
        of_node = np.concatenate([[needs_exact, has_changed], rms, -rms, peaks], dtype=np.float64)
        of_node = (yield from self._rows_of_node(of_node)).max(axis=0)
        verdict = (yield from self._judge(sums)) if self._measures else None

        any_needs_exact, common, peaks = np.split(of_node, [1, 6])
        notes = np.full((len(ctx.nodes), spec.note.size), -np.inf)
        notes[ctx.node] = spec.note
        misfits = buckets.is_quantized and (any_needs_exact[0] or is_out_of_range(buckets, peaks))
        offer = self._offer_collectives()
        unjudged = buckets.is_quantized and self._check.has_unjudged(peaks)
        judged = [*verdict.harms, verdict.noise] if verdict else [unjudged]
        of_all = np.concatenate([[misfits], common, notes.ravel(), judged, offer])
        of_all = (yield from self._rows_of_nodes(of_all)).max(axis=0)

        of_all, agreed, turns = np.split(of_all, 6 + notes.size + np.array([0, len(judged)]))
        later_first = np.argsort(turns[::-1], kind="stable")
        self._reducer.order = [] if np.inf in turns else (len(turns) - 1 - later_first).tolist()
        any_misfits, any_changed, largest, negated_least, all_notes = np.split(of_all, [1, 2, 4, 6])
        for node in buckets.others if spec.note.size else ():
            self._notes[node] = all_notes.reshape(notes.shape)[node]
        found = {
            Objection.CHANGED: any_changed,
            Objection.OUT_OF_RANGE: any_misfits,
            Objection.OTHER_RMS: largest + negated_least,
        }
        objections = {objection for objection, numbers in found.items() if numbers.any()}
        if objections or not buckets.is_quantized:
            return objections
        if verdict is None and agreed[0]:
            self._check.measure_next()
            return {Objection.HARMFUL}
        verdict = verdict and Verdict(agreed[:-1], agreed[-1])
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
        terms = buckets.bytes_of_terms - (self._carrier.saved_bytes if self._carrier else 0)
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
            if self._carrier:
                self._admit_ready_chunks()
            self._advance()
        return self._is_done

    def _advance(self) -> None:
        round_, gather = self._round, self._gather
        round_.poll()
        if gather is not None and isinstance(round_, AllReduceRound):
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
        if not (self._carrier and isinstance(self._round, AllReduceRound)):
            what = (
                f"{self.spec.where}: waits for its GPU, and for NCCL's messages between all ranks"
            )
            return Facts(what, tuple(self._buckets.others), self.spec.plan.number)
        stages = [one.outstanding() for one in self._carrier.exchanges]
        stages += [self._gather.outstanding()] if self._gather else []
        index, waiting = next(((i, some) for i, some in enumerate(stages) if some), (0, []))
        return self._facts_of(waiting, index, self._buckets.grid, gpu=self._round.awaits_gpu)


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
