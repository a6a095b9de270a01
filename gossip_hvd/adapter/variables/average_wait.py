"""Shows the watchdog that a step of Keras or TensorFlow waits for Horovod's average."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from gossip_hvd.adapter.model import Model
from gossip_hvd.failures.waits import Calls, Facts, waiting


class AverageWait:
    """The waits of one model, so that an error names the ranks that have not taken the step."""

    def __init__(self, model: Model) -> None:
        self._model, self._calls = model, Calls(f"{model.key} gradients")
        self._graph_waits = model.session.watch.graph_waits
        model.session.watch.activity.calls.add(self._calls)

    def outside_graph(self) -> AbstractContextManager[object]:
        """Count an average, and return the context in which it is computed."""
        self._calls.begun += 1
        return waiting(self._facts()) if len(self._ranks()) > 1 else nullcontext()

    def begin_in_graph(self) -> None:
        """Count an average that a graph is about to compute."""
        self._calls.begun += 1
        if len(self._ranks()) > 1:
            self._graph_waits.begin(self._calls, self._facts)

    def end_in_graph(self) -> None:
        """Note that the graph has the average, if it has waited for one."""
        self._graph_waits.end(self._calls)

    def _ranks(self) -> range | tuple[int, ...]:
        model, current = self._model, self._model.session
        is_everywhere = model.spans_all_ranks or model.uses_host
        return range(current.world.size) if is_everywhere else current.node_ranks

    def _facts(self) -> Facts:
        ranks = self._ranks()
        return self._model.session.waits_for(ranks, "average the gradients", calls=self._calls)
