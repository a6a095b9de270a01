"""The interface of all methods: plan a round, and apply what arrived; no I/O, no clock.

A method is a frozen dataclass of its options. Everything that changes during training is in its
``State``, a frozen dataclass of plain numbers, and in named arrays that the engine keeps for it. So
a method can be printed, compared, saved and simulated, and it can plan any round at any time.

The calls in one training step (rounds whose ``when`` is ``"reduction"`` run between 1 and 2):

    1  gradients are averaged over the node     begin (before the method's first round)
    2  before_step                              whole slots, every rank of the node
    3  the optimizer's own step
    4  after_step                               whole slots
    5  observe, plan, note, message             the round is posted, after an older one has landed
    6  apply, once for each chunk that arrived   the chunk's owner
    7  finish                                   the new state
    8  end_step                                 whole slots

One rule says what becomes of a method's state when weights change from outside; the engine keeps
it, and a method needs no code for it
(docs/reference/methods.md, "When weights change from outside"):

    the nodes are made equal     an average or a broadcast. Anchors and outer momentum go on:
                                 ``apply`` gets the new weights by the rule "mean" or "copy", and
                                 ``levelled`` follows. After a broadcast, the arrays of a method
                                 without ``begin`` are zero: they hold differences between nodes.
    the weights get new values   a load or an edit. The method starts again from them: arrays are
                                 zero, then ``levelled`` and ``begin``; nothing late arrives.
    a weight is set to zero      a mask. Its entry of every array is zero before the next exchange.
    nodes are lost or join       ``start`` makes a new state for them, all take the mean of the
                                 slots that rounds change, arrays are zero, and ``begin`` follows.
                                 A method that names ``surviving`` arrays goes on instead, with all
                                 its arrays and the state that ``regrouped`` returns.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import cached_property
from statistics import fmean
from typing import Any, ClassVar, Literal, NamedTuple, TypeVar

from gossip_hvd.buffer.mixing import Array, combine, extend_step, mean
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import MOMENTUM, VARIANCE, Round, Stage

Slots = Mapping[str, Array]
"""The same range of elements of every payload slot and named array, by name."""

Moment = Literal["step", "reduction"]

RATE = "rate"
"""The name of a read-only entry of ``Slots``: the learning rate of every element."""

HISTORIES = {
    "SGD": (MOMENTUM,),
    "Adam": (MOMENTUM, VARIANCE),
    "AdamW": (MOMENTUM, VARIANCE),
}
"""The payload slots of an optimizer's history, by the optimizer's name."""


@dataclass(frozen=True)
class State:
    """What a method keeps from one round to the next; methods add their own numbers in subclasses.

    Attributes:
        nodes: the number of nodes.
        segments: the number of segments of the model.
        seed: the seed of all random choices.

    Example:
        >>> from gossip_hvd.methods import Crossover
        >>> Crossover().start(nodes=4, segments=2, seed=7)
        State(nodes=4, segments=2, seed=7)
    """

    nodes: int
    segments: int
    seed: int


S = TypeVar("S", bound=State)
T = TypeVar("T")


def restored(start: S, plain: Mapping[str, Any]) -> S:
    """A state from the plain values that ``dataclasses.asdict`` made of it, also after JSON.

    Args:
        start: any state of the same method, from ``Method.start``; it has the right classes.
        plain: the values.

    Returns:
        The state with these values.

    Example:
        >>> import dataclasses, json
        >>> from gossip_hvd.methods import SGP, restored
        >>> state = SGP().start(nodes=4, segments=2, seed=7)
        >>> restored(state, json.loads(json.dumps(dataclasses.asdict(state)))) == state
        True
    """

    def revive(old: Any, new: Any) -> Any:
        if is_dataclass(old):
            return restored(old, new)  # type: ignore[type-var]
        if isinstance(old, tuple) and any(is_dataclass(item) for item in old):
            return tuple(revive(a, b) for a, b in zip(old, new, strict=True))
        return tuple(new) if isinstance(new, list) else new

    names = [f.name for f in fields(start)]
    return replace(start, **{name: revive(getattr(start, name), plain[name]) for name in names})


@dataclass(frozen=True, slots=True)
class Context:
    """What an adapter reports before a round.

    Attributes:
        rate: the learning rate of the step, equal on all nodes; the largest one if parameters have
            different rates; None if none was reported.
        loss: the loss of this node, equal on all its ranks; None if none was reported.
        timing: ``"atc"`` or ``"awc"``.
        origin: for a method with a shared model, a checksum of the weights if ``begin`` has been
            called since the last round; otherwise 0.
        share: this node's samples in a step, over those of the node that has the most.
        mean_share: the mean of that over all nodes. Both are 1 unless the samples are known.
        slowed: whether this node's steps have become slow. While a method ``tunes``, this is the
            last number of its ``note``, which all nodes must hear.
    """

    rate: float | None = None
    loss: float | None = None
    timing: str = "atc"
    origin: float = 0.0
    share: float = 1.0
    mean_share: float = 1.0
    slowed: bool = False

    def with_samples(self, samples: Sequence[float], node: int) -> Context:
        """This context on one of some nodes that have these samples in a step."""
        most = max(samples)
        return replace(self, share=samples[node] / most, mean_share=fmean(samples) / most)

    @classmethod
    def of(
        cls, method: Method, rates: float | Sequence[float] | None, loss: float | None, timing: str
    ) -> Context:
        """The reports that the method may read.

        Raises:
            ConfigError: if it needs one that has not been reported.
        """
        if method.needs_rate and rates is None:
            raise ConfigError(
                f"method {method.name!r} needs the learning rate, and nobody has reported it: call "
                "engine.learn(rates) before each step (the optimizer wrappers do)."
            )
        if method.needs_loss and loss is None:
            raise ConfigError(
                f"method {method.name!r} needs the loss: call optimizer.gossip.report_loss(loss) "
                "before backward (Keras's fit tells it itself)."
            )
        rate = rates if rates is None or isinstance(rates, float) else max(rates)
        return cls(rate, loss, timing)


@dataclass(frozen=True, slots=True)
class Arrival:
    """One chunk whose messages have all arrived.

    Attributes:
        stage: the stage it belongs to.
        slot: the payload slot.
        unit: the segment or part.
        peers: the nodes it came from.
        weights: their weights, in the same order.
        sent: this node's own values as it sent them; the slot's own array if they have not
            changed since.
        received: the peers' values, in the same order.
        notes: the peers' notes, by node (see ``Method.note``).
        own_note: this node's note.
        number: the round's number.
    """

    stage: Stage
    slot: str
    unit: int
    peers: tuple[int, ...]
    weights: tuple[float, ...]
    sent: Array
    received: Sequence[Array]
    notes: Mapping[int, Array]
    own_note: Array
    number: int = 0

    @property
    def masses(self) -> list[float]:
        """In an exact mean, the factors of this node's values and of each peer's: n π_i."""
        shares = self.stage.shares
        if not shares:
            return [1.0] * (1 + len(self.peers))
        (me,) = set(range(len(shares))).difference(self.peers)
        return [len(shares) * shares[node] for node in (me, *self.peers)]


class MixingFactors(NamedTuple):
    """How much the values of an ``Arrival`` count.

    Attributes:
        weights: under the rule ``"mix"``, wⱼ of each peer. In an exact mean, the factors of this
            node's values and then of each peer's, whose sum is the number of nodes.
        step: c; before x is mixed it becomes x + c (x − sent).
    """

    weights: Sequence[float]
    step: float = 0.0


class StepFactors(NamedTuple):
    """How the engine changes the optimizer's move Δ in a step; see ``engine/weights/lead.py``.

    Attributes:
        scale: s; the replica moves by s Δ.
        lead: c; the weights are c such moves ahead of the replica until the next step.
    """

    scale: float = 1.0
    lead: float = 0.0


def _need(read: Callable[[Needs], T]) -> cached_property[T]:
    """A field of ``Method.needs`` as an attribute of the method."""
    return cached_property(lambda method: read(method.needs))


@dataclass(frozen=True)
class Method:
    """A training method: who meets whom, on which segment, with which weights, and when.

    A subclass is a frozen dataclass of its options. It defines ``plan``, and overrides of the
    other functions only what its paper changes. The same names mean the same everywhere: ``state``
    is what ``start`` made and ``observe`` and ``finish`` replaced; ``number`` is the round, counted
    from 0; ``slots`` and ``parts`` hold the arrays to read and to write, as one-dimensional views.

    Attributes:
        name: the name by which users choose the method.
        standard_mixing: whether it sends the values themselves, and mixes them as ``apply`` does
            here. Then the engine uses its own loops, also on a GPU and during backward. It is False
            in a subclass that overrides ``message``, ``apply`` or ``mixing_factors``, unless that
            declares it again.
        weighs_by_mass: whether it differs from that only as push-sum does: by ``mixing_factors``,
            and by hooks that multiply the weights by ``mass`` for the local step. Then a GPU does
            this arithmetic. It is False in a subclass with its own ``message``, ``apply`` or hooks.

    Example:
        >>> from gossip_hvd.methods import Crossover, Method
        >>> method = Crossover(peers="shift")
        >>> isinstance(method, Method), method.name, method.options()
        (True, 'crossover', {'peers': 'shift', 'stream': 1})
    """

    name: ClassVar[str] = ""
    standard_mixing: ClassVar[bool] = True
    weighs_by_mass: ClassVar[bool] = False
    _needs_cover_mixing: ClassVar[bool] = True
    _needs_cover_plan: ClassVar[bool] = True

    def __init_subclass__(cls, **options: Any) -> None:
        """As ``__eq__`` does to ``__hash__``, other arithmetic voids inherited declarations."""
        super().__init_subclass__(**options)

        def depth(*names: str) -> int:
            return next(i for i, one in enumerate(cls.__mro__) if vars(one).keys() & names)

        cls._needs_cover_mixing = depth("needs") <= depth("apply", "message", "mixing_factors")
        cls._needs_cover_plan = depth("needs") <= depth("plan")
        arithmetic = "apply", "message", "delegate"
        if depth("standard_mixing") > depth(*arithmetic, "mixing_factors"):
            cls.standard_mixing = False
        hooks = "begin", "before_step", "after_step", "end_step"
        if depth("weighs_by_mass") > depth(*arithmetic, *hooks):
            cls.weighs_by_mass = False

    @property
    def needs(self) -> Needs:
        """What the method needs from the engine and from the adapter."""
        return Needs()

    timings = _need(lambda needs: needs.timings)
    writes = _need(lambda needs: needs.writes)
    reads = _need(lambda needs: needs.reads)
    arrays = _need(lambda needs: needs.arrays)
    replicas = _need(lambda needs: needs.replicas)
    hooks = _need(lambda needs: needs.hooks)
    optimizers = _need(lambda needs: needs.optimizers)
    needs_loss = _need(lambda needs: needs.loss)
    needs_rate = _need(lambda needs: needs.rate)
    no_scaler = _need(lambda needs: needs.no_scaler)
    early_rate = _need(lambda needs: needs.early_rate)
    phased = _need(lambda needs: needs.phased)

    @property
    def anchored(self) -> bool:
        """Whether its arrays begin as copies of the weights, from which it measures progress."""
        return bool(self.arrays) and "begin" in self.hooks

    @property
    def surviving(self) -> tuple[str, ...]:
        """The arrays that all nodes hold alike, if its state is to go on when nodes change.

        A new node gets copies. The first is the model from which progress is measured. A round must
        leave a valid state if all nodes leave it out.
        """
        return ()

    @property
    def by_horovod(self) -> bool:
        """Whether it is what Horovod does, which may then do it over all ranks."""
        return False

    @property
    def averages_a_pair(self) -> bool:
        """Whether two nodes have the mean of their weights after every blocking round."""
        return False

    @property
    def linear(self) -> bool:
        """Whether a round is X ← W X; a subclass that mixes in its own way must say so again."""
        return self.needs.linear and (self._needs_cover_mixing or self.standard_mixing)

    def has_common_peers(self, number: int) -> bool:
        """Whether a round treats all segments alike; a subclass that plans must say so again."""
        return self._needs_cover_plan and not self.needs.segmented

    def when(self, number: int) -> Moment:
        """When the round runs: after the local step, or between the reduction and the step."""
        return "step"

    def overlaps(self, plan: Round) -> bool:
        """Whether the round may run during the next step, if the timing is ``"awc"``.

        An exact mean, a round of several stages, and a round whose result the local step needs
        cannot.
        """
        single = not plan.blocking and len(plan.stages) < 2
        return single and self.when(plan.number) == "step"

    def begins(self, number: int) -> bool:
        """Whether ``begin`` is called again before this round, as it is before the first."""
        return False

    def fitted(self, optimizer: str) -> Method:
        """This method with the options that fit the optimizer of that name.

        Raises:
            ConfigError: if the method does not work with this optimizer.
        """
        if self.optimizers and optimizer not in self.optimizers:
            raise ConfigError(
                f"method {self.name!r} works on the optimizer's history and knows "
                f"{', '.join(self.optimizers)}, not {optimizer}: use one of these, or a method "
                "that leaves momentum local."
            )
        return self

    def with_momentum(self, momentum: float) -> Method:
        """This method for an optimizer whose steps have this momentum, or β₁."""
        return self

    def as_part_of(self, other: Method) -> Method:
        """This method as a base or a phase of another.

        Raises:
            ConfigError: if it has a shared model, which only its own rounds keep equal.
        """
        if self.needs.shared:
            raise ConfigError(
                f"method {self.name!r} cannot be a part of method {other.name!r}: use it alone."
            )
        return self

    def require_timing(self, timing: str) -> None:
        """Raise ConfigError if the method does not allow this timing."""
        if timing not in self.timings:
            raise ConfigError(
                f"timing={timing!r} does not fit method {self.name!r}, which allows "
                f"{' and '.join(self.timings)}."
            )

    def start(self, nodes: int, segments: int, seed: int) -> State:
        """The state before round 0.

        Raises:
            ConfigError: if the options do not fit each other or the number of nodes.
        """
        return State(nodes, segments, seed)

    def begin(self, state: State, number: int, slots: Slots) -> None:
        """Set the first values of ``arrays``, in this rank's share; they are zero otherwise."""

    def before_step(self, state: State, number: int, parts: Sequence[Slots]) -> None:
        """Called before the local step, with whole slots and replicas.

        Every rank of a node computes the same from the same values, so replicas stay equal.
        """

    def after_step(self, state: State, number: int, parts: Sequence[Slots]) -> None:
        """Called directly after the local step, with whole slots and replicas."""

    def step_factors(self, state: State, number: int) -> StepFactors | None:
        """With ``Needs.lead``: the factors of this round's step; None if the lead is not used."""
        return None

    def end_step(self, state: State, number: int, parts: Sequence[Slots]) -> None:
        """Called after the local step and all rounds that were run or applied with it."""

    def observe(self, state: State, number: int, context: Context) -> State:
        """The next state, from the reported numbers; called before the round is planned."""
        return state

    def plan(self, state: State, number: int, me: int) -> Round:
        """What node ``me`` sends and receives in this round.

        It may depend only on values that are equal on all nodes.
        """
        raise NotImplementedError

    def note(self, state: State, number: int, context: Context) -> Sequence[float]:
        """A few numbers that are sent to every peer of the round, beside the values."""
        return ()

    def message(
        self, state: State, number: int, slot: str, unit: int, slots: Slots
    ) -> Array | None:
        """What to send instead of the slot's values; None sends the values themselves.

        Called only if the stage's rule is ``"mix"`` or ``"sum"``; exact averages use the values.
        """
        return None

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        """Mix one chunk that has arrived; change nothing but ``slots``.

        Compute value by value: where chunks end depends on the ranks and on ``chunk_bytes``.

        If this node sent a chunk as a copy (late, rounded, or a ``message``) and receives nothing
        for it, the call has an empty ``arrival.received``: some methods must know what was sent.

        The rules ``"mean"`` and ``"copy"`` belong to exact averages. The user may request one at
        any time, so every method gets them.
        """
        RULES[arrival.stage.rule](arrival, slots[arrival.slot], self.mixing_factors(state, arrival))

    def mixing_factors(self, state: State, arrival: Arrival) -> MixingFactors:
        """The factors with which ``apply`` mixes or averages; they may not depend on the values."""
        return MixingFactors(arrival.masses if arrival.stage.rule == "mean" else arrival.weights)

    def finish(
        self, state: State, done: Round, own_note: Array, notes: Mapping[int, Array]
    ) -> State:
        """The next state, from the notes of a round that is complete."""
        return state

    def tunes(self, state: State) -> bool:
        """Whether the engine is to time a round now and then, and call ``tuned``."""
        return False

    def tuned(self, state: State, load: float, work: float = 0.0) -> State:
        """The state that fits the times of a round, which are equal on all nodes.

        Args:
            state: in which the round was timed.
            load: the time of its bytes, over the time that they may take.
            work: the time of its arithmetic, over that of a step's computation.
        """
        return state

    def chosen(self, state: State) -> str:
        """The options that ``tuned`` has chosen, as a user would type them."""
        return ""

    def levelled(self, state: State) -> State:
        """The next state, after an exact average or the user has replaced all nodes' weights."""
        return state

    def regrouped(self, state: State, nodes: int) -> State:
        """With ``surviving``: the state among another number of nodes."""
        return replace(state, nodes=nodes)

    def replicate(self, slots: Slots) -> None:
        """With ``surviving``: update them in a chunk whose weights are a copy of a peer's."""

    def mass(self, state: State, number: int) -> float:
        """How much this node's weights count in the mean over nodes, before this round."""
        return 1.0

    def options(self) -> dict[str, Any]:
        """The method's options as plain values; other objects as text."""
        return {f.name: _plain(getattr(self, f.name)) for f in fields(self)}

    def with_options(self, **changes: Any) -> Method:
        """The same method with other options."""
        return replace(self, **changes)


def _plain(value: Any) -> Any:
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, Mapping):
        return {key: _plain(item) for key, item in value.items()}
    if isinstance(value, tuple | list):
        return [_plain(item) for item in value]
    return f"{value.__module__}.{value.__qualname__}" if callable(value) else repr(value)


def _mix(arrival: Arrival, now: Array, factors: MixingFactors) -> None:
    """X ← W X, this node's row."""
    extend_step(now, arrival.sent, factors.step)
    combine(now, arrival.sent, arrival.received, factors.weights, out=now)


def _mean(arrival: Arrival, now: Array, factors: MixingFactors) -> None:
    """The exact mean of this node's values and all received, summed in double precision."""
    mean([now, *arrival.received], now, factors.weights)


def _copy(arrival: Arrival, now: Array, _: MixingFactors) -> None:
    """The peer's values replace this node's."""
    now[...] = arrival.received[0]


RULES = {"mix": _mix, "mean": _mean, "copy": _copy}
