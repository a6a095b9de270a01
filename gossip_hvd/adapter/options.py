"""The arguments that all frameworks share: method, options such as timing, and Horovod's own."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, Literal, TypeVar

from gossip_hvd import messages
from gossip_hvd.advice import name_of
from gossip_hvd.auto.candidates import open_options
from gossip_hvd.auto.steps_needed import DRIFT_CORRECTION_PAYS
from gossip_hvd.buffer.blocks import BLOCKS, DefaultSegments, Segments
from gossip_hvd.buffer.layout import require_aligned
from gossip_hvd.collectives.reductions import OF_A_NODE, reduction
from gossip_hvd.compression.codec import CODECS
from gossip_hvd.engine.arithmetic.applying import NAN_POLICIES
from gossip_hvd.engine.arithmetic.chunks import wire_dtypes
from gossip_hvd.engine.flights.backward import why_it_blocks
from gossip_hvd.errors import ConfigError, unknown
from gossip_hvd.job.first_lines import Start
from gossip_hvd.methods import METHODS, Crossover, Method, method_of
from gossip_hvd.methods.drift_correction import DriftCorrection, require_no_staleness
from gossip_hvd.methods.plan import BACKWARD, BLOCKING, LONGEST, PAPERS, TIMINGS
from gossip_hvd.methods.recipes import AUTO, BASELINE, take_recipe
from gossip_hvd.settings import compared, given, setting
from gossip_hvd.transport.traffic import Traffic

PROGRESS = ("auto", "thread", "hooks")
QUANTIZER_OPTIONS = ("bits", "normalize", "levels")
FEWEST_ASKS = 4
OF_ALL_REDUCES = {
    "timing": (BACKWARD, BLOCKING, "atc"),
    "nan_policy": ("raise", "ignore"),
    "staleness": (0,),
    "lr_correction": (False,),
    "drift_correction": (False,),
}
"""The values that need no gossip, for the options whose other values do."""

PIECE, CHUNK = 1 << 18, 1 << 22
WIRE_DTYPES = (None, *(name for name, codec in CODECS.items() if codec.gossips))

DEFAULT = "default"
"""Stands for the method of a program that names none."""

NOTHING_TO_CHOOSE = (
    "recipe='auto' has no effect: this method and the options beside it leave neither timing nor "
    "wire_dtype nor segments to choose."
)

Timing = Literal["backward", "blocking", "delayed", "auto", "atc", "awc"]
RecipeName = Literal["auto", "accurate", "decentralized", "sparse"]
NanPolicy = Literal["raise", "skip", "ignore"]
WireDtype = Literal[
    "int8", "int6", "int4", "bfloat16", "float16", "auto",
    "int8+int8", "int8+int6", "int8+int4",
    "int6+int8", "int6+int6", "int6+int4",
    "int4+int8", "int4+int6", "int4+int4",
]  # fmt: skip

SHARED_OPTIONS = """\
method: how nodes train together; by default ``GOSSIP_HVD_METHOD``. Without one, the job
    begins with Horovod's own all-reduce, or that of ``torch.distributed``, and sends fewer
    bits if that is faster and their error is small. All ranks have equal weights wherever the
    script can look.
    ``"auto"`` may also gossip, which implies ``recipe="auto"`` and ``lr_correction``.
    ``"crossover"``, ``"gossip"``, ``"allreduce"``, another name or a ``Method`` runs that
    method alone. An option that only gossip has, such as ``wire_dtype``, implies ``"crossover"``.
recipe: by default ``GOSSIP_HVD_RECIPE``. ``"auto"`` measures the link, and chooses
    ``timing`` and ``wire_dtype`` for ``method`` unless they are given. The others are
    tested combinations, in place of ``method``. ``"accurate"`` is an all-reduce of
    gradients quantized to 7 bits, so all nodes keep equal weights.
    ``"decentralized"`` is gossip with three peers in 4 bits, after 25 steps of all-reduce.
    ``"sparse"`` sends 250 times fewer bytes, or as its option ``compression_ratio`` says.
lr_correction: True gives the steps the length that they have under Horovod. With Adam,
    other normalizing optimizers or clipping, gossip shortens them by up to √nodes; the job
    measures that factor, and multiplies the learning rate by it during each step. By
    default ``GOSSIP_HVD_LR_CORRECTION``, else off.
