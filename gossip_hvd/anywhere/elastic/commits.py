"""Lets new nodes join a running job when the program commits.

A new node asks the oldest node for the program's state. The oldest node streams it from its next
commit on, and continues to train. When the new node has received it, all ranks wait at the same
commit (see ``elastic/joining.py``). There the oldest node sends the state again, without its
large tensors: this updates counters, schedules and the optimizer's step. Then the new node joins,
and all nodes take the exact mean of the weights, in which those of the new node do not count. Under
all-reduce the second state is complete instead, since all optimizers must be equal.

State messages have a channel of their own, in which a new node asks for the state by sending
the hashes of the tensors that it has. Those that are equal, such as a frozen model, do not travel.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from gossip_hvd.anywhere.elastic.job import STATES, LastingJob
from gossip_hvd.anywhere.elastic.state_sender import StateSender
from gossip_hvd.anywhere.rendezvous.lost_rows import LostRows
from gossip_hvd.checkpoint.serializer import in_common
from gossip_hvd.engine.progress import Steps, drive
from gossip_hvd.engine.saving.checking import fingerprint
from gossip_hvd.errors import ConfigError, NoJobError
from gossip_hvd.failures.waits import Facts
from gossip_hvd.job.agreement import differing_fact
from gossip_hvd.job.package_versions import override_advice
from gossip_hvd.job.recovery import Commits, ProgramState
from gossip_hvd.job.transfers import report_transfer_once


@dataclass(frozen=True)
class _Wait:
    """A wait that has no timeout while a state travels, to whichever rank."""

    text: str
    moved: Callable[[], int]

    def facts(self) -> Facts:
        return Facts(self.text)


class Joining(Commits):
    """One rank's part when nodes join, on the ranks of the job and on those of a new node.

    Args:
        lasting: this rank's connections and membership.
        state: the program's.
        joined: called first when nodes have joined.
        lost_rows: says whether a commit waits for a lost machine.
    """

    def __init__(
        self,
        lasting: LastingJob,
        state: ProgramState,
        joined: Callable[[], None],
        lost_rows: LostRows,
    ) -> None:
        self._lasting, self._state, self._joined = lasting, state, joined
        self._lost_rows = lost_rows
        self._serializer = state.serializer()
        self._me = self._lasting.links.rank
        # For each new rank that has a state: its large tensors, and the commit of this state.
        self._large: dict[int, object] = {}
        self._sent_at: dict[int, int] = {}
        self._held: dict[int, bytes] = {}  # by new rank, the hashes of the tensors that it has
        self._senders: dict[int, StateSender] = {}
        self._new_ranks: frozenset[int] = frozenset()
        self._last_commit = time.monotonic()
        self._view = self._lasting.membership.view

    def commit(self, horovods: Callable[[], None]) -> None:
        """Let waiting nodes join; all ranks must call it at the same points of the program."""
        self._lost_rows.at_commit(self._admit)

    def _admit(self) -> None:
        drive(self._commit())
        self._enter_view()

    def sync(self, horovods: Callable[[], None]) -> None:
        """Load the values of rank 0; a new node loads those of the others, and joins them.

        Raises:
            ConfigError: if this node has another program or other settings than the others.
            NoJobError: if the job has ended in the meantime.
        """
        self._state.require_whole()
        self._lasting.sync_calls += 1  # A new node can join only after equally many calls.
        self._lasting.connector.has_loop = True
        if self._lasting.membership.joining:
            self._join_and_enter(at_once=False)
        else:
            horovods()

    def join_at_next_commit(self) -> None:
        """Let the others wait at their next commit while the whole state travels."""
        self._join_and_enter(at_once=True)

    def _join_and_enter(self, *, at_once: bool) -> None:
        try:
            drive(self._join(self._inventory_of_node(), at_once=at_once))
        except Exception as error:
            self._lasting.connector.report_failure(error)
            raise
        self._serializer.free()
        self._enter_view()
        self._state.save()

    def _waits(self, what: str) -> _Wait:
        return _Wait(f"rank {self._me} waits {what}", self._lasting.membership.moved)

    def _enter_view(self) -> None:
        """Continue with the nodes that take part now."""
        previous, view = self._view, self._lasting.membership.require_view()
        if view is previous:
            return
        self._view = view
        self._lasting.operations.show(view)
        for model in self._state.models():
            model.meet_new_nodes()
        joined = view.joined != previous.joined
        if joined:
            self._joined()
        self._state.changed(joined)

    # Ranks of the job ------------------------------------------------------------------------

    def _commit(self) -> Steps:
        lasting, membership = self._lasting, self._lasting.membership
        while lasting.operations.pending:
            self._poll_models()
            yield self._waits("at a commit until its operations are complete")
        membership.commit()
        self._answer_requests()
        self._advance_senders()
        while membership.must_wait():
            # If the rank that a new node has asked is lost, the new node now asks this one.
            self._answer_requests()
            self._send_updates(membership.halt.waits_at)
            self._advance_senders()
            self._poll_models()
            yield self._waits("at a commit until a new node has joined")
        self._last_commit = time.monotonic()

    def _poll_models(self) -> None:
        """Move the exchanges in flight: others may need them to get here, and maybe no thread does.

        See ``progress="hooks"``.
        """
        for model in self._state.models():
            model.engine.poll()

    def _answer_requests(self) -> None:
        """Begin to send the complete state to the new ranks that have asked for it."""
        members = self._lasting.membership.view.ranks
        while (message := self._lasting.states.receive()) is not None:
            sender, data = message
            if sender not in members:
                self._held[sender] = data
                interval = time.monotonic() - self._last_commit
                self._senders[sender] = StateSender(self._lasting.links, sender, interval)
                self._send_state(sender, None, 0)

    def _send_updates(self, commit: int) -> None:
        """Send the state of this commit, once, to the new ranks that have an older one."""
        new_ranks = self._lasting.membership.new_ranks
        self._large = {rank: large for rank, large in self._large.items() if rank in new_ranks}
        whole = any(model.engine.membership.steps_alike for model in self._state.models())
        for rank, large in list(self._large.items()):
            if self._sent_at[rank] != commit:
                self._send_state(rank, None if whole else large, commit)

    def _send_state(self, rank: int, known: object, commit: int) -> None:
        facts = {"commit": commit, **self._facts()}
        stream = self._serializer.stream(facts, known, self._held[rank])
        self._large[rank] = stream.large
        self._sent_at[rank] = commit
        self._senders[rank].add(stream)

    def _advance_senders(self) -> None:
        """Queue more of each state, and forget the ranks that have joined or are lost."""
        if not self._senders:
            return
        new_ranks = self._lasting.membership.new_ranks
        gone = (self._new_ranks - new_ranks) | self._lasting.links.ended(STATES)
        self._new_ranks = new_ranks
        for rank, sender in list(self._senders.items()):
            sender.advance()
            if rank in gone:
                del self._senders[rank]
                self._large.pop(rank, None)

    def _facts(self) -> dict[str, Any]:
        parts = [model.engine.membership for model in self._state.models()]
        return {
            "what is trained": self._identity(),
            "operations": self._lasting.operations.counters,
            "models": [nodes.counters for nodes in parts],
        }

    # Ranks of a new node ---------------------------------------------------------------------

    @property
    def _is_sharded(self) -> bool:
        return any(model.sharded for model in self._state.models())

    def _inventory_of_node(self) -> bytes:
        """Return the hashes of the tensors that all ranks of this node have."""
        if self._is_sharded:
            return self._serializer.inventory()
        mine = np.frombuffer(self._serializer.inventory() + b"\n", np.uint8)
        (every,), _ = self._lasting.operations.compute("allgather", "inventory", [mine])
        return in_common(every.tobytes().splitlines())

    def _join(self, held: bytes, *, at_once: bool) -> Steps:
        lasting, membership = self._lasting, self._lasting.membership
        own = sorted(membership.view.ranks)
        # The first rank of this node receives the state, and sends it to the others.
        first, siblings, index = self._me == own[0], own[1:], 0
        if self._is_sharded:  # Each rank receives its own shards, from the rank that has the same.
            first, siblings, index = True, [], own.index(self._me)
        asked, has_state, commit = -1, at_once, 0
        while membership.joining:
            if membership.failure:
                raise NoJobError(membership.failure)
            others = membership.others
            connected = lasting.connector.connect()
            oldest = min(others.nodes, default=(-1,))[: index + 1][-1]
            # Ask the oldest rank for the state; again, if it is lost.
            if first and oldest != asked and oldest in lasting.links.peers:
                lasting.states.send(oldest, held)
                asked = oldest
            while (message := lasting.states.receive()) is not None:
                sender, data = message
                if first and sender != asked:  # A late message of a rank that was lost.
                    continue
                for sibling in siblings if first else ():
                    lasting.states.send(sibling, data)
                if (facts := self._load(data)) is not None:
                    commit = self._take_over(facts)
                    has_state = True
            # Ready to be voted in, once connected and loaded.
            membership.prepare(others.number if connected and has_state else -1, commit)
            yield self._waits(
                f"to join at a commit of rank {oldest}: do the others call "
                "state.commit() or state.check_host_updates()?"
            )
        membership.must_wait()

    def _load(self, message: bytes) -> dict[str, Any] | None:
        serializer = self._serializer
        facts = serializer.load(message)
        report_transfer_once("receiving the training state", serializer.done, serializer.total)
        return facts

    def _take_over(self, facts: dict[str, Any]) -> int:
        """Take over the counters of the others; returns the commit at which they were sent.

        Raises:
            ConfigError: if this node has another program or other settings than the others.
        """
        here, there = self._identity(), facts["what is trained"]
        if name := differing_fact(here, there):
            advice = override_advice(name) or (
                " Start this node with the same program and settings as the others. If it has "
                "them, the job has gone on to a later phase, such as a second training loop or "
                "more trained layers, which no node can join. Then let the job finish, or stop it "
                "and start all machines again from their checkpoints."
            )
            raise ConfigError(
                f"this node cannot join the running job, because they differ in {name}: this "
                f"node has {here.get(name)}, and the job has {there.get(name)}.{advice}"
            )
        for model, counters in zip(self._state.models(), facts["models"], strict=True):
            model.engine.membership.join_at(*counters)
        self._lasting.operations.take_over(facts["operations"])
        return int(facts["commit"])

    def _identity(self) -> dict[str, str]:
        """What must be equal on all nodes, by name."""
        found = dict(self._lasting.facts)
        found["the number of training loops begun"] = str(self._lasting.sync_calls)
        found["the number of optimizers"] = str(len(models := self._state.models()))
        if self._is_sharded:
            node = next(node for node in self._lasting.membership.view.nodes if self._me in node)
            found["the number of shards"] = str(len(node))
        for i, model in enumerate(models):
            of = f" (optimizer {i + 1})" if i else ""
            found[f"method{of}"], found[f"options{of}"] = str(model.base_method), str(model.options)
            found[f"the trained parameters{of}"] = fingerprint(model.engine.layout)
        return found
