"""Says what a model's method and options may ever do, so that its adapter is ready for it."""

from __future__ import annotations

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.job.context import Session
from gossip_hvd.methods import Method
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS


class ModelTraits:
    """What holds whichever exchange the job chooses; the arguments are those of ``Model``.

    Attributes:
        may_all_reduce: whether the method is an all-reduce, or may change to one.
        may_drift: whether ``Needs.drifts`` holds for a method that the model may run.
        slots: the names of the arrays that the method exchanges or reads, weights first.
    """

    def __init__(
        self, current: Session, method: Method, options: EngineOptions, *, steps_later: bool
    ) -> None:
        self._session, self._method, self._options = current, method, options
        self._never_gossips = options.limit or (steps_later and options.is_auto_method)  # a tape
        self.may_all_reduce = method.needs.replicated or options.is_auto_method
        self.may_drift = method.needs.drifts and not options.limit
        gradients = [GRADIENTS] if self.may_all_reduce else []
        of_method = WEIGHTS, *method.writes, *method.reads, *gradients
        self.slots = tuple(dict.fromkeys((*of_method, *options.drift_rules.slots)))

    @property
    def may_gossip(self) -> bool:
        """Whether rounds may ever leave the nodes with different weights."""
        needs, is_alone = self._method.needs, self._session.roster.stays_alone
        return needs.exchanges and not (needs.replicated or is_alone or self._options.limit)

    @property
    def has_local_steps(self) -> bool:
        """Whether nodes step with their own gradients, so that the kind of optimizer matters."""
        is_alone = self._session.roster.stays_alone
        return self._method.needs.has_local_steps and not (is_alone or self._never_gossips)

    @property
    def corrects_lr(self) -> bool:
        """Whether ``lr_correction`` is on, and has steps to correct."""
        return self.has_local_steps and bool(self._options.lr_correction)