drift_correction: True keeps the replicas of gossip closer together, which saves steps on
    8 nodes or more. A delayed node sends its weights plus the part of its last step that
    momentum will repeat, some rounds also mix Adam's second moment, and the factor of
    ``lr_correction`` is limited at high learning rates. By default
    ``GOSSIP_HVD_DRIFT_CORRECTION``, else off; ``method="auto"`` uses it from 8 nodes on.
timing: when nodes communicate. ``"backward"``, the default, overlaps communication with
    the backward pass; if method or optimizer do not allow that, the job blocks, and says why.
    ``"blocking"`` (``"atc"``) communicates after the backward pass. ``"delayed"`` (``"awc"``)
    overlaps communication with the whole next step, and mixes one step late. ``"auto"``
    measures the first steps and chooses.
wire_dtype: quantization of the weights that gossip sends: ``"int8"``, ``"int6"``,
    ``"int4"``, ``"bfloat16"``, ``"float16"``, or ``"auto"`` to measure and choose. By
    default they travel as they are. The mean over nodes stays exact. An optimizer's state
    that the method sends gets 16 bits, or the second width of ``"int4+int8"``.
bits: bit width of a quantized all-reduce, such as ``recipe="accurate"``: 2 to 8, or 16.
staleness: with ``timing="delayed"``, how many steps an exchange may be late before a step
    waits for it; by default 0. It helps against stragglers, and nodes mix more slowly.
nan_policy: for a NaN or an infinity in a node's weights: ``"raise"`` (the default) ends
    a job that gossips, ``"skip"`` leaves that part out of the exchange, ``"ignore"`` sends it.
seed: of the random peers and rounding. By default ``GOSSIP_HVD_SEED``, else 0.
chunk_bytes: bytes of the largest message; by default 256 KiB to 4 MiB, by the link's rate.
asks: how many messages of ``chunk_bytes``, or 256 KiB, a rank sends and receives at the same
    time; by default as many as keep the link busy, and at least four.
progress: what continues an exchange while the model computes: ``"thread"`` (also ``"auto"``,
    the default), or under PyTorch ``"hooks"`` at every gradient, which need no thread.
"""
"""Describes the options of all frameworks, as a part of a docstring's section "Args"."""

_PLACE_OF_OPTIONS = re.compile(r"(?m)^( *)method and the other shared options: .*\n")

Function = TypeVar("Function", bound=Callable[..., Any])


def with_shared_options(function: Function) -> Function:
    """Put ``SHARED_OPTIONS`` into a function's docstring, in place of the line that names it."""
    function.__doc__ = _PLACE_OF_OPTIONS.sub(
        lambda line: textwrap.indent(SHARED_OPTIONS, line[1]), function.__doc__ or ""
    )
    return function


