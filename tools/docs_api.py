"""Writes the API reference, docs/reference/api/, from the docstrings of the public names.

    python -m tools.docs_api

The pages are plain Markdown, so that they can be read in a clone. ``make lint`` fails if one of
them differs from the docstrings.
"""

from __future__ import annotations

import argparse
import ast
import inspect
import pkgutil
import re
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).resolve().parent.parent / "docs" / "reference" / "api"

PAGES = {
    "torch": ("PyTorch", "torch torch.ddp torch.elastic torch.large_batch torch.shuffle"),
    "keras": (
        "Keras",
        "tensorflow.keras tensorflow.keras.callbacks tensorflow.keras.elastic "
        "tensorflow.keras.shuffle",
    ),
    "tensorflow": ("TensorFlow", "tensorflow adapter.variables.front:VariablesGossip"),
    "integrations": (
        "Integrations",
        "torch.transformers torch.lightning torch.accelerate torch.distributed",
    ),
    "methods": ("Methods", "methods schedules"),
    "topology": ("Topologies", "topology"),
    "analysis": ("Analysis", "simulate costs observe.observation:Observation"),
    "errors": ("Errors", "errors"),
}
"""Each page's title, and its modules or single classes below ``gossip_hvd``."""

INTRODUCTION = "This page is generated from the docstrings, which `help()` shows too."

FIRST = ("init", "DistributedOptimizer", "DistributedGradientTape")
"""A module's names begin with these, and go on by the alphabet."""

FRONTS = ("TorchGossip", "VariablesGossip")
"""The classes of ``optimizer.gossip``, whose bases have no entries of their own."""

WIDTH = 100
"""Characters up to which a signature stands on one line."""

SECTION = re.compile(r"(?m)^([A-Z]\w+):\n((?: {4}.*\n|\n(?= {4}))+)")
"""A section of a docstring in Google's style: its title, and its indented lines."""

CODE = re.compile(r"(?m)(?<=\n\n)(?: {4}.*\n|\n(?= {4}))+")


def as_markdown(docstring: str) -> str:
    """Return a docstring with its sections as lists or paragraphs, and its code in fences."""
    text = CODE.sub(lambda code: _fenced(code[0], "text"), f"{docstring}\n")
    return re.sub(r"``(.+?)``", r"`\1`", SECTION.sub(_section, text))


def _fenced(code: str, language: str) -> str:
    return f"~~~{language}\n{textwrap.dedent(code)}~~~\n"


def _section(found: re.Match[str]) -> str:
    title, body = found[1], textwrap.dedent(found[2])
    if title.startswith("Example"):
        body = _fenced(body, "python")
    elif title in ("Args", "Attributes", "Raises"):
        body = re.sub(r"(?m)^(\S[^:\n]*):", r"- `\1`:", body)
    return f"**{title}**\n\n{body}"


def _is_ours(value: Any) -> bool:
    is_callable = inspect.isclass(value) or inspect.isfunction(inspect.unwrap(value))
    return is_callable and value.__module__.startswith("gossip_hvd.")


def _parameters(value: Any) -> list[str]:
    """Return the parameters of a function or class as its source spells them, without types."""
    function = inspect.unwrap(value.__init__ if inspect.isclass(value) else value)
    function = getattr(function, "__func__", function)
    if not _is_ours(function) or not function.__code__.co_filename.endswith(".py"):
        return _fields(value)
    (definition,) = ast.parse(textwrap.dedent(inspect.getsource(function))).body
    assert isinstance(definition, ast.FunctionDef)
    for node in ast.walk(definition.args):
        if isinstance(node, ast.arg):
            node.annotation = None
    listed = re.split(r", (?![^()]*\))", ast.unparse(definition.args))
    return [one for one in listed if one not in ("", "self", "cls")]


def _fields(cls: type) -> list[str]:
    """Return the parameters of a dataclass or a named tuple; none for other classes."""
    if not (hasattr(cls, "__dataclass_fields__") or hasattr(cls, "_fields")):
        return []
    fields = inspect.signature(cls).parameters.values()
    texts = (f"{one.replace(annotation=one.empty)}".replace("<factory>", "...") for one in fields)
    return [re.sub(r"<function (\w+) at \w+>", r"\1", text) for text in texts]


def _signature(name: str, value: Any) -> str:
    parameters = _parameters(value)
    line = f"{name}({', '.join(parameters)})"
    lines = textwrap.wrap(line, WIDTH, subsequent_indent="    ", break_on_hyphens=False)
    return _fenced("\n".join([*lines, ""]), "python")


def _members(cls: type) -> Iterator[tuple[str, Any]]:
    """Yield the methods and properties that a class adds; of ``optimizer.gossip``, all of them."""
    owners = {name: base for base in cls.__mro__ for name in vars(base) if name[0] != "_"}
    for name, owner in owners.items():
        member = inspect.getattr_static(cls, name)
        value = getattr(member, "__func__", member)
        is_callable = isinstance(value, property) or inspect.isfunction(value)
        if is_callable and (owner is cls or cls.__name__ in FRONTS):
            yield name, getattr(cls, name)


def _entry(name: str, value: Any) -> Iterator[str]:
    yield f"### {name}\n"
    yield _signature(name, value)
    yield as_markdown(inspect.getdoc(value) or "")
    for member, one in _members(value) if inspect.isclass(value) else ():
        call = "" if isinstance(one, property) else f"({', '.join(_parameters(one))})"
        yield f"**`{name}.{member}{call}`**\n"
        yield as_markdown(inspect.getdoc(one) or "")


def _module(path: str) -> Iterator[str]:
    found = pkgutil.resolve_name(f"gossip_hvd.{path}")
    if inspect.isclass(found):
        yield from _entry(found.__name__, found)
        return
    yield f"## {found.__name__}\n"
    yield as_markdown(inspect.getdoc(found) or "")
    own = [
        name
        for name, one in vars(found).items()
        if _is_ours(one) and inspect.getmodule(one) is found
    ]
    names = getattr(found, "__all__", [name for name in own if name[0] != "_"])
    for name in sorted(names, key=lambda name: (name not in FIRST, name.lower())):
        value = getattr(found, name)
        if _is_ours(value) and (path == "errors" or not name.endswith("Error")):
            yield from _entry(name, value)


def pages() -> dict[Path, str]:
    """Return the right text of each page."""
    texts = {}
    for stem, (title, paths) in PAGES.items():
        parts = [part for path in paths.split() for part in _module(path)]
        texts[FOLDER / f"{stem}.md"] = "\n".join([f"# {title} API\n", f"{INTRODUCTION}\n", *parts])
    return texts


def main() -> str | None:
    """Rewrite the pages, or return which of them are out of date."""
    parser = argparse.ArgumentParser(description="Write the API reference.")
    parser.add_argument("--check", action="store_true", help="fail if a page is out of date")
    only_checks = parser.parse_args().check
    for page, text in pages().items():
        if not only_checks:
            page.write_text(text, encoding="utf-8")
        elif page.read_text(encoding="utf-8") != text:
            return f"{page.name} is out of date; run: python -m tools.docs_api"
    return None


if __name__ == "__main__":
    sys.exit(main())
