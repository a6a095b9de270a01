"""One all-reduce of gradients on one rank.

Each batch of parts goes this way by itself:

    admit        its gradients are final
    encode       term = Q(g), for the parts of other nodes; the peaks of all its tensors
    all-to-all   each term goes to its part's owner
    average      mean = Q((g + Σ terms) / n), for this node's parts
    all-gather   each mean goes to all nodes, and to all their ranks
    upload       a GPU gets the means that have arrived
    decode       g ← the means

All steps but the last only read the gradients, so they run during backward. Decoding begins with
``start_writing``, once all ranks know that no gradient has changed since it was read and that the
codec could carry it. Until then the round can be discarded without a trace.

Every rank decodes the same bytes, so all get the same bits. Nothing here blocks: the caller polls.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.allreduce.carrier import MEANS, TERMS, Carrier
from gossip_hvd.allreduce.stages import EarlyGradients, Stages
from gossip_hvd.buffer.device import Event
from gossip_hvd.failures.waits import Facts
from gossip_hvd.profiling import MIX, in_range
from gossip_hvd.transport.exchange import Message

DECODED_IN_A_POLL = 1 << 22
"""Bytes of gradients that are written between two polls, so that the link goes on meanwhile."""


class MeanRound(ABC):
    """One all-reduce of these buckets, whichever carrier its messages take.

    Attributes:
        is_in_stream: whether parts are admitted by the program's thread, as soon as it has queued
            their gradients on the GPU; otherwise by any thread, once the gradients are complete.
        unadmitted: the parts that this rank carries, and whose gradients are not final yet.
        is_writing: whether means are decoded into the gradients.
        is_discarded: whether no rank will use the means. All messages still travel, with any bytes.
        written: the decoded parts that the node's other ranks may need; the caller may empty it.
    """

    is_in_stream = False

    def __init__(self, buckets: Buckets) -> None:
        self._buckets, self.unadmitted = buckets, dict.fromkeys(buckets.carried)
        self.is_writing = self.is_discarded = False
        self.written: deque[int] = deque()

    @abstractmethod
    def request_ahead(self, *, in_backward: bool) -> None:
        """Ask for those messages that had better not wait until their parts are admitted."""

    @abstractmethod
    def admit(self, indices: Sequence[int], early: EarlyGradients | None = None) -> None:
        """Average these parts; their gradients are in ``early``, or else in the model's memory."""

    @abstractmethod
    def has_sums(self, *, of_means: bool) -> bool:
        """Return whether ``Stages.sums`` covers all terms, and with ``of_means`` all means too."""

    @abstractmethod
    def start_writing(self) -> None:
        """Decode the means that have arrived, and the others as they arrive."""

    @abstractmethod
    def poll(self) -> None:
        """Move the messages, and take each batch as far as it can go."""

    @abstractmethod
    def outstanding(self) -> list[list[tuple[str, Message]]]:
        """Return this library's messages that are under way, by their stage."""

    @abstractmethod
    def facts(self, where: str, number: int) -> Facts:
        """Describe a wait for the round with that number, while no message is ``outstanding``."""

    @property
    @abstractmethod
    def saved_bytes(self) -> int:
        """Those of the terms that the wire is known to leave out, since their blocks are empty."""

    @property
    @abstractmethod
    def needs_polls(self) -> bool:
        """Whether more than decoding is left for the host."""

    @property
    @abstractmethod
    def is_idle(self) -> bool:
        """Whether nothing will happen until more parts are admitted."""

    @property
    @abstractmethod
    def done(self) -> bool:
        """Whether all means are decoded, and all messages are complete."""


