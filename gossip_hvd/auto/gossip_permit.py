"""Says when a script that names no method may gossip: only where it cannot look at a replica.

That is inside a loop in which the library sees every validation, save and end, and merges before
each: Keras's ``fit``, Hugging Face's trainers and Lightning. A callback that may read the weights
between those points forbids it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from gossip_hvd.auto.messages import NO_METHOD
from gossip_hvd.auto.steps_needed import GOSSIP_BY_DEFAULT
from gossip_hvd.job import session

FEWEST_ROUNDS = 50
"""Between two merges. One sends as many bytes as fourteen rounds in 4 bits."""

LIBRARIES = ("gossip_hvd", "keras", "tf_keras", "transformers", "lightning", "pytorch_lightning")
"""Their own callbacks read no weights between two merges, except those that a loop names."""

_for_merging_loop: ContextVar[bool] = ContextVar("for_merging_loop", default=False)


@contextmanager
def for_merging_loop() -> Iterator[None]:
    """Within it, optimizers are wrapped whose steps such a loop may take."""
    token = _for_merging_loop.set(True)
    try:
        yield
    finally:
        _for_merging_loop.reset(token)


def may_get_permit() -> bool:
    """Return whether the optimizer that is being wrapped must be ready to gossip by default."""
    current = session.running()
    is_studied = current is not None and len(current.cluster.nodes) in GOSSIP_BY_DEFAULT
    return is_studied and _for_merging_loop.get()


def first_reader(
    callbacks: Iterable[object], hooks: Collection[str], readers: Collection[str] = ()
) -> str:
    """Return the class of a callback that may read the weights between two merges; else empty.

    Args:
        callbacks: those of the loop.
        hooks: the names of their methods that run between two merges.
        readers: the classes of the loop's own library that read weights in these.
    """
    for callback in callbacks:
        methods = [getattr(callback, hook) for hook in hooks if hasattr(callback, hook)]
        packages = {f"{getattr(one, '__module__', '')}".partition(".")[0] for one in methods}
        classes = {kind.__name__ for kind in type(callback).__mro__}
        if not (packages <= {*LIBRARIES} and classes.isdisjoint(readers)):
            return type(callback).__name__
    return ""


class GossipPermit:
    """One model's permit.

    Attributes:
        refusal: a clause that says why it must not gossip now; empty if it may.
    """

    def __init__(self) -> None:
        self.refusal, self._last_merge = NO_METHOD, 0

    def open(self, reader: str, number: int) -> None:
        """Begin a merging loop before this round; ``reader`` is a result of ``first_reader``."""
        self.refusal = f"{reader} may read the weights between two merges" if reader else ""
        self._last_merge = number

    def note_merge(self, number: int) -> None:
        """Note that the loop needs one model before this round."""
        rounds, self._last_merge = number - self._last_merge, number
        if 0 < rounds < FEWEST_ROUNDS and not self.refusal:
            self.refusal = f"the loop would have to merge the replicas after {rounds} steps"

    def close(self) -> None:
        """End the loop."""
        self.refusal = NO_METHOD
