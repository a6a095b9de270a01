"""Changes a job between all-reduce and gossip, for ``method="auto"``.

The job begins with the exact all-reduce, so its first steps are Horovod's. The checks compare the
nodes' gradients meanwhile, at equal weights. Gossip becomes a candidate only once they have found
the data shuffled, and it is ruled out for good by any other finding.

The first all-reduce after gossip meets replicas that differ. So at the end of that step the adapter
merges the weights and the optimizer's state (``Engine.merge_replicas``). A loss scaler skips that
step on all nodes or on none, which is not true of the last step of gossip.

Under fault tolerance a change between the two is a transaction: all survivors make it, or none.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from gossip_hvd.engine.autotune.link_tuner import LinkTuner
from gossip_hvd.engine.autotune.votes import vote
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.saving.checking import take
from gossip_hvd.errors import CheckpointError
from gossip_hvd.failures.waits import Subject
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import HALF, Stage
from gossip_hvd.tuning import messages
from gossip_hvd.tuning.config import ExchangeConfig, candidates
from gossip_hvd.tuning.findings import SHUFFLED_DATA, Finding
from gossip_hvd.tuning.link_policy import TRIAL, Decision, LinkState
from gossip_hvd.tuning.step_time import MethodChoice
from gossip_hvd.tuning.steps_needed import OptimizerKind

PURPOSE = "choose their method"

MOST_REVIEWS_WITHOUT_VERDICT = 6
"""So many reviews follow each other soon while the checks have no verdict on the data."""

NO_VERDICT = "its samples of the gradients do not show that the data are shuffled"


class Phase(NamedTuple):
    """Which kind of method a job has; equal on all ranks, also after nodes have changed.

    Attributes:
        gossips: whether it gossips; otherwise it all-reduces.
        merge_after: the first round of all-reduce after gossip, until the replicas are merged.
    """

    gossips: bool = False
    merge_after: int | None = None


class _Evidence(NamedTuple):
    """What a rank knows about the job; after a vote, what any rank knows."""

    is_shuffled: bool = False
    forbids_gossip: bool = False


class _ReviewVote(NamedTuple):
    """What the ranks agree on before a review."""

    evidence: _Evidence
    is_out_of_data: bool


class MethodTuner(LinkTuner):
    """A ``LinkTuner`` whose candidates begin with the exact and the quantized all-reduce.

    Args:
        method: the gossip that the job may change to.
        asked, say, common: see ``LinkTuner``.
        why_no_merge: returns why the optimizer's state has no mean over nodes; empty if it has.
        gossip_overlaps: whether the adapter can gossip during backward.
    """

    def __init__(
        self,
        method: Method,
        asked: ExchangeConfig,
        say: Callable[[str], None],
        *,
        why_no_merge: Callable[[], str],
        gossip_overlaps: bool = True,
        **common: Any,
    ) -> None:
        super().__init__(method, asked, say, times_peers=True, **common)
        self._why_no_merge, self._gossip_overlaps = why_no_merge, gossip_overlaps
        self._phase, self._evidence = Phase(), _Evidence()
        self._reviewed = _Evidence()  # what the ranks knew at the last review
        self._unsaid_cause = ""
        self._may_gossip = False
        self._reviews_without_verdict = 0

    def restart(self, rounds: RoundRunner, chosen: ExchangeConfig | None = None) -> None:
        """Forget the link, and go on with this choice, or else with the same kind of method."""
        if chosen is None and self._phase.gossips:
            configs = candidates(self._open, self._method, len(rounds.ctx.nodes))
            chosen = next(one for one in configs if not one.method)
        self._phase = self._phase._replace(gossips=bool(chosen and not chosen.method))
        self._reviews_without_verdict = 0
        super().restart(rounds, chosen)

    def take_finding(self, finding: Finding) -> bool:
        """Note what a check has found; the next review acts on it."""
        if finding.topic == SHUFFLED_DATA:
            self._evidence = self._evidence._replace(is_shuffled=True)
        else:
            self._forbid_gossip(finding.reason)
        return True

    def _forbid_gossip(self, cause: str) -> None:
        if not self._evidence.forbids_gossip:
            self._evidence = self._evidence._replace(forbids_gossip=True)
            self._unsaid_cause = cause

    @property
    def merge_after(self) -> int | None:
        """The first round of all-reduce after gossip, until the replicas are merged; else None."""
        return self._phase.merge_after

    def note_resume(self) -> None:
        """Merge after the next step of all-reduce: the job may have gossiped when it was saved."""
        if self.rounds.number and not (self._phase.gossips or self._why_no_merge()):
            self._phase = Phase(merge_after=self.rounds.number)

    def note_merge(self) -> None:
        """Note that all nodes have the same weights and the same state of their optimizers."""
        self._phase = self._phase._replace(merge_after=None)

    # Checkpoints, and nodes that join ----------------------------------------------------------

    def stored(self) -> list[Any]:
        """Return what a resumed job or a new node must know, as plain values."""
        return [*self._phase, *map(bool, self._evidence)]

    def take_over(self, stored: Sequence[Any]) -> None:
        """Go on from the result of ``stored``; ``restart`` must follow."""
        if stored:
            gossips, merge_after, *evidence = stored
            self._phase, self._evidence = Phase(gossips, merge_after), _Evidence(*evidence)

    def stored_in(self, plain: Mapping[str, Any]) -> list[Any]:
        """Return the result of ``stored`` in a saved state, which a named method may have saved."""
        named = [*Phase(gossips=plain.get("method") == self._method.name), *_Evidence()]
        stored: list[Any] = take(plain, "auto", list) if "auto" in plain else named
        kinds = [type(value) for value in stored]
        if kinds not in ([bool, int, bool, bool], [bool, type(None), bool, bool]):
            raise CheckpointError("the saved choice of method='auto' is damaged.")
        if Phase(*stored[:2]).gossips and (cause := self._why_no_merge()):
            raise CheckpointError(
                f"the saved run has gossiped, and method='auto' cannot go on from it: {cause}. "
                f"Resume with method={self._method.name!r}."
            )
        return stored

    def saved_in(self, plain: Mapping[str, Any]) -> ExchangeConfig | None:
        """Return the choice in a saved state; None if it has none that this job may use."""
        saved = plain.get("method"), plain.get("options")
        for config in self.state.candidates:
            if (method := config.all_reduce) and saved == (method.name, method.options()):
                is_first = config == self.state.candidates[0]
                return None if is_first and not plain.get("chosen") else config
        return super().saved_in(plain)

    # A review ----------------------------------------------------------------------------------

    def _review(self, *, is_early: bool) -> Steps:
        if not self._evidence.forbids_gossip and (cause := self._why_no_merge()):
            self._forbid_gossip(cause)
        for other in self._group():  # Models that train together have one method.
            if isinstance(other, MethodTuner) and other._evidence.forbids_gossip:
                self._forbid_gossip(other._unsaid_cause)
        mine = _ReviewVote(self._evidence, self.is_out_of_data)
        known, is_any_out_of_data = yield from vote(self.rounds, mine, PURPOSE)
        if is_any_out_of_data:  # Gossip would spread the weights of a node that has no data.
            self._forget_times()
            self._rounds_to_review = TRIAL
            return
        self._evidence = _Evidence(*map(max, self._evidence, known))  # A check may have run.
        self._may_gossip = (known.is_shuffled or self._phase.gossips) and not known.forbids_gossip
        awaits_verdict = not (self._may_gossip or known.forbids_gossip or is_early)
        self._reviews_without_verdict += awaits_verdict
        if self._reviews_without_verdict == MOST_REVIEWS_WITHOUT_VERDICT:
            self._forbid_gossip(NO_VERDICT)
            known = known._replace(forbids_gossip=True)
        if known != self._reviewed:  # The decision may differ now, although the steps do not.
            self._reviewed, self.state = known, replace(self.state, settled=None)
        yield from super()._review(is_early=is_early)
        if awaits_verdict and self.state.present != self.state.candidates[0]:
            self._rounds_to_review = min(self._rounds_to_review, TRIAL)

    @property
    def _methods(self) -> MethodChoice:
        methods = MethodChoice(self._may_gossip, self._gossip_overlaps)
        return methods._replace(exact_bits=HALF) if self.rounds.ctx.fp16 else methods

    @property
    def _modelled_method(self) -> Method:
        return self._method

    def _probed(self, stages: list[Stage]) -> list[Stage]:
        rounds = self.rounds
        return [*self._method.plan(rounds.state, rounds.number, rounds.ctx.node).stages]

    def _enter(self, state: LinkState) -> Steps:
        gossips, rounds = not state.present.method, self.rounds
        if gossips == self._phase.gossips:
            yield from super()._enter(state)
        elif self._may_gossip or not gossips:  # The model that reviews may know more than this one.
            yield from rounds.apply_all()
            yield from rounds.membership.transaction(_no_messages())
            self._phase = Phase(gossips, None if gossips else rounds.number)
            self._reconfigure(state)

    def _line_for(self, decision: Decision, before: LinkState, *, is_early: bool) -> str:
        line = super()._line_for(decision, before, is_early=is_early)
        if not self._unsaid_cause or self._phase.gossips:
            return line
        cause, self._unsaid_cause = self._unsaid_cause, ""
        return f"{line or messages.kept(decision, self._typed())} {messages.will_not_gossip(cause)}"

    def _typed(self) -> str:
        if not self._phase.gossips:
            return f"{self.state.present}"
        rate = ", lr_correction=True" if self.optimizer is OptimizerKind.CORRECTED else ""
        drift = ", drift_correction=True" if self.rounds.drift_correction else ""
        return f"method={self._method.name!r}, {super()._typed()}{rate}{drift}"


def _no_messages() -> Generator[Subject, None, None]:
    yield from ()