@dataclass(frozen=True)
class EngineOptions:
    """The options that all methods have, which ``SHARED_OPTIONS`` describes; equal on all ranks.

    Every public call that wraps an optimizer accepts these fields as keyword arguments.

    Attributes:
        timing: holds ``"atc"`` for ``"blocking"``, and ``"awc"`` for ``"delayed"``.
        drift_rules: those that ``drift_correction`` has with the optimizer; see ``for_optimizer``.
        is_auto_recipe: whether the program has asked for ``recipe="auto"``; no option by itself.
        auto_segments: whether that recipe may give all segments one peer; no option either.
        is_auto_method: whether the job chooses its method.
        limit: what limits that choice: ``DEFAULT`` forbids gossip, and ``BASELINE`` any change.
        pinned: the value of ``GOSSIP_HVD_CHOICE``, if the job would choose by trials.
        given: which of ``timing``, ``wire_dtype`` and ``segments`` the program gives, for advice.
    """

    seed: int = 0
    timing: str = "atc"
    staleness: int = 0
    wire_dtype: str | None = None
    chunk_bytes: int | None = None
    asks: int | None = None
    nan_policy: str = "raise"
    progress: str = "auto"
    lr_correction: bool | None = field(default=None, kw_only=True)
    drift_correction: bool | None = field(default=None, kw_only=True)
    drift_rules: DriftCorrection = field(
        default_factory=DriftCorrection, kw_only=True, metadata={"derived": True}
    )
    is_auto_recipe: bool = field(default=False, metadata={"derived": True})
    auto_segments: bool = field(default=False, metadata={"derived": True})
    given: tuple[str, ...] = field(default=(), compare=False, metadata={"derived": True})
    is_auto_method: bool = field(default=False, metadata={"derived": True})
    limit: str = field(default="", metadata={"derived": True})
    pinned: str = field(default="", metadata={"derived": True})

    @classmethod
    def names(cls) -> list[str]:
        """The names of all options."""
        return [f.name for f in fields(cls) if not f.metadata.get("derived")]

    @classmethod
    def take(cls, options: dict[str, Any]) -> EngineOptions:
        """Remove these options from ``options`` and check them; the method's options stay there.

        None stands for the default of every option.

        Raises:
            ConfigError: if a value does not exist or cannot work.
        """
        taken = {name: options.pop(name) for name in cls.names() if name in options}
        taken = {name: value for name, value in taken.items() if value is not None}
        taken["seed"] = setting("SEED", taken.get("seed"))
        taken["lr_correction"] = setting("LR_CORRECTION", taken.get("lr_correction"))
        taken["drift_correction"] = setting("DRIFT_CORRECTION", taken.get("drift_correction"))
        made = cls(**taken)
        if made.drift_correction not in (None, True, False):
            raise ConfigError(
                f"drift_correction={made.drift_correction!r}: expected True or False."
            )
        require_no_staleness(made.staleness if made.drift_correction else 0)
        if made.lr_correction not in (None, True, False):
            raise ConfigError(
                f"lr_correction={made.lr_correction!r}: expected True or False. The job measures "
                "the factor itself."
            )
        if made.timing not in (*TIMINGS, AUTO):
            raise unknown("timing", made.timing, (*TIMINGS, AUTO))
        made = replace(made, timing=PAPERS.get(made.timing, made.timing))
        if made.wire_dtype not in (None, *wire_dtypes(), AUTO):
            known = [*filter(None, WIRE_DTYPES), "int4+int8", AUTO]
            raise unknown("wire_dtype", made.wire_dtype, known)
        if made.nan_policy not in NAN_POLICIES:
            raise unknown("nan_policy", made.nan_policy, NAN_POLICIES)
        if made.progress not in PROGRESS:
            raise unknown("progress", made.progress, PROGRESS)
        if not 0 <= made.staleness <= LONGEST or (made.staleness and made.timing != "awc"):
            raise ConfigError(
                f"staleness={made.staleness} with timing={made.timing!r}: staleness is 0 or more "
                f"rounds, up to {LONGEST}, and only timing='awc' ('delayed') leaves an exchange in "
                "flight."
            )
        require_aligned("chunk_bytes", made.largest)
        if made.asks is not None and made.asks < 1:
            raise ConfigError(f"asks={made.asks}: expected 1 message or more, or None.")
        return made

    def for_optimizer(self, method: Method, name: str, momentum: float) -> EngineOptions:
        """Return the options for an optimizer with this name, and this momentum or β₁."""
        is_implied = self.drift_correction is None and self.is_auto_method
        if not (self.drift_correction or is_implied):
            return self
        rules = DriftCorrection.for_optimizer(name, momentum, corrected=bool(self.lr_correction))
        return replace(self, drift_rules=rules.of_method(method))

    def drift_rules_on(self, nodes: int) -> DriftCorrection:
        """Return ``drift_rules``; none if ``method="auto"`` has too few nodes for them to pay."""
        pays = self.drift_correction or nodes >= DRIFT_CORRECTION_PAYS
        return self.drift_rules if pays else DriftCorrection()

    def typed_name(self, method: Method) -> str:
        """Return the name by which messages call the job's method: the one that the user knows."""
        return self.limit or (AUTO if self.is_auto_method else method.name)

    def may_overlap(self, method: Method) -> bool:
        """Return whether this timing and a method let rounds start during backward."""
        if self.is_auto_method:  # Its all-reduce has no delay.
            return self.timing != "atc"
        return self.timing in (BACKWARD, AUTO) and not why_it_blocks(method)

    @property
    def largest(self) -> int:
        """Bytes of the largest message."""
        return CHUNK if self.chunk_bytes is None else self.chunk_bytes

    def traffic(self) -> Traffic:
        """The limit of what one rank sends, or receives, at the same time."""
        if self.asks is None:
            piece = min(PIECE, self.largest)
            return Traffic(FEWEST_ASKS * piece, piece, adapts=True)
        piece = self.chunk_bytes or PIECE
        return Traffic(self.asks * piece, piece)


