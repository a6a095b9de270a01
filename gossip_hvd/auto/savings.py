"""Adds up the time that a job's own choice of exchange has saved against Horovod's."""

from __future__ import annotations

from gossip_hvd.auto.messages import MeasuredChoice
from gossip_hvd.quantities import in_words


class Savings:
    """One model's account; it outlives the model's engines, and the model.

    Attributes:
        choice: the last result of the job's trials; None before the first.
    """

    def __init__(self) -> None:
        self.choice: MeasuredChoice | None = None
        self._seconds = self._in_a_round = 0.0
        self._rounds, self._fp16_in_a_round = 0, 0.0  # what fp16 saves against the baseline

    def note(self, choice: MeasuredChoice, rounds_in_step: int) -> None:
        """Count further rounds with this choice; they save nothing if the baseline is untimed."""
        self.choice = choice
        self._in_a_round = ((choice.baseline_step or choice.step) - choice.step) / rounds_in_step
        if choice.baseline_step and choice.fp16_step:
            self._fp16_in_a_round = (choice.baseline_step - choice.fp16_step) / rounds_in_step

    def count_round(self) -> None:
        """Count a round with the last choice."""
        self._seconds += self._in_a_round
        self._rounds += 1

    def sentences(self) -> str:
        """Return what the job has chosen, and whether that has paid; empty before any choice."""
        if (choice := self.choice) is None:
            return ""
        text = f"the job has ended with {choice.exchange}, and steps of {in_words(choice.step)}."
        baseline = choice.baseline_step if choice.exchange != choice.baseline else None
        if baseline is not None:
            in_fp16 = f", and {in_words(choice.fp16_step)} in fp16" if choice.fp16_step else ""
            text += f" With {choice.baseline} they took {in_words(baseline)}{in_fp16}."
        saved = self._seconds - choice.trial_seconds
        if saved > 0:
            in_fp16 = self._against_fp16(saved) if baseline and choice.fp16_step else ""
            return f"{text} It has saved about {in_words(saved)}{in_fp16}."
        if saved < 0:
            return f"{text} Its trials have cost about {in_words(-saved)}."
        return text

    def _against_fp16(self, saved: float) -> str:
        """Compare with a job that has had fp16 from its first step on."""
        saved -= self._rounds * self._fp16_in_a_round
        if saved > 0:
            return f", or {in_words(saved)} against fp16"
        return f"; fp16 from the start would have saved {in_words(-saved)} more"
