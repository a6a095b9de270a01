"""Lets one call of Python at the start of a traced step answer several questions.

Each call from a graph into Python costs a change of threads, which shows in a short step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from gossip_hvd.buffer.mixing import Array

Question = Callable[[], float]

ATTRIBUTE = "_gossip_hvd_step_starts"
"""Of a graph: by the key of a model, the call that begins its latest step there."""


class StepStart:
    """A stateful call in the graph that is being traced; it waits for the tensors in ``after``."""

    def __init__(self, after: Sequence[Any] = ()) -> None:
        questions = self._questions = list[Question]()

        def answer_all(*_: Array) -> Array:
            return np.array([question() for question in questions], np.float64)

        with tf.device("/cpu:0"):
            self._answers = tf.numpy_function(answer_all, list(after), tf.float64, stateful=True)
        self._answers.set_shape([None])

    def ask(self, question: Question) -> Any:
        """Return the answer in each run, as a float64 scalar; questions are asked in order."""
        self._questions.append(question)
        with tf.device("/cpu:0"):
            return self._answers[len(self._questions) - 1]


def begin_step(key: str, after: Sequence[Any]) -> StepStart:
    """Trace the start of a step of the model with this key."""
    start = _starts_in_graph()[key] = StepStart(after)
    return start


def ask_at_start(key: str, question: Question) -> Any:
    """Return a question's answer at the start of the model's step; in a nested graph, now."""
    return (_starts_in_graph().get(key) or StepStart()).ask(question)


def _starts_in_graph() -> dict[str, StepStart]:
    graph = tf.compat.v1.get_default_graph()
    starts: dict[str, StepStart] = getattr(graph, ATTRIBUTE, {})
    setattr(graph, ATTRIBUTE, starts)
    return starts
