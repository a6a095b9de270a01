"""The table of methods by name; each file of this package enters its own."""

from __future__ import annotations

import ast
import re
from collections.abc import Sequence
from dataclasses import fields
from typing import Any, TypeVar

from gossip_hvd.errors import ConfigError, unknown
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.sparse import Sparse

METHODS: dict[str, type[Method]] = {}
"""Every method by its name."""

ALIASES = {"quantized_allreduce": "rounded_allreduce"}
"""Other names of methods. Checkpoints and records hold the name in ``METHODS`` only."""

SPLIT = "split_allreduce"
"""A method of releases up to 0.12.0, which their files may name."""

M = TypeVar("M", bound=Method)


def registered(kind: type[M]) -> type[M]:
    """Enter a method into the table."""
    METHODS[kind.name] = kind
    return kind


def canonical(named: str | Method) -> str | Method:
    """The name in ``METHODS`` for an alias; anything else as it is."""
    return ALIASES.get(named, named) if isinstance(named, str) else named


def method_of(named: str | Method, beside: Sequence[str] = (), **options: Any) -> Method:
    """The method of that name, with these options.

    Args:
        named: a name from ``METHODS`` or ``ALIASES``, or a method object, which is returned as is.
        beside: names of options that the caller takes itself; an error suggests them too.
        options: the method's own options. Those that it lacks go to its ``base``, if it has one.

    Returns:
        The method.

    Raises:
        ConfigError: if the name or an option does not exist, with the most similar that does; or
            if options are given beside a method object.

    Example:
        >>> from gossip_hvd.methods import method_of
        >>> method_of("gossip_pga", base="crossover", period=48)
        GossipPGA(base='crossover', period=48)
    """
    if isinstance(named, Method):
        if options:
            raise ConfigError(
                f"options {sorted(options)} beside a method object: set them on {named!r}."
            )
        return named
    kind = METHODS.get(ALIASES.get(named, named))
    if named == Sparse.name:
        raise ConfigError("method 'sparse' is a recipe: say recipe='sparse'.")
    if named == SPLIT:
        raise ConfigError(
            f"method {SPLIT!r} has been removed: say recipe='accurate', bits=4, without a delay. "
            "As a phase or a base, use RoundedAllReduce(bits=4)."
        )
    if named == "auto":
        raise ConfigError(
            "method 'auto' is chosen by a running job, which measures its steps: name a method "
            "here, such as 'crossover' or 'allreduce'."
        )
    if kind is None:
        raise unknown("method", named, [*METHODS, *ALIASES, "auto"])
    defaults = {f.name: f.default for f in fields(kind)}
    own = {name: value for name, value in options.items() if name in defaults}
    others = {name: value for name, value in options.items() if name not in defaults}
    base: Any = own.get("base", defaults.get("base"))
    of_base = [f.name for f in fields(method_of(base))] if others and base else []
    for name in others:
        if name not in of_base:
            known = {*defaults, *of_base, *beside}
            raise unknown(f"option of method {named!r}", name, known or ["(none)"])
    if others:
        own["base"] = method_of(base, **others)
    return kind(**own)


def _with_todays_methods(text: str) -> str:
    """A stored text of a method, with the quantized all-reduce in place of ``SPLIT``."""
    text = re.sub(r"\bSplitAllReduce\((bits=\d)[^()]*\)", r"RoundedAllReduce(\1)", text)
    return text.replace(repr(SPLIT), "'rounded_allreduce'")


def method_in(text: str) -> Method:
    """The method in a text that ``str`` has made of it, as files of observed runs have it.

    Args:
        text: a method of this library, with its options.

    Raises:
        ValueError: if the text is anything else.

    Example:
        >>> from gossip_hvd.methods.registry import method_in
        >>> method_in("GossipPGA(base='crossover', period=48)").period
        48
    """
    kinds = {kind.__name__: kind for kind in (*METHODS.values(), Sparse)}

    def value(node: ast.expr) -> Any:
        if not isinstance(node, ast.Call):
            return ast.literal_eval(node)
        if not isinstance(node.func, ast.Name) or node.func.id not in kinds:
            raise ValueError(f"{text!r:.80} in place of a method of gossip_hvd")
        return kinds[node.func.id](**{str(one.arg): value(one.value) for one in node.keywords})

    try:
        found = value(ast.parse(_with_todays_methods(text), mode="eval").body)
    except (SyntaxError, TypeError) as error:
        raise ValueError(f"{text!r:.80} in place of a method: {error}") from None
    if not isinstance(found, Method):
        raise ValueError(f"{text!r:.80} in place of a method")
    return found
