"""Finds the options that change nothing, from what the method declares in its ``Needs``."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.advice import either
from gossip_hvd.engine.arithmetic.chunks import narrow_slots
from gossip_hvd.methods import Method
from gossip_hvd.methods.drift_correction import can_correct_drift
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import BACKWARD, GRADIENTS, MOMENTUM, WEIGHTS
from gossip_hvd.methods.recipes import AUTO

COMPRESSORS = {"NoneCompressor": "none", "FP16Compressor": "fp16"}
"""Horovod has these classes once for each framework."""


@dataclass(frozen=True)
class Arguments:
    """What a program has given beside ``EngineOptions``; the defaults are those of an optimizer.

    Attributes:
        compression: ``"none"``, ``"fp16"``, or the name of the program's own class.
        predivide: ``gradient_predivide_factor``.
        grouped: whether there are ``groups``.
        segments: as given.
        ignored: names of Horovod's arguments that were given, and that are never used here.
    """

    compression: str = "none"
    predivide: float = 1.0
    grouped: bool = False
    segments: object = "blocks"
    ignored: tuple[str, ...] = ()

    @classmethod
    def of(cls, compression: Any, predivide: float, groups: Any, segments: object) -> Arguments:
        """From the arguments themselves."""
        name = _class_name(compression)
        return cls(COMPRESSORS.get(name, name), predivide, bool(groups), segments)


def is_own_compressor(compression: Any) -> bool:
    """Return whether it is the script's own, which may do anything to a gradient."""
    return _class_name(compression) not in COMPRESSORS


def _class_name(value: Any) -> str:
    return (value if isinstance(value, type) else type(value)).__name__


def names_given(**arguments: object) -> tuple[str, ...]:
    """The names of those arguments that are not empty."""
    return tuple(name for name, value in arguments.items() if value)


def of_rounds(
    method: Method, options: EngineOptions, segments: object, dtypes: Collection[str]
) -> Iterator[str]:
    """A sentence for each option of the exchange between nodes that lacks its effect.

    Args:
        method: how the nodes train together.
        options: as given.
        segments: as given.
        dtypes: of the model's weights.
    """
    needs, idle = method.needs, f"has no effect with method {options.typed_name(method)!r}"
    for option, why in _reasons(needs, options).items():
        if why and (value := getattr(options, option)) not in (
            getattr(EngineOptions(), option),
            BACKWARD,
        ):
            # A round that a step waits for is still put off by it.
            what = idle.replace("has no effect", "saves no time") if option == "staleness" else idle
            yield f"{option} {value!r} {what}: {why}."
    if options.wire_dtype is not None and (why := _wire(method, options.wire_dtype, dtypes, idle)):
        yield f"wire_dtype {options.wire_dtype!r} {why}."
    is_narrow = options.wire_dtype == AUTO or bool(narrow_slots(options.wire_dtype))
    if method.options().get("quantized_means") and not is_narrow:
        yield "quantized_means saves bytes only with wire_dtype 'int8', 'int6' or 'int4'."
    if options.lr_correction and not (needs.has_local_steps or needs.replicated):
        why = "it has a factor of its own" if needs.shared else "it does not average weights"
        yield f"lr_correction {idle}: {why}."
    if options.drift_correction and not needs.replicated and (why := _drift(method, options)):
        yield f"drift_correction {why}."
    if segments != "blocks" and not (needs.gossiped and needs.segmented):
        yield f"segments {idle}: no segment has peers of its own."


def _drift(method: Method, options: EngineOptions) -> str:
    """The end of a sentence about ``drift_correction``; empty if one of its rules applies."""
    if not can_correct_drift(method):
        return f"has no effect with method {method.name!r}: it needs plain gossip of the weights"
    rules = options.drift_rules
    sends_ahead = rules.momentum and options.timing in ("awc", AUTO)
    if sends_ahead or rules.shares_second_moment or rules.limits_factor:
        return ""
    return (
        "has no effect: it needs Adam, AdamW, NAdam or RAdam, or lr_correction, or else "
        "timing='delayed' and an optimizer with momentum other than Nesterov's; a tape sees no "
        "optimizer"
    )