def specified(**arguments: Any) -> dict[str, Any]:
    """The keyword arguments that are not None, which stands for an option's default."""
    return {name: value for name, value in arguments.items() if value is not None}


def choose(
    method: str | Method | None,
    options: dict[str, Any],
    blocks: Callable[[Method], str] = lambda _: "",
    segments: Segments = BLOCKS,
) -> tuple[Method, EngineOptions, Start]:
    """What a user's arguments stand for, and what the first line of the run says of them.

    Args:
        method: as given; None for the default.
        options: all other keyword arguments.
        blocks: why the adapter cannot overlap a method with backward; empty if it can.
        segments: as given.
    """
    options.update(recipe_from_environment(method, options))
    recipe = options.get("recipe")
    implied = Crossover.name if _asks_for_gossip(options, segments) else DEFAULT
    method, default = take_recipe(method, options), options.get("timing") is None
    named = setting("METHOD", method) or implied
    _warn_of_variable(method, named)
    is_auto = named in (AUTO, DEFAULT, BASELINE)
    if is_auto and (staleness := options.get("staleness")):
        raise ConfigError(
            f"staleness={staleness} does not fit method {named!r}, whose all-reduce waits for "
            "every node: leave it out, or name a method such as 'crossover'."
        )
    common = EngineOptions.take(options)
    if is_auto:
        common = _for_auto_method(common, options)
        if named != AUTO:
            common = replace(common, limit=str(named), drift_correction=False)
        named, recipe = Crossover.name, AUTO
    chosen = method_of(named, EngineOptions.names(), **options)
    is_given = {
        "timing": not default,
        "wire_dtype": common.wire_dtype is not None,
        "segments": not isinstance(segments, DefaultSegments),
    }
    common = replace(common, given=tuple(name for name in is_given if is_given[name]))
    if recipe == AUTO:
        common = _left_to_the_tuner(chosen, common)
        default = default and common.timing != AUTO
    if chosen.needs.shared:
        common, default = _for_a_shared_model(chosen, common, default=default), False
    reason = ""
    if default or common.timing == BACKWARD:
        reason = blocks(chosen) or why_it_blocks(chosen)
        common = replace(common, timing="atc" if reason else BACKWARD)
    loud, note = bool(reason and not default), ""
    has_trials = is_auto or AUTO in (common.timing, common.wire_dtype) or common.auto_segments
    pinned = _pinned(has_trials=has_trials and common.limit != BASELINE)
    common = replace(common, pinned=pinned)
    if is_auto:
        return chosen, common, Start(common.typed_name(chosen), AUTO, "", False, "", pinned)
    if recipe == AUTO and not has_trials:
        loud, note = True, NOTHING_TO_CHOOSE
    return chosen, common, Start(chosen.name, common.timing, reason, loud, note, pinned)


def _pinned(*, has_trials: bool) -> str:
    """Return the value of ``GOSSIP_HVD_CHOICE``; warn instead if there is nothing to choose."""
    name: str = setting("CHOICE") or ""
    if name and not has_trials:
        text = f"GOSSIP_HVD_CHOICE={name} has no effect, since this job's options are fixed."
        messages.warn("choice variable", text, where="rank_0", once=True)
    return name if has_trials else ""


def _asks_for_gossip(options: Mapping[str, Any], segments: Segments) -> bool:
    """Return whether a program has given an option that the default's all-reduces do not have."""
    asked = {name for name, value in options.items() if value is not None}
    asked -= {"seed", "chunk_bytes", "asks", "progress"}
    has_option = any(options[name] not in OF_ALL_REDUCES.get(name, ()) for name in asked)
    return has_option or not isinstance(segments, DefaultSegments)


