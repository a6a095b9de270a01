"""Lets features follow the steps of a model, and keep their own state for it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, TypeVar, cast

from gossip_hvd.adapter.broadcasts import Broadcasts
from gossip_hvd.adapter.checks.one_model import MergedWeights, forget_merges
from gossip_hvd.adapter.first_rounds import FirstRounds
from gossip_hvd.job.first_lines import tell_first_rounds
from gossip_hvd.terminal.status import status_of

if TYPE_CHECKING:
    from gossip_hvd.adapter.model import Model


class StepListener:
    """Hears the events of one model, which owns it; it must keep no reference to that model."""

    def reduced(self, model: Model) -> None:
        """The node has averaged its gradients, and their round has not begun."""

    def after_rounds(self, model: Model, *, has_advanced: bool) -> None:
        """An operation has ended; ``has_advanced`` says whether it has started a round."""


Listener = TypeVar("Listener", bound=StepListener)


class StepListeners:
    """The listeners of a model, one of each class, in the order in which they were added."""

    def __init__(self, *listeners: StepListener) -> None:
        self._by_class = {type(listener): listener for listener in listeners}

    def __iter__(self) -> Iterator[StepListener]:
        """Iterate over a copy, since a listener may remove itself."""
        return iter([*self._by_class.values()])

    def __contains__(self, kind: type[StepListener]) -> bool:
        """Return whether there is a listener of this class."""
        return kind in self._by_class

    def __getitem__(self, kind: type[Listener]) -> Listener:
        """Return the listener of this class."""
        return cast(Listener, self._by_class[kind])

    def add(self, listener: StepListener) -> None:
        """Add a listener at the end, or in the place of the one of its class."""
        self._by_class[type(listener)] = listener

    def remove(self, kind: type[StepListener]) -> None:
        """Remove the listener of this class, if there is one."""
        self._by_class.pop(kind, None)


class JobListener(StepListener):
    """Passes events on to what the job keeps for all its models."""

    def reduced(self, model: Model) -> None:
        """Count the step for the status, and end the time in which a broadcast can be undone."""
        if status := status_of(model.session):
            status.count_step(model.number)
        model.session.service(Broadcasts).replaced_by = None

    def after_rounds(self, model: Model, *, has_advanced: bool) -> None:
        """Let an observation read the engine's records."""
        if model.session.observation is not None:
            model.session.observation.ran(model.engine)


class LastMerge(StepListener):
    """Holds the weights of the model's last merge, which the end of the job compares."""

    weights: MergedWeights | None = None

    def reduced(self, model: Model) -> None:
        """Forget the merges of all models, since the replicas may differ again."""
        forget_merges()


class ReplicaDrift(StepListener):
    """Tells the job when the replicas differ; its warnings advise the call ``merging``."""

    def __init__(self, merging: str) -> None:
        self.merging = merging

    def after_rounds(self, model: Model, *, has_advanced: bool) -> None:
        """Mark the replicas as different, unless the method keeps them equal or never mixes."""
        if has_advanced and model.present_method.needs.drifts:
            model.session.replicas.mark_apart(self.merging)


class StartCheck(StepListener):
    """Compares the round at which the machines begin, by calling ``compare`` in the first step.

    A training loop or a restore removes it, after it has made sure that they begin alike.
    """

    def __init__(self, compare: Callable[[int], None]) -> None:
        self._compare = compare

    def reduced(self, model: Model) -> None:
        """Compare once; all ranks do so in the same step."""
        model.listeners.remove(StartCheck)
        self._compare(model.engine.number)


class FirstRoundsReport(StepListener):
    """Tells the user on rank 0 how many bytes a step sends, and then removes itself."""

    def __init__(self) -> None:
        self._rounds = FirstRounds()

    def after_rounds(self, model: Model, *, has_advanced: bool) -> None:
        """Report as soon as there were enough rounds."""
        models = len(model.session.watch.activity.recorders)
        sentence = self._rounds.sentence(model.engine, models)
        if sentence and not model.skipped:
            tell_first_rounds(sentence)
            model.listeners.remove(FirstRoundsReport)
