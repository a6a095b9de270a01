"""Lets ``method="auto"`` on a fast link make the choices that it has made on a slow one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from benchmarks.kinds.seconds import name_of
from gossip_hvd.engine.autotune.tuner import Tuner
from gossip_hvd.engine.progress import Steps
from gossip_hvd.tuning.policy import TRIAL, Review


class ReplayingTuner(Tuner):
    """Takes its decisions from a list, in place of timing its steps.

    The checks stay real. While they do not allow a choice, the job has the last one that they do.

    Args:
        choices: the options of each round, as text; the last ones hold from then on.
        arguments, options: those of ``Tuner``.
    """

    def __init__(self, choices: Sequence[str], *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._choices = choices

    def _after_round(self, number: int) -> Steps:
        if len({*self._choices[number : number + 2]}) > 1:
            self._rounds_to_review = 0
        yield from super()._after_round(number)

    def _decide(self, review: Review) -> Steps:
        candidates, evidence = {name_of(one): one for one in self.state.candidates}, review.evidence
        may_gossip = evidence.is_shuffled and not evidence.forbids_gossip
        so_far = [candidates[text] for text in self._choices[: self.rounds.number + 1]]
        allowed = [one for one in so_far if one.method or may_gossip]
        wanted = [one for one in allowed if one.method not in evidence.ruled_out][-1]
        state = replace(self.state, present=wanted, warm_up=0, rounds_to_review=TRIAL)
        yield from self._enter(replace(state, is_first_look=True))
