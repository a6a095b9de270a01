"""The ways in which Keras's gradients may be averaged when ``method="auto"`` can use Horovod.

A *route* is a process set with a compression. The model chooses one anew for every step. A graph
has a branch for each, since its operations name their process set by a number.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.variables.framework import NodeAverage

EXACT, FP16 = 0, 1
"""The positions of the routes over all ranks; the second exists only if the host offers fp16."""


class HostRoutes:
    """The routes of one model: over all ranks, the same in fp16, and inside the node.

    Args:
        model: its ``host`` can serve it.
        fp16: Horovod's compression of that name.

    Attributes:
        key: the model's.
        needs_exact: of a tape, returns whether this rank objects to fp16 in the reduction that
            begins; it must be called once in each. None for an optimizer, which uses all gradients.
    """

    def __init__(self, model: Model, fp16: Any) -> None:
        self._model, self._fp16 = model, fp16
        self.key = model.key
        self.needs_exact: Callable[[], bool] | None = (
            model.unused.tape_begins if model.steps_later else None
        )

    def over_all_ranks(self, how: NodeAverage) -> list[NodeAverage]:
        """Return the first routes; on these no gradient is weighed by its node's size."""
        model, prefix = self._model, f"{how.prefix}_all"
        # Horovod's own ``join`` takes the place of a rank that is out of data.
        all_ranks = None if model.is_out_of_data else model.host.all_ranks
        plain = replace(how, routes=None, changing=None, process_set=all_ranks, prefix=prefix)
        if not model.host.offers_fp16:
            return [plain]
        halved = replace(plain, compression=self._fp16, prefix=f"{prefix}_fp16", exact=plain)
        return [plain, replace(halved, note_gradients=model.note_gradients)]

    def every(self, how: NodeAverage) -> list[NodeAverage]:
        """Return all routes, by their positions."""
        return [*self.over_all_ranks(how), replace(how, routes=None)]

    def choose(self) -> int:
        """Begin this step's reduction, unless it has begun; return the position of its route."""
        model = self._model
        last = int(model.host.offers_fp16)
        if host := model.host.begin(model.method):
            return last if host.fp16 else EXACT
        return last + 1


def routed(how: NodeAverage) -> NodeAverage:
    """Return how the step that runs now averages its gradients."""
    if (routes := how.routes) is None:
        return how
    return routes.every(how)[routes.choose()]