def _warn_of_variable(argument: str | Method | None, named: str | Method) -> None:
    """Warn if ``GOSSIP_HVD_METHOD`` will not give the comparison that its user may expect."""
    variable, text = compared("METHOD"), ""
    if variable and variable != getattr(named, "name", named):
        text = "has no effect, since the script's own arguments choose the method."
    elif variable == "none" and argument is None:
        text = f"exchanges nothing, so each node trains alone. For no plug-in, set {BASELINE}."
    if text:
        messages.warn("variable", f"GOSSIP_HVD_METHOD={variable} {text}", where="rank_0", once=True)


def recipe_from_environment(
    method: str | Method | None, options: Mapping[str, Any]
) -> dict[str, str]:
    """Return the option that ``GOSSIP_HVD_RECIPE`` adds; none if the program's arguments win.

    Raises:
        ConfigError: if the environment names both a method and a recipe that chooses the method.
    """
    recipe = None if options.get("recipe") is not None else setting("RECIPE")
    if recipe is None or (recipe != AUTO and method is not None):
        return {}
    if recipe != AUTO and given("METHOD"):
        raise ConfigError(
            f"GOSSIP_HVD_RECIPE={recipe} beside GOSSIP_HVD_METHOD={setting('METHOD')}: this recipe "
            "chooses the method; unset one of the two variables."
        )
    return {"recipe": recipe}


def _for_auto_method(common: EngineOptions, others: Mapping[str, Any]) -> EngineOptions:
    """Return the options that ``method="auto"`` implies.

    Raises:
        ConfigError: for ``others``, which would be a method's own options.
    """
    of_methods = {one.name for kind in METHODS.values() for one in fields(kind)}
    for name, value in others.items():
        if name not in of_methods:
            raise unknown("option of method 'auto'", name, EngineOptions.names())
        owner = "recipe='accurate'" if name in QUANTIZER_OPTIONS else "a method that has it"
        raise ConfigError(
            f"{name}={value!r} is no option of method 'auto', which chooses the method itself. "
            f"Leave it out, or pass it with {owner} in place of method='auto'."
        )
    lr_correction = True if common.lr_correction is None else common.lr_correction
    return replace(common, is_auto_method=True, lr_correction=lr_correction)


def _left_to_the_tuner(method: Method, options: EngineOptions) -> EngineOptions:
    """Set options to ``"auto"`` where the program leaves them open and they matter."""
    names = open_options(method, options.given)
    return replace(
        options,
        timing=AUTO if "timing" in names else options.timing,
        wire_dtype=AUTO if "wire_dtype" in names else options.wire_dtype,
        auto_segments="segments" in names,
        is_auto_recipe=True,
    )


def _for_a_shared_model(method: Method, given: EngineOptions, *, default: bool) -> EngineOptions:
    """Its rounds are delayed, unless the program says otherwise."""
    options = replace(given, timing="awc") if default or given.timing == AUTO else given
    if options.nan_policy == "skip":
        raise ConfigError(
            f"nan_policy='skip' does not fit method {method.name!r}, whose nodes all add one sum "
            "to their shared model: use nan_policy='raise'."
        )
    if options.timing != "awc" and AUTO in method.options().values():
        raise ConfigError(
            "compression_ratio='auto' chooses what the next step hides, so it needs "
            "timing='delayed'."
        )
    return options


def require_reducible(hvd: Any, op: Any, predivide: float, passes: int) -> None:
    """Check Horovod's arguments for gradients.

    Raises:
        ConfigError: for what is ours to refuse.
        ValueError: for what Horovod refuses too.
    """
    try:
        reduction(hvd, op, OF_A_NODE, "the gradients of a node")
    except ValueError as error:
        raise ConfigError(f"{name_of('DistributedOptimizer')}: {error}") from None
    if predivide != 1.0 and op != hvd.Average:
        raise ValueError("gradient_predivide_factor not supported with op != Average")
    if passes < 1:
        raise ValueError("backward_passes_per_step must be > 0")


def following_the_link(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with an automatic ratio, if they name the sparse recipe and no ratio."""
    is_delayed = options.get("timing", "delayed") in ("delayed", "awc", "auto")
    if options.get("recipe") == "sparse" and is_delayed:
        return {"compression_ratio": "auto", **options}
    return dict(options)


def for_same_batch(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with the sparse recipe's defaults for one machine's batch and rate."""
    if options.get("recipe") == "sparse":
        return following_the_link({"version": 3, **options})
    return dict(options)
