"""The ways in which Keras's gradients may be averaged when ``method="auto"`` can use Horovod.

A *route* is a process set with a compression. The model chooses one anew for every step. A graph
has a branch for each, since its operations name their process set by a number.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from gossip_hvd.adapter.model import Model
from gossip_hvd.job.host_span import HostSpan

if TYPE_CHECKING:
    from gossip_hvd.adapter.variables.framework import NodeAverage


class HostRoutes:
    """The routes of one model: over all ranks, the same in fp16, and inside the node.

    Args:
        model: its ``host`` can serve it.
        span: that of its framework.
        fp16: Horovod's compression of that name.
    """

    def __init__(self, model: Model, span: HostSpan, fp16: Any) -> None:
        self._model, self._span, self._fp16 = model, span, fp16

    def over_all_ranks(self, how: NodeAverage) -> list[NodeAverage]:
        """Return the first routes; on these no gradient is weighed by its node's size."""
        all_ranks, prefix = self._span.all_ranks, f"{how.prefix}_all"
        plain = replace(how, routes=None, changing=None, process_set=all_ranks, prefix=prefix)
        if not self._model.host.offers_fp16:
            return [plain]
        return [plain, replace(plain, compression=self._fp16, prefix=f"{prefix}_fp16")]

    def inside_node(self, how: NodeAverage) -> list[NodeAverage]:
        """Return the other routes: one for each number that the node's process set may have."""
        sets = self._span.node_sets or [how.process_set]
        return [replace(how, routes=None, process_set=one) for one in sets]

    def choose(self, how: NodeAverage) -> int:
        """Begin this step's reduction, unless it has begun; return the position of its route."""
        model = self._model
        last = int(model.host.offers_fp16)
        if host := model.host.begin(model.present_method):
            return last if host.fp16 else 0
        if not self._span.node_sets:
            return last + 1
        numbers = [one.process_set_id for one in self._span.node_sets]
        return last + 1 + numbers.index(how.process_set.process_set_id)


def routed(how: NodeAverage) -> NodeAverage:
    """Return how the step that runs now averages its gradients."""
    if (routes := how.routes) is None:
        return how
    return [*routes.over_all_ranks(how), *routes.inside_node(how)][routes.choose(how)]
