"""In a node of several ranks, ranks that are out of data copy the steps of a rank that has data.

A rank that has joined adds zeros to the gradients of its node. Only ranks with data know what
happens to the mean gradient: they unscale and clip it, skip the step, or change the learning rate.
So the first of them, the *leader*, tells the joined ranks what it does, and sends them its weights
after its step. All ranks of the node then gossip the same bits. When no rank of the node has data
left, every rank steps by itself, from the last leader's state.

Nothing is sent before a rank of the node has joined, and all know when one has: it takes part in no
reduction before the others have confirmed that they know (see ``joining``).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

import torch

from gossip_hvd.adapter.model import Model
from gossip_hvd.methods.plan import MOMENTUM, VARIANCE
from gossip_hvd.torch.core.hooks.wrapped import WrappedOptimizer
from gossip_hvd.torch.core.step.parameters import TrainedParameters

STEPPED, SKIPPED, UNUSED, LATER = range(4)
"""What became of a gradient: a step; a skipped step, whose round is run; nothing so far.

``LATER``: the gradients of another optimizer are reduced first.
"""


class Shadows:
    """Which ranks of a node have data for one model, and which copy their steps.

    Args:
        model: runs the rounds.
        parameters: those that are trained.
        optimizer: steps them.

    Attributes:
        following: whether this rank has joined.
        leader: world rank whose steps are copied; None where no rank has joined, or all have.
        overdue: whether the leader runs the round of a step that it has skipped.
        pending: whether the leader has yet to say what became of the last gradient.
        heard: that word, if it came while this rank listened for that of any optimizer.
        copying: whether the leader's state is being loaded, and not one of the program.
        any_led: whether any model of this process has ever had a leader.
    """

    any_led: ClassVar[bool] = False

    def __init__(
        self, model: Model, parameters: TrainedParameters, optimizer: WrappedOptimizer
    ) -> None:
        self._model, self._optimizer, self._parameters = model, optimizer, parameters
        self.following = self.overdue = self.pending = self.copying = False
        self.leader: int | None = None
        self.heard: int | None = None

    @property
    def led(self) -> bool:
        """Whether this rank copies the steps of another one."""
        return self.following and self.leader is not None

    def find_leader(self, step: int, is_overdue: Callable[[], bool]) -> None:
        """At the end of each reduction: find out who leads, and with which learning rates.

        Args:
            step: the number of the reduction, counted over all models.
            is_overdue: whether this rank is about to run the round of a step that it has skipped.
        """
        current = self._model.session
        if not (self.following or current.operations.has_joined_ranks):
            return
        ranks = current.node_ranks
        if len(ranks) == 1 or not (self.following or current.operations.shadowed(step, ranks)):
            return
        mine = torch.tensor([self.following], device="cpu")
        out = _begin("allgather", mine, self._name, _node())
        joined = out.synchronize().tolist()
        busy = [rank for rank, gone in zip(ranks, joined, strict=True) if not gone]
        before, self.leader = self.leader, busy[0] if busy else None
        if self.leader is not None:
            Shadows.any_led = True
            rates = [float(group.get("lr") or 0.0) for group in self._optimizer.groups]
            first, *rates = self._told([float(is_overdue()), *rates], self._name)
            self.overdue = bool(first)
            self._set_rates(rates)
        elif before is not None:
            self._renew(before, _node())

    def agree_on(self, what: int) -> int | None:
        """Share what became of the last gradient: the leader's word holds.

        Args:
            what: became of it on this rank.

        Returns:
            What the leader says; None where it has said so before.
        """
        if not self.pending:
            return None
        self.pending = False
        what, self.heard = self.word(what)[1] if self.heard is None else self.heard, None
        if what == STEPPED and not self._model.engine.alone:
            assert self.leader is not None
            if self.following:
                self._model.before_step()
            self.equalize(self.leader, _node())
            if {MOMENTUM, VARIANCE} & {*self._model.traits.slots} or self._parameters.copies.keys:
                self._take_state(self.leader, _node())
        return what

    def word(self, what: int) -> tuple[int, int]:
        """The leader's next word, which may be about another model: its number, and what."""
        number, said = self._told([self._model.number, what], "gossip_hvd.shadows")
        return int(number), int(said)

    def skip(self, what: int) -> int | None:
        """As ``agree_on``, where this rank has not stepped; runs the round where that was said.

        The leader may be about to join while others go on: then too its word holds.
        """
        heard = self.agree_on(what)
        if heard == SKIPPED and self._model.run_overdue(surely_skipped=True):
            self._model.count_step()
        return heard

    def part(self, last: int) -> None:
        """All ranks have joined: take the state of the last one of this node, and copy no more."""
        if self.leader is not None:
            self._renew(last, _node())
        elif len(self._model.session.node_ranks) > 1:
            self.equalize(last, _node())
        self.leader = None

    def renew_world(self, last: int, world: Any) -> None:
        """Give all ranks the weights and the optimizer's state of the rank that joined last.

        Under all-reduce a node without data has stepped with the job's gradient, but without the
        program's unscaling, clipping and schedule.

        Args:
            last: its world rank.
            world: the process set of all ranks.
        """
        self._renew(last, world)

    def equalize(self, root: int, members: Any) -> None:
        """Take the weights of one rank; all of its process set must call.

        Args:
            root: its world rank.
            members: the process set.
        """
        key = self._model.key
        begun = [
            _begin("broadcast", p, f"{key}.{name}", members, inplace=True, root=root)
            for p, name in self._parameters.names.items()
        ]
        for handle in begun:
            handle.synchronize()

    @property
    def _name(self) -> str:
        return f"{self._model.key}.shadows"

    def _renew(self, root: int, members: Any) -> None:
        self.equalize(root, members)
        self._take_state(root, members)

    def _take_state(self, root: int, members: Any) -> None:
        from gossip_hvd.torch.core.operations.optimizer_state import broadcast_state

        self.copying = True
        try:
            broadcast_state(self._optimizer.itself, root, members, f"{self._name}.state")
        finally:
            self.copying = False

    def _told(self, numbers: list[float], name: str) -> list[float]:
        """The leader's numbers."""
        told = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        how: dict[str, Any] = {"inplace": True, "root": self.leader}
        _begin("broadcast", told, name, _node(), **how).synchronize()
        return [float(number) for number in told]

    def _set_rates(self, rates: list[float]) -> None:
        if not self.following:
            return
        for group, rate in zip(self._optimizer.groups, rates, strict=True):
            if isinstance(group.get("lr"), torch.Tensor):
                group["lr"].fill_(rate)
            elif group.get("lr") is not None:
                group["lr"] = rate


def _node() -> Any:
    """The node's process set; only ``join`` needs it, and Horovod with it."""
    from gossip_hvd.torch.core.operations.process_sets import node_process_set

    return node_process_set()


def _begin(kind: str, tensor: torch.Tensor, name: str, members: Any, **details: Any) -> Any:
    from gossip_hvd.torch.core.operations.handles import begin

    return begin(kind, [tensor], name, members, prefer_own=True, **details)