class WireRound(MeanRound):
    """Moves the batches of one round through the stages, and over this library's wire.

    Args:
        buckets: of the model.
        stages: have begun this round.
        carrier: of this round's messages.
        record: is told what has happened, in which stage, to which part.
    """

    def __init__(
        self,
        buckets: Buckets,
        stages: Stages,
        carrier: Carrier,
        record: Callable[[str, int, int], None],
    ) -> None:
        super().__init__(buckets)
        self._stages, self._carrier, self._record = stages, carrier, record
        batches, owned, peers = stages.batches, buckets.owned, len(buckets.others)
        self._batch_of = {index: b for b, batch in enumerate(batches) for index in batch}
        self._carried = [[i for i in batch if i in self.unadmitted] for batch in batches]
        # What each batch waits for before it is encoded, averaged, and decoded.
        self._unready = [*map(len, self._carried)]
        self._missing_terms = [1 + peers * len(owned.intersection(batch)) for batch in batches]
        self._missing_means = [*map(len, batches)]
        self._unrequested = [{*owned}, {*buckets.carried} - owned]
        self._on_gpu: deque[tuple[Event, Callable[[], None]]] = deque()
        self._complete: deque[int] = deque()  # batches that have all their means
        self._unencoded, self._undecoded = sum(map(bool, self._carried)), len(batches)
        self._unaveraged = len({self._batch_of[index] for index in owned})
        if buckets.shares_means:
            others = (index for index in buckets.decoded if index not in self.unadmitted)
            carrier.receive_from_siblings((index, stages.mean(index)) for index in others)

    def request_ahead(self, *, in_backward: bool) -> None:
        """See ``MeanRound``."""
        # A later request queues behind this rank's own data, and a small model would lose all that
        # backward could hide. A mean leaves its owner after this rank's term, never early.
        at_once = in_backward and self._buckets.has_one_part_a_node
        if at_once or self._carrier.exchanges[TERMS].requests_once:
            self._request(TERMS, self._buckets.carried[::-1])
        if at_once:
            self._request(MEANS, self._buckets.carried[::-1])

    def _request(self, stage: int, indices: Iterable[int]) -> None:
        """Let the other nodes send the terms or the means of these parts."""
        stages, unrequested = self._stages, self._unrequested[stage]
        unrequested.difference_update(new := [i for i in indices if i in unrequested])
        if stage == TERMS:
            self._carrier.receive_terms((i, stages.rooms_for_terms(i)) for i in new)
        else:
            in_place = self.is_writing and not self.is_discarded
            self._carrier.receive_means((i, stages.mean(i, may_write=in_place)) for i in new)

    def admit(self, indices: Sequence[int], early: EarlyGradients | None = None) -> None:
        """See ``MeanRound``."""
        self._request(MEANS, indices)  # Later these requests would queue behind bulk data.
        self._request(TERMS, indices)
        for index in indices:
            del self.unadmitted[index]
            self._unready[batch := self._batch_of[index]] -= 1
            if not self._unready[batch]:
                self._run(partial(self._stages.encode, batch, early), self._send_terms, batch)

    def _send_terms(self, batch: int) -> None:
        self._unencoded -= 1
        foreign = (i for i in self._carried[batch] if i not in self._buckets.owned)
        self._carrier.send_terms((index, self._stages.term(index)) for index in foreign)
        self._count_term(batch)

    def _count_term(self, batch: int) -> None:
        self._missing_terms[batch] -= 1
        if self._missing_terms[batch] or not (owned := self._owned(batch)):
            return
        for index in owned:
            self._record("mixed", TERMS, index)
            self._stages.mean(index, may_write=self.is_writing and not self.is_discarded)
        self._run(partial(self._stages.average, batch), self._send_means, batch)

    def _send_means(self, batch: int) -> None:
        owned, self._unaveraged = self._owned(batch), self._unaveraged - 1
        for index in owned:
            self._record("ready", MEANS, index)
        self._carrier.send_means((index, self._stages.mean(index)) for index in owned)
        for index in owned:
            self._count_mean(index)

    def _count_mean(self, index: int) -> None:
        batch = self._batch_of[index]
        if self._buckets.shares_means and index in self._carried[batch]:
            self._carrier.send_to_siblings(index, self._stages.mean(index))
        self._missing_means[batch] -= 1
        if not self._missing_means[batch]:
            self._complete.append(batch)
            if not self.is_discarded:
                self._stages.upload(batch)

    def start_writing(self) -> None:
        """See ``MeanRound``."""
        self.is_writing = True

    @in_range(MIX)
    def _decode(self, batch: int) -> None:
        self._run(partial(self._stages.decode, batch), self._count_decoded, batch)

    def _count_decoded(self, batch: int) -> None:
        self._undecoded -= 1
        self.written += self._stages.batches[batch]
        for index in self._carried[batch]:
            self._record("mixed", MEANS, index)

    def poll(self) -> None:
        """See ``MeanRound``."""
        while self._on_gpu and self._on_gpu[0][0].done():
            self._on_gpu.popleft()[1]()
        for stage, index in self._carrier.poll():
            self._count_term(self._batch_of[index]) if stage == TERMS else self._count_mean(index)
        room = DECODED_IN_A_POLL
        while self.is_writing and self._complete and room > 0:
            self._decode(batch := self._complete.popleft())
            room -= sum(c.nbytes for c in self._buckets.chunks(self._stages.batches[batch]))

    def _run(
        self, stage: Callable[[], Event | None], then: Callable[[int], None], batch: int
    ) -> None:
        """Run a stage, and go on with the batch once the host may use its result."""
        if self.is_discarded or (event := stage()) is None:  # The gradients may be gone.
            then(batch)
        else:
            self._on_gpu.append((event, partial(then, batch)))

    def _owned(self, batch: int) -> list[int]:
        return [index for index in self._carried[batch] if index in self._buckets.owned]

    def has_sums(self, *, of_means: bool) -> bool:
        """See ``MeanRound``."""
        return not (self._unencoded or (of_means and self._unaveraged))

    def outstanding(self) -> list[list[tuple[str, Message]]]:
        """See ``MeanRound``."""
        return [exchange.outstanding() for exchange in self._carrier.exchanges]

    def facts(self, where: str, number: int) -> Facts:
        """See ``MeanRound``."""
        what = "waits for its GPU" if self._on_gpu else "nothing outstanding"
        return Facts(f"{where}: {what}", round=number)

    @property
    def saved_bytes(self) -> int:
        """See ``MeanRound``."""
        return self._carrier.saved_bytes

    @property
    def needs_polls(self) -> bool:
        """See ``MeanRound``."""
        return not self._carrier.done or bool(self.unadmitted) or any(self._missing_means)

    @property
    def is_idle(self) -> bool:
        """See ``MeanRound``."""
        has_work = self.is_writing or self._on_gpu
        return not has_work and self._carrier.is_idle_except(self.unadmitted)

    @property
    def done(self) -> bool:
        """See ``MeanRound``."""
        return self.is_writing and not self._undecoded and self._carrier.done
