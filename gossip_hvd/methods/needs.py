"""What a method needs from the engine and from the adapter, as one plain value."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property

from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS


@dataclass(frozen=True)
class Needs:
    """What a method needs; the defaults are those of plain gossip after the local step.

    Attributes:
        timings: which of ``"atc"`` and ``"awc"`` it allows.
        writes: the payload slots that its rounds and hooks change.
        reads: the payload slots that it reads and does not change.
        arrays: names of its own arrays for ``begin``, ``message`` and ``apply``. Each rank keeps
            only its share of the model in them.
        replicas: names of its own arrays for the hooks on whole slots. Each is as large as the
            model, on every rank.
        hooks: which of ``begin``, ``before_step``, ``after_step`` and ``end_step`` it has.
        optimizers: names of the optimizers that it works with, if it uses their history; empty
            for any optimizer.
        loss: whether the loss must be reported before every round.
        rate: whether the learning rate must be reported before every round and every step.
        linear: whether a round is X ← W X and nothing else. Only then may a round be posted before
            the last one has been applied, because its plan and messages do not depend on results.
        no_scaler: whether its rounds mix gradients with those of some nodes. Then a loss scaler
            cannot be used: after an overflow, the nodes would have different scales.
        early_rate: whether its rounds use the step x ← x − γ g before it is taken. Then the rate γ
            must be set before backward, and the optimizer must not maximize.
        phased: whether later rounds follow other rules than the first. Then a run that starts
            again from round 0 differs from one that continues.
        shared: the array that holds a model which is equal on all nodes, if there is one. An
            average takes it in place of the mean, and a mask makes the method start again.
            ``message`` and ``apply`` of its sparse sums get tensors if the model is on a GPU.
        lead: the one of ``replicas`` by which the weights run ahead of the replica, if there is
            one; see ``Method.step_factors``. An average then does not change the replica.
        gossips: the slots that rounds with the rule ``"mix"`` send, which ``wire_dtype`` rounds;
            None for all of ``writes``.
        averages: the slots that some rounds all-reduce in full precision.
        quantized: whether some rounds all-reduce gradients in bits that the method chooses.
        late: whether some exchange travels during the next step under ``"awc"``.
        segmented: whether segments have different peers or turns.

    ``gossips`` and the four after it say which options have an effect; a program that gives
    another one is warned.
    """

    timings: tuple[str, ...] = ("atc", "awc")
    writes: tuple[str, ...] = (WEIGHTS,)
    reads: tuple[str, ...] = ()
    arrays: tuple[str, ...] = ()
    replicas: tuple[str, ...] = ()
    hooks: tuple[str, ...] = ()
    optimizers: tuple[str, ...] = ()
    loss: bool = False
    rate: bool = False
    linear: bool = False
    no_scaler: bool = False
    early_rate: bool = False
    phased: bool = False
    shared: str = ""
    gossips: tuple[str, ...] | None = None
    averages: tuple[str, ...] = ()
    quantized: bool = False
    late: bool = True
    segmented: bool = True
    lead: str = ""

    @cached_property
    def gossiped(self) -> tuple[str, ...]:
        """The slots that rounds with the rule ``"mix"`` send."""
        return self.writes if self.gossips is None else self.gossips

    @cached_property
    def exchanges(self) -> bool:
        """Whether anything is ever sent to another node."""
        return bool(self.gossiped or self.averages or self.quantized or self.shared)

    @cached_property
    def replicated(self) -> bool:
        """Whether all nodes step with one gradient in every round, and so stay equal."""
        return self.writes == (GRADIENTS,) and not self.gossiped

    @cached_property
    def drifts(self) -> bool:
        """Whether nodes exchange something, and yet have weights of their own."""
        return self.exchanges and not self.replicated

    @cached_property
    def has_local_steps(self) -> bool:
        """Whether nodes step with their own gradients and then average their weights as they are.

        Only such methods need ``lr_correction``. One with a shared model scales its steps itself.
        """
        return self.exchanges and WEIGHTS in self.writes and not self.shared


NO_GOSSIP = Needs(gossips=(), late=False, segmented=False)
"""The needs of a method none of whose rounds has the rule ``"mix"``."""


def union(*names: Iterable[str]) -> tuple[str, ...]:
    """All names, each once, in order."""
    return tuple(dict.fromkeys(name for some in names for name in some))
