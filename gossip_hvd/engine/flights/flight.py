"""Runs a round of gossip on one rank: its chunks are sent, applied, and passed to the node.

    admit ─► stage 0 ─► stage 1 ─► gather in the node

Each chunk goes this way by itself. ``RoundRunner`` makes two calls, ``admit_remaining`` and then
``start_applying``, and polls; ``flight_state.py`` has the states through which these lead, and
``timing.py`` says when each timing makes the calls.

The two stages of a sparse sum run at the same time. Those of other rounds follow each other and
share their buffers, which saves a shard of memory.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import PlainMemory
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.arithmetic.chunks import Buffers, SentSnapshot
from gossip_hvd.engine.flights.backward import SHARDED, ReadyChunks, Source
from gossip_hvd.engine.flights.flight_state import FlightState
from gossip_hvd.engine.flights.gather import DeviceGather, Gather, changed_by, gather_for
from gossip_hvd.engine.flights.in_flight import InFlight
from gossip_hvd.engine.flights.late_sends import DetachedStage
from gossip_hvd.engine.flights.spec import RoundSpec
from gossip_hvd.engine.flights.stage import Final, StageRun
from gossip_hvd.failures.waits import Facts

SMALL_ROUND = 1 << 20
"""Bytes, sent and received, that the sockets hold between two polls however far apart these are."""

RELAXED_PAUSE = 4e-3
"""Seconds between two polls of a small round, if nobody waits for it before the next step."""


class Flight(InFlight):
    """Holds the state of one round on one rank, and moves its chunks through the stages.

    Args:
        spec: describes the round.
        buffers: its staging memory, which flights that follow each other share.
        source: gives the values of its chunks during backward; None if there is none.

    Attributes:
        state: how far it is. A round without stages begins in ``GATHERING``.
        stages: those that have begun.
    """

    def __init__(self, spec: RoundSpec, buffers: Buffers, source: Source | None = None) -> None:
        super().__init__(spec)
        ctx, plan, rules = spec.ctx, spec.plan, spec.rules
        self.buffers, self._rules = buffers, rules
        self.state = FlightState.ADMITTING if plan.stages else FlightState.GATHERING
        self.stages: list[StageRun] = []
        self._final: list[tuple[str, int]] = []
        self._gather: Gather | DeviceGather | None = None
        if plan.stages:
            self.sent_chunks = len(self._begin_stage(buffers).chunks)
        if spec.pipelined:
            self._begin_stage(buffers.second)
        # A later request queues behind this rank's own data, and a link with latency then pauses.
        if rules.sends_prediction and ctx.wire.fragment and ctx.wire_dtype is None:
            for stage in self.stages:
                stage.request(sorted(stage.waiting, reverse=True))
        budget = SHARDED * ctx.layout.nbytes if ctx.sharded and rules.sends_prediction else math.inf
        self.ready = ReadyChunks(ctx.layout, self.unadmitted, source, budget) if source else None

    # The calls of its owner --------------------------------------------------------------------

    def admit_remaining(self) -> None:
        """Admit all chunks that are left, as they are in memory now; the round is due."""
        self._admit_ready_chunks()
        self._record.early = None
        if chunks := self.unadmitted:
            self._admit_chunks(chunks)
        self._update_state()

    def admit_chunks_applied_by(self, previous: Flight) -> None:
        """Admit the chunks that a flight with the same buffers has applied, since these are final.

        So the link is not idle between two rounds, and a late chunk does not delay others. If the
        two rounds use the buffers in different ways, nothing is admitted until all are applied.
        """
        if self.stages and previous.stages:
            first = self.stages[0]
            if free := first.freed_by(previous.stages[0]):
                self._admit_to_stage(first, free)
        if previous.state >= FlightState.GATHERING:
            self.admit_remaining()

    def start_applying(self) -> None:
        """Apply what has arrived to the model now, and let ``poll`` apply the rest."""
        if not self.stages:
            return
        spec, self.state = self.spec, self.state.to(FlightState.APPLYING)
        if spec.ctx.siblings and not self._gather:
            shards, discards = changed_by(spec.ctx, spec.plan), spec.keeps_own_values
            self._gather = gather_for(spec.ctx, shards, spec.sequence, discards=discards)
        self._deliver_final_chunks()
        for stage in self.stages:
            self._forward_chunks(stage, stage.start_applying())
        self._update_state()

    def poll(self) -> bool:
        """Move the messages, and pass on complete chunks; return whether the flight is done."""
        if self.state is not FlightState.DONE:
            self._admit_ready_chunks()
            self._advance()
        return self.state is FlightState.DONE

    def detach_from_late_peers(self) -> DetachedStage | None:
        """Stop waiting for late receivers; return their sends once nothing else is waited for."""
        if self.state is not FlightState.APPLYING or not self.spec.has_pure_receivers:
            return None
        (stage,) = self.stages
        if stage.done:
            return None
        self._forward_chunks(stage, stage.detach_from_late_peers())
        return DetachedStage(stage, self.spec.where, self._record) if stage.detached else None

    def stop_waiting(self) -> None:
        """Count a sparse sum as arrived; ``Update.supply`` has filled in all its messages."""
        for stage in self.stages:
            stage.stop_waiting()
        self._update_state()

    def detach_from_engine(self) -> bool:
        """See ``InFlight``."""
        if self._rules.ends_in_next_step:  # It sends copies, so the tensors may be freed.
            self.spec.ctx.values.memory = PlainMemory()
        return super().detach_from_engine()

    # The way of a chunk ------------------------------------------------------------------------

    def _admit_chunks(self, chunks: Sequence[Chunk], source: Source | None = None) -> None:
        indices = [chunk.index for chunk in chunks]
        if self.spec.pipelined:  # Later a request for a sum would queue behind bulk data.
            self.stages[1].request(indices)
        self._admit_to_stage(self.stages[0], indices, source)

    def _admit_to_stage(
        self,
        stage: StageRun,
        indices: Sequence[int],
        source: Source | None = None,
    ) -> None:
        # Observers count a chunk's time from now on; until then the link may be idle.
        for index in indices if self._rules.starts_in_backward else ():
            self._record("ready", self.spec.sequence, stage.index, index)
        self._forward_chunks(stage, stage.admit(indices, source))

    def _begin_stage(self, buffers: Buffers) -> StageRun:
        stage = StageRun(self.spec, len(self.stages), buffers, self.notes)
        self.stages.append(stage)
        if self.state >= FlightState.APPLYING:
            self._forward_chunks(stage, stage.start_applying())
        return stage

    def _advance(self) -> None:
        """Poll the stages and the gather once, and begin the next stage if it is due."""
        for stage in self.stages:
            if not stage.done:
                self._forward_chunks(stage, stage.poll())
        if len(self.stages) < len(self.spec.plan.stages) and self.stages[-1].done:
            stage = self._begin_stage(self.buffers)
            self._admit_to_stage(stage, list(stage.waiting))
        self._update_state()
        if self._gather is not None:
            if self.state is FlightState.GATHERING:  # Some chunks take no part in the last stage.
                self._gather.release_all()
            self._gather.poll()
            self._update_state()
        if self.state is FlightState.GATHERING and (self._gather is None or self._gather.done):
            self.state = self.state.to(FlightState.DONE)
            self._record("done", self.spec.sequence, len(self.stages))
            self.unpin_wire()

    def _forward_chunks(self, stage: StageRun, final: Final) -> None:
        """Give the chunks that leave a stage to the next one, or to the model and the node."""
        if stage.index < len(self.spec.plan.stages) - 1:
            if (indices := [state.key[1] for state in final]) and self.spec.pipelined:
                self._admit_to_stage(self.stages[1], indices)
            return
        for state in final:
            self._final.append(state.key)
            self._deliver_final_chunks()

    def _deliver_final_chunks(self) -> None:
        """Once the model may change, send the chunks that are final to the node."""
        if self._gather is not None:
            final, self._final = self._final, []
            for key in final:
                self._gather.release(self.spec.plan.stages[-1].grid, *key)

    # How far it is -----------------------------------------------------------------------------

    def _update_state(self) -> None:
        """Make the transitions that follow from the progress of the stages."""
        stages = self.stages
        if self.state is FlightState.ADMITTING and not stages[0].waiting:
            self.state = self.state.to(FlightState.IN_TRANSIT)
        if self.state is FlightState.IN_TRANSIT:
            gathered = self._gather is None or self._gather.done
            if gathered and all(
                stage.exchange.done and not stage.awaits_device for stage in stages
            ):
                self.state = self.state.to(FlightState.ARRIVED)
        all_begun = len(stages) == len(self.spec.plan.stages)
        if self.state is FlightState.APPLYING and all_begun and all(stage.done for stage in stages):
            self.state = self.state.to(FlightState.GATHERING)

    @property
    def arrived(self) -> bool:
        """Whether the flight needs no more polls: it waits for ``start_applying``, or is done."""
        return self.state in (FlightState.ARRIVED, FlightState.DONE)

    @property
    def idle(self) -> bool:
        """Whether nothing will happen until backward makes more chunks ready."""
        waits = self._rules.starts_in_backward and self._gather is None
        waits = waits and not (self.ready and self.ready.fields)
        return waits and all(stage.idle for stage in self.stages)

    @property
    def poll_interval(self) -> float:
        """Seconds by which a poll may be late without delaying the flight; 0 if it is urgent."""
        wire = self.spec.ctx.wire
        usual = 0.0 if self._gather else self._pause_on_long_link
        if sum(stage.nbytes for stage in self.stages) > SMALL_ROUND:
            return usual
        if self._rules.ends_in_next_step:
            return RELAXED_PAUSE
        if not (self._rules.sends_prediction and wire.fragment):
            return usual
        # Fragments need no handshake, and a window of requests lasts for several round trips.
        has_more_to_send = self.stages[0].awaits_device or (self.ready and self.ready.fields)
        return 0.0 if has_more_to_send else wire.round_trip / 2

    @property
    def unadmitted(self) -> list[Chunk]:
        """The chunks that have not been admitted."""
        waiting = self.stages[0].waiting.values() if self.stages else ()
        return [states[0].format.place for states in waiting]

    @property
    def notes(self) -> dict[int, Array]:
        """The notes that peers have sent, by node."""
        return self.stages[-1].notes if self.stages else {}

    @property
    def sent_snapshot(self) -> SentSnapshot:
        """What a delayed flight has sent; a checkpoint saves it."""
        return self.stages[0].sent_snapshot if self.stages else SentSnapshot.of(self.spec.note, [])

    def facts(self) -> Facts:
        """See ``InFlight``."""
        if not self.stages:
            return Facts(f"{self.spec.where}: nothing outstanding", round=self.spec.plan.number)
        current = next((s for s in self.stages if not (s.detached or s.exchange.done)), None)
        of_node = self._gather.outstanding() if self._gather and not current else []
        waiting = current.exchange.outstanding() if current else of_node
        index = current.index if current else len(self.stages)
        grid = self.spec.ctx.grid(self.spec.plan.stages[min(index, len(self.stages) - 1)].grid)
        gpu = any(stage.awaits_device for stage in self.stages)
        return self._facts_of(waiting, index, grid, gpu=gpu)
