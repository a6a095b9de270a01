"""The interface to Keras's two backends, TensorFlow and PyTorch."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from gossip_hvd.adapter.host_reduction import Devices
from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.variables.overlap import BucketSource, UpdateRule
from gossip_hvd.adapter.variables.packing import Pack
from gossip_hvd.buffer.layout import Field
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.failures.waits import Facts

Action = Callable[..., None]
"""A function that runs between two parts of a training step; it is given some tensors' values."""

TimedAverage = Callable[[Sequence[Any], Callable[[], list[Any]]], tuple[list[Any], Any]]
"""Is given gradients and a function that averages them. Returns its result, and the seconds for
which that came after the gradients: a number or a tensor, which is NaN while it is not known."""

Compute = Callable[[Mapping[int, Any]], dict[int, Any]]
Shortcut = Callable[[Mapping[int, Any], Compute], dict[int, Any]]
"""Returns what a function computes from some dense tensors. In steps in which it is known to leave
them unchanged, nothing waits for it, and it may be given empty tensors in their place."""


class Routes(Protocol):
    """The ways in which a model's gradients may be averaged; see ``host_routes.py``."""

    key: str
    needs_exact: Callable[[], bool] | None

    def over_all_ranks(self, how: NodeAverage) -> list[NodeAverage]: ...  # noqa: D102
    def every(self, how: NodeAverage) -> list[NodeAverage]: ...  # noqa: D102
    def choose(self) -> int: ...  # noqa: D102


@dataclass(frozen=True)
class NodeAverage:
    """How gradients are averaged over a node; mostly Horovod's own arguments.

    Attributes:
        compression: Horovod's compression of gradients.
        op: Horovod's ``Average`` or ``Sum``.
        predivide: ``gradient_predivide_factor``.
        sparse_as_dense: whether to convert sparse gradients to dense ones.
        groups: number of groups in which gradients are reduced, 0 for each by itself; or the groups
            themselves: keys of variables, or positions while gradients are averaged.
        factor: factor for every averaged gradient.
        weight: factor for this rank's own gradients, before they are averaged.
        changing: gives a further such factor, which a graph must read in every run.
        process_set: the node's process set; None if it has one rank.
        prefix: prefix of operations' names; equal on all ranks, and different for every model.
        names: the rest of the operations' names, one for each gradient; equal on all ranks.
        in_order: whether a graph averages one gradient after the other. This is needed if ranks
            have different gradients: TensorFlow merges equal operations, such as two sums of zeros.
        routes: choose in every step whether Horovod averages over all ranks; None if it never does.
        exact: if the job has chosen fp16, the route for gradients that leave its range.
        note_gradients: on that route, is told whether the gradients of all ranks are finite.
        fields, packs: the positions in the layout and the packs of the gradients that are averaged
            now; see ``packing.py``.
    """

    compression: Any
    op: Any
    predivide: float = 1.0
    sparse_as_dense: bool = False
    groups: int | tuple[tuple[Any, ...], ...] = 0
    factor: float = 1.0
    weight: float = field(default=1.0, compare=False)
    changing: Callable[[], float] | None = field(default=None, compare=False)
    process_set: Any = field(default=None, compare=False)
    prefix: str = field(default="", compare=False)
    names: tuple[str, ...] = field(default=(), compare=False)
    in_order: bool = field(default=False, compare=False)
    routes: Routes | None = field(default=None, compare=False, repr=False)
    exact: NodeAverage | None = field(default=None, compare=False, repr=False)
    note_gradients: Callable[..., None] | None = field(default=None, compare=False, repr=False)
    fields: Sequence[int] = field(default=(), compare=False, repr=False)
    packs: Sequence[Pack] = field(default=(), compare=False, repr=False)

    def current_weight(self) -> float:
        """Return the factor for this rank's own gradients in the step that runs now."""
        return self.weight * (self.changing() if self.changing else 1.0)


ABSENT, SPARSE, DENSE = 0, 1, 2
"""Kinds of gradients; if ranks differ, the highest is used."""


class BackwardOverlap(Protocol):
    """Takes the place of ``Framework.average`` and ``run``, and sends buckets during backward."""

    @property
    def source(self) -> BucketSource:
        """Gives the buckets to the engine."""

    def expect_step(self, rule: Callable[[], UpdateRule]) -> None:
        """Note that the next backward pass is followed by a step."""

    def average(
        self,
        gradients: Mapping[int, Any],
        variables: Mapping[int, Any],
        how: NodeAverage,
        rule: UpdateRule | None,
    ) -> list[Any]:
        """Average gradients, given by ascending position in the layout; a tape has no rule."""

    def run(
        self, action: Action, numbers: Sequence[Any], gradients: Mapping[int, Any]
    ) -> dict[int, Any]:
        """Call the action that finishes the round, as ``Framework.run`` does."""


