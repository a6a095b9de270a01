"""TensorFlow's forward passes, before one of which a job stops after SIGTERM.

TensorFlow has no hooks, so three of its methods are replaced once the job is to stop.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import tensorflow as tf

GRAPHS = (tf.types.experimental.GenericFunction, tf.types.experimental.ConcreteFunction)


class TensorFlowForwards:
    """See ``iterations.Forwards``: a tape begins, or a graph that has reduced gradients before."""

    def __init__(self, begins: Callable[[], None]) -> None:
        self._begins, self._marks, self._in_graph = begins, 0, False
        self._training: dict[int, object] = {}  # such graphs, by their ids
        self._replaced: list[tuple[type, str, Any]] = []
        self._replace(tf.GradientTape, "__enter__", self._tape)
        for kind in {kind for base in GRAPHS for kind in base.__subclasses__()}:
            if "__call__" in vars(kind):
                self._replace(kind, "__call__", self._graph)

    def _replace(self, kind: type, name: str, around: Callable[..., Any]) -> None:
        plain = vars(kind)[name]

        @tf.autograph.experimental.do_not_convert  # type: ignore[untyped-decorator]
        def method(itself: Any, /, *args: Any, **kwargs: Any) -> Any:
            if self._in_graph or not tf.executing_eagerly():
                return plain(itself, *args, **kwargs)
            return around(itself, lambda: plain(itself, *args, **kwargs))

        self._replaced.append((kind, name, plain))
        setattr(kind, name, method)

    def _tape(self, _: object, enter: Callable[[], Any]) -> Any:
        self._begins()
        return enter()

    def _graph(self, graph: object, call: Callable[[], Any]) -> Any:
        if id(graph) in self._training:
            self._begins()
        marks, self._in_graph = self._marks, True
        try:
            return call()
        finally:
            self._in_graph = False
            if self._marks > marks:
                self._training[id(graph)] = graph

    def mark(self) -> None:
        """The graph that runs now, if any, trains."""
        self._marks += 1

    def rewind(self) -> None:
        """No checkpoint holds TensorFlow's global generators."""

    def close(self) -> None:
        """Put TensorFlow's methods back."""
        while self._replaced:
            setattr(*self._replaced.pop())
