"""Tells the user what ``"auto"`` options have kept, whenever trials end with another result."""

from __future__ import annotations

from collections.abc import Callable

from gossip_hvd.auto import messages
from gossip_hvd.auto.candidates import EXACT, HOST_FP16, ExchangeConfig
from gossip_hvd.auto.evidence import EvidenceRecord
from gossip_hvd.auto.messages import MeasuredChoice
from gossip_hvd.auto.policy import PolicyState, Review
from gossip_hvd.auto.step_times.estimates import Estimates
from gossip_hvd.auto.step_times.optimizer_steps import OptimizerSteps
from gossip_hvd.auto.steps_needed import OptimizerKind
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import BACKWARD, BLOCKING

MOST_LINES = 2
"""After so many results, ``method="auto"`` prints only findings, and changes to or from gossip."""


class Announcer:
    """Puts the policy's results into words, for one model.

    Args:
        method: the job's own.
        typed: the options by which the program has asked for trials, as text.
        host: the name of the host library.
        say: is told each line.
        steps: of the optimizer, to which all figures refer.
        evidence: has the causes of findings, each of which is said once.

    Attributes:
        choice: the last result; None before the first.
    """

    def __init__(
        self,
        method: Method,
        typed: str,
        host: str,
        say: Callable[[str], None],
        steps: OptimizerSteps,
        evidence: EvidenceRecord,
    ) -> None:
        self._method, self._typed, self._host, self._say = method, typed, host, say
        self.choice: MeasuredChoice | None = None
        self._evidence = evidence
        self._steps, self._lines = steps, 0

    def announce(
        self, state: PolicyState, review: Review, rounds: RoundRunner, since: int, *, overlaps: bool
    ) -> None:
        """Note a state without a trial, and say what is new in it.

        Args:
            state: the policy's, which ``rounds`` already follow.
            review: the last one.
            rounds: the engine's.
            since: the round of the last change.
            overlaps: whether ``timing="backward"``, if typed, would send during backward.
        """
        kept, ruled_out = state.kept, review.evidence.ruled_out
        baseline = next(one for one in state.candidates if one.method not in ruled_out)
        arguments = self._arguments(kept, review, rounds, overlaps=overlaps)
        rounds_in_step = self._steps.rounds_in_one
        since //= rounds_in_step
        before, estimates = self.choice, Estimates(review.job, state.timings)
        seconds = {one: rounds_in_step * estimates.step(one) for one in state.timings}
        in_fp16 = [one for one in seconds if one.method == HOST_FP16 and one != kept]
        choice = self.choice = MeasuredChoice(
            exchange=self._in_words(kept, self._method, review),
            gossips=not rounds.method.needs.replicated,
            arguments=arguments,
            since=since,
            step=seconds[kept],
            baseline=self._in_words(baseline, self._method, review),
            baseline_step=seconds.get(baseline),
            trial_seconds=state.lost,
            name=kept.name,
            fp16_step=next((seconds[one] for one in in_fp16), None),
        )
        has_gossiped = before is not None and before.gossips
        is_gossip_relevant = state.wants_gossip or has_gossiped
        causes = (
            [] if choice.gossips else self._causes(state, review, is_relevant=is_gossip_relevant)
        )
        is_new = before is None or before.exchange != choice.exchange
        may_be_minor = self._lines < MOST_LINES or not review.job.chooses_method
        if causes or (is_new and (may_be_minor or choice.gossips != has_gossiped)):
            self._lines += 1
            others = {one.method for one in state.candidates if one.method and one != kept}
            is_forced = review.evidence.forbids_gossip and others <= ruled_out
            line = messages.announcement(choice, before, self._typed, is_forced=is_forced)
            self._say(" ".join([line, *causes]))

    def _causes(self, state: PolicyState, review: Review, *, is_relevant: bool) -> list[str]:
        """Return a sentence for each finding that has changed the choice, once."""
        causes, bits, record = [], review.job.bits_with, self._evidence
        ruled_out = (one for one in state.candidates if one.method in review.evidence.ruled_out)
        if record.against_bits and any(bits(one) <= bits(state.kept) for one in ruled_out):
            causes.append(messages.avoids_coarse_quantization(record.against_bits))
            record.against_bits = ""
        if record.against_gossip and review.evidence.forbids_gossip and is_relevant:
            causes.append(messages.will_not_gossip(record.against_gossip))
            record.against_gossip = ""
        return causes

    def _in_words(self, config: ExchangeConfig, method: Method, review: Review) -> str:
        if config.method == EXACT and review.job.compresses:
            return "the all-reduce in fp16"
        if not method.needs.replicated:
            return messages.describe(config, self._host)
        return messages.describe(config, own=messages.describe_all_reduce(method))

    def _arguments(
        self, config: ExchangeConfig, review: Review, rounds: RoundRunner, *, overlaps: bool
    ) -> str:
        """Return what to type for these options."""
        if config.method:
            return "" if config.is_host else f"{config}"
        if config.timing == BACKWARD and not overlaps:
            config = config._replace(timing=BLOCKING)
        if review.job.chooses_method:
            rate = ", lr_correction=True" if review.job.optimizer is OptimizerKind.CORRECTED else ""
            drift = ", drift_correction=True" if rounds.drift_correction else ""
            return f"method={self._method.name!r}, {config}{rate}{drift}"
        return f"{config}"