class Framework(Protocol):
    """What differs between TensorFlow and PyTorch as a backend of Keras."""

    name: str
    hvd: Any

    def untraced(self, function: Action) -> Action:
        """The function, marked so that the framework's compiler does not trace into it."""

    def key(self, variable: Any) -> object:
        """A hashable value that identifies a variable."""

    def field(self, name: str, variable: Any) -> Field:
        """Describe the variable's name, size and dtype for the layout."""

    def memory(self, model: Model, layout: Any, variables: Mapping[str, Sequence[Any]]) -> Memory:
        """The values of each slot; ``variables`` are in the layout's order, None if missing."""

    def kind(self, gradient: Any, how: NodeAverage) -> int:
        """``ABSENT``, ``SPARSE`` or ``DENSE``: how the gradient will be averaged."""

    def highest(self, kinds: Sequence[int], how: NodeAverage) -> list[int]:
        """The highest kind of each gradient over the node's ranks; all of them must call."""

    def is_deterministic(self) -> bool:
        """Whether the script has asked for operations that give the same bits in every run."""

    def tracing(self) -> bool:
        """Whether a graph is being traced, so that operations do not run now."""

    def of_kind(self, kind: int, gradient: Any, variable: Any) -> Any:
        """The gradient converted to this kind; zeros if it is None."""

    def average(self, gradients: Sequence[Any], how: NodeAverage) -> list[Any]:
        """The gradients averaged over the node."""

    def packs(self, memory: Memory, gradients: Mapping[int, Any], how: NodeAverage) -> list[Pack]:
        """Return the packs in which a graph averages these gradients, given by their positions."""

    def timed_average(self) -> TimedAverage:
        """Make the function that times the averages of one model."""

    def devices(self, variables: Sequence[Any]) -> Devices:
        """Where these variables are."""

    def start_nccl(self, variables: Sequence[Any], ranks: Any, name: str, facts: Facts) -> None:
        """Let NCCL connect Horovod's set ``ranks`` on these variables' GPU now; all of it calls.

        The operations get this name, and the watchdog says ``facts`` if they take long.
        """

    def average_number(self, number: Any, how: NodeAverage) -> Any:
        """One number averaged over the node."""

    def overlap(
        self,
        model: Model,
        memory: Memory,
        variables: Sequence[Any],
        how: NodeAverage,
    ) -> BackwardOverlap:
        """Make the object that sends these variables, in the layout's order, during backward."""

    def read_again(self, memory: Memory) -> None:
        """Read the variables again; for an action of ``run`` that has changed them."""

    def run_if(
        self,
        is_due: Callable[..., bool],
        trace: Callable[[], dict[int, Any]],
        otherwise: Mapping[int, Any],
        numbers: Sequence[Any] = (),
    ) -> dict[int, Any]:
        """Return the tensors of ``trace``, or others; ``is_due(*numbers)`` decides in each step."""

    def run_if_foreseen(
        self, key: str, may_be_due: Callable[[], bool], trace: Callable[[], dict[int, Any]]
    ) -> None:
        """Run ``trace`` if it may be due; a graph asks at the start of this model's step."""

    def shortcut_if(self, key: str, are_equal: Callable[[], bool]) -> Shortcut:
        """Make a shortcut; each step of the model with this key asks ``are_equal`` at its start."""

    def call_if(self, is_due: Callable[[], bool], action: Action, variables: Sequence[Any]) -> None:
        """Call a function that reads and assigns these variables, in the steps when it is due."""

    def run(
        self,
        memory: Memory,
        slots: Sequence[str],
        action: Action,
        numbers: Sequence[Any] = (),
        gradients: Mapping[int, Any] | None = None,
    ) -> dict[int, Any]:
        """Call ``action`` now, or each time the graph that is being traced comes to this point.

        Args:
            memory: the result of ``memory``; it has the variables' values while the action runs.
            slots: the slots that the action may read or change.
            action: the function to call.
            numbers: scalar tensors, whose values are the arguments of the action.
            gradients: the values of the slot of gradients, by position in the layout.

        Returns:
            The gradients after the action, which may have changed them.
        """