def _reasons(needs: Needs, options: EngineOptions) -> dict[str, str]:
    """By option, why only its default makes sense; empty if other values have their effect."""
    silent = "" if needs.exchanges else "it sends nothing"
    waits = "" if needs.late else silent or "a step waits for each of its exchanges"
    timing = waits
    if needs.replicated and options.timing == AUTO:
        timing = ""
    unchecked = silent or "gradients are never checked" * (needs.writes == (GRADIENTS,))
    return {
        "timing": timing,
        "staleness": waits,
        "progress": ""
        if options.timing == BACKWARD
        else waits or "it needs timing='delayed'" * (options.timing == "atc"),
        "nan_policy": unchecked * (options.nan_policy == "skip"),
        "chunk_bytes": silent,
        "asks": silent,
    }


def _wire(method: Method, wire: str, dtypes: Collection[str], idle: str) -> str:
    """The end of a sentence about a wire, often after ``idle``; empty if it does what it says."""
    gossiped, narrow = method.needs.gossiped, narrow_slots(wire)
    if not gossiped:
        return f"{idle}: {_width_of_means(method)}"
    rounds = not {"float32", "float64"}.isdisjoint(dtypes)
    if not (rounds or wire == AUTO or (narrow and WEIGHTS in gossiped)):
        return f"{idle}: the model's values have 16 bits already, and only weights get fewer"
    if narrow and WEIGHTS not in gossiped:
        return f"acts as 'bfloat16' with method {method.name!r}, which sends gradients"
    if MOMENTUM in narrow and MOMENTUM not in gossiped:
        return f"acts as {narrow[WEIGHTS]!r} with method {method.name!r}, which sends no momentum"
    return ""


def _width_of_means(method: Method) -> str:
    """What decides the bytes of a method without gossip."""
    needs = method.needs
    if needs.shared:
        return "its option compression_ratio says how many times fewer bytes it sends"
    if needs.quantized:
        return "its option bits says how gradients are quantized"
    if GRADIENTS in needs.averages:
        return either(
            horovod="for fewer bytes use compression=hvd.Compression.fp16, or recipe='accurate'",
            attach="for fewer bytes use recipe='accurate'",
        )
    if needs.averages:
        return "it averages in full precision; method 'gossip_diloco' takes a wire_dtype"
    return "it sends nothing"


def of_horovod(
    method: Method, options: EngineOptions, given: Arguments, *, siblings: bool
) -> Iterator[str]:
    """A sentence for each of Horovod's arguments that does less between nodes than it does there.

    Args:
        method: how the nodes train together.
        options: as given.
        given: the arguments.
        siblings: whether some node has several ranks.
    """
    needs, name = method.needs, f"method {method.name!r}"
    alone = "it concerns the ranks of a node, and every node has one rank"
    halved = given.compression == "fp16" and GRADIENTS in needs.averages
    quantized = options.wire_dtype is not None if needs.gossiped else needs.quantized
    reached = (halved and not needs.gossiped) or (quantized and (siblings or halved))
    # With method="auto" they all apply to Horovod's own all-reduce, which is its first candidate.
    if given.compression != "none" and not (reached or options.is_auto_method):
        what = "the gossip rounds" if halved else "what is sent between nodes"
        advice = _width_of_means(method)
        if needs.gossiped:
            advice = "wire_dtype does, and method='auto' chooses the bits by the link"
        yield f"compression {given.compression} does not shrink {what} with {name}: {advice}."
    for argument in given.ignored:
        yield f"{argument} has no effect: gradients are averaged on the device that has them."
    if siblings or options.is_auto_method:
        return
    if given.predivide != 1.0:
        yield f"gradient_predivide_factor has no effect: {alone}."
    if given.grouped:
        yield f"groups has no effect: {alone}."


def of_world(options: EngineOptions) -> Iterator[str]:
    """The options that all-reduce has, unless Horovod itself averages over all ranks."""
    for option in ("chunk_bytes", "asks"):
        if getattr(options, option) is not None:
            yield f"{option} has no effect in scope 'world', where Horovod sends the gradients."
