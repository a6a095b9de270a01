"""Adds up the time that a job's own choice of exchange has saved against its baseline."""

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

    def note(self, choice: MeasuredChoice, rounds_in_step: int) -> None:
        """Count further rounds with this choice; they save nothing if the baseline is untimed."""
        self.choice = choice
        self._in_a_round = ((choice.baseline_step or choice.step) - choice.step) / rounds_in_step

    def count_round(self) -> None:
        """Count a round with the last choice."""
        self._seconds += self._in_a_round

    def sentences(self) -> str:
        """Return what the job has chosen, and whether that has paid; empty before any choice."""
        if (choice := self.choice) is None:
            return ""
        text = f"the job has ended with {choice.exchange}, and steps of {in_words(choice.step)}."
        if choice.exchange != choice.baseline and choice.baseline_step is not None:
            text += f" With {choice.baseline} they took {in_words(choice.baseline_step)}."
        saved = self._seconds - choice.trial_seconds
        if saved > 0:
            return f"{text} It has saved about {in_words(saved)}."
        if saved < 0:
            return f"{text} Its trials have cost about {in_words(-saved)}."
        return text
