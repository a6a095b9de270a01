"""Says in one sentence, which rank 0 logs, how many bytes the first steps of a model have sent."""

from __future__ import annotations

from gossip_hvd.auto.tuner import tuner_of
from gossip_hvd.engine.engine import Engine
from gossip_hvd.quantities import amount

ROUNDS = 10
"""After how many rounds, from the first exchange on, the sentence is made."""


class FirstRounds:
    """Counts the bytes of rounds, until ``ROUNDS`` of them have had the same options.

    The bytes of the first exchange do not count: a quantized wire sends it in full.
    """

    def __init__(self) -> None:
        self._first: int | None = None
        self._sent: dict[int, int] = {}  # by complete rounds, whenever it has grown
        self._options: tuple[object, ...] | None = None

    def sentence(self, engine: Engine, models: int = 1) -> str | None:
        """Note the bytes so far; call it after each operation of the engine.

        Args:
            engine: runs the rounds.
            models: how many the job has, each with an optimizer of its own.

        Returns:
            The sentence, once there were enough rounds and two of them have exchanged something.
        """
        options = engine.timing, engine.wire_dtype, engine.method
        if options != self._options:  # Earlier rounds had other bytes.
            self._options = options
            if self._first is not None:  # The tuner changes the options after a round.
                self._first = engine.number + 1
            self._sent.clear()
        sent = engine.record.bytes_sent
        if sent == max(self._sent.values(), default=0):
            return None
        if self._first is None:
            self._first = engine.number
        complete = engine.number - engine.in_flight  # the newest round has only begun
        if complete < self._first:
            return None
        self._sent[complete] = sent
        begin = min(self._sent)
        if complete == begin or engine.number + 1 < self._first + ROUNDS:
            return None
        steps = tuner_of(engine).steps
        if steps.count == 1 or tuner_of(engine).awaits_review:  # It may end this trial.
            return None
        of_round = (sent - self._sent[begin]) * len(engine.node_ranks) / (complete - begin)
        which = f" of one of its {models} optimizers" if models > 1 else ""
        return f"each node sends {amount(steps.rounds_in_one * of_round)} in a step{which}."
