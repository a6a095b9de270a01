"""Lists the public functions and classes, and what their docstrings lack; runs their examples.

python tests/helpers/documented.py ADAPTER   runs the examples on one rank; prints failures as JSON
"""

from __future__ import annotations

import ast
import contextlib
import doctest
import importlib
import inspect
import io
import json
import re
import sys
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

MODULES = {
    "torch": (
        "gossip_hvd.torch",
        "gossip_hvd.torch.accelerate",
        "gossip_hvd.torch.elastic",
        "gossip_hvd.torch.large_batch",
        "gossip_hvd.torch.lightning",
        "gossip_hvd.torch.shuffle",
        "gossip_hvd.costs",
        "gossip_hvd.methods",
        "gossip_hvd.schedules",
        "gossip_hvd.simulate",
        "gossip_hvd.topology",
    ),
    "tensorflow": ("gossip_hvd.tensorflow",),
    "keras": (
        "gossip_hvd.keras",
        "gossip_hvd.tensorflow.keras.callbacks",
        "gossip_hvd.tensorflow.keras.elastic",
        "gossip_hvd.tensorflow.keras.shuffle",
    ),
}
"""The public modules of each adapter. Their examples run with this adapter."""

NAMES = {
    "torch": {"hvd": "gossip_hvd.torch", "torch": "torch"},
    "tensorflow": {"hvd": "gossip_hvd.tensorflow", "tf": "tensorflow"},
    "keras": {"hvd": "gossip_hvd.keras", "keras": "keras", "np": "numpy"},
}
"""Names that every example may use without an import."""

GOSSIP = (
    "average_parameters",
    "begin_at",
    "consensus_distance",
    "drain",
    "load_state_dict",
    "no_sync",
    "after_mixing",
    "report_loss",
    "state_dict",
)
"""The public methods of ``optimizer.gossip``."""

METHODS = {
    "torch": {
        "gossip_hvd.torch.core.step.torch_front.TorchGossip": GOSSIP,
        "gossip_hvd.observe.observation.Observation": ("log", "values", "reset", "close"),
        "gossip_hvd.simulate.Simulation": ("fill", "train", "step", "drain", "values"),
        "gossip_hvd.tools.simulation.vector.VectorSimulation": (
            *("average", "disagreement", "drain", "mean", "step", "train", "values"),
        ),
    },
    "tensorflow": {"gossip_hvd.adapter.variables.front.VariablesGossip": GOSSIP},
    "keras": {},
}
"""Public methods of some classes. Methods that a class does not have are ignored."""

SECTION = re.compile(r"^(Args|Attributes|Returns|Yields|Raises|Example):$", re.MULTILINE)


@dataclass(frozen=True)
class Documented:
    """A public function, method or class, with the name by which users know it."""

    name: str
    value: Any

    @property
    def text(self) -> str:
        """Its docstring, which a method may inherit from a base class."""
        return inspect.getdoc(self.value) or ""

    @property
    def sections(self) -> dict[str, str]:
        """The text of every section by its title; the text before the sections has the title ""."""
        first, *rest = SECTION.split(self.text)
        return {"": first, **dict(zip(rest[::2], rest[1::2], strict=True))}

    @property
    def missing(self) -> Iterator[str]:
        """The required parts that the docstring lacks."""
        sections, kind = self.sections, inspect.isclass(self.value)
        if not sections[""].strip():
            yield "a first sentence"
        if kind and issubclass(self.value, BaseException):
            return
        described = sections.get("Args", "") + self._attributes
        for name in self._parameters():
            # Several arguments may share a line: "start, stop: its addresses."
            if not re.search(rf"^ +(\w+, )*{name}(, \w+)*( \([^)]*\))?:", described, re.MULTILINE):
                yield f"argument {name!r}"
        if not kind and self._returns() and not sections.keys() & {"Returns", "Yields"}:
            yield "what it returns"
        if not kind and self._raises() and "Raises" not in sections:
            yield "what it raises"
        if ">>> " not in sections.get("Example", ""):
            yield "an example"

    @property
    def _attributes(self) -> str:
        """The sections "Attributes" of a class and of its base classes."""
        classes = inspect.getmro(self.value) if inspect.isclass(self.value) else ()
        return "".join(Documented("", c).sections.get("Attributes", "") for c in classes)

    def _parameters(self) -> list[str]:
        try:
            signature = inspect.signature(self.value)
        except ValueError:
            return []
        return [name for name in signature.parameters if name not in ("self", "cls")]

    def _returns(self) -> bool:
        given = inspect.signature(self.value).return_annotation
        return given not in (None, "None", inspect.Signature.empty, "NoReturn")

    def _raises(self) -> bool:
        body = ast.parse(textwrap.dedent(inspect.getsource(inspect.unwrap(self.value))))
        return any(isinstance(node, ast.Raise) and node.exc is not None for node in ast.walk(body))


def documented(adapter: str) -> list[Documented]:
    """All public functions, methods and classes of an adapter, each once."""
    found: dict[int, Documented] = {}
    for name in MODULES[adapter]:
        module = importlib.import_module(name)
        for public in module.__all__:
            value = getattr(module, public)
            ours = getattr(value, "__module__", "").startswith("gossip_hvd")
            if ours and (inspect.isroutine(value) or inspect.isclass(value)):
                found.setdefault(id(value), Documented(f"{name}.{public}", value))
    for path, methods in METHODS[adapter].items():
        module_name, _, class_name = path.rpartition(".")
        owner = getattr(importlib.import_module(module_name), class_name)
        for method in methods:
            if hasattr(owner, method):
                value = getattr(owner, method)
                found.setdefault(id(value), Documented(f"{class_name}.{method}", value))
    return list(found.values())


def members_of_gossip(but: str) -> set[str]:
    """What the manual lists for ``optimizer.gossip``, without the rows of one framework."""
    page = (Path(__file__).parents[2] / "docs/reference/methods.md").read_text()
    section = page.partition("## optimizer.gossip")[2].partition("\n## ")[0]
    rows = re.findall(r"(?m)^\|([^|]*)\|([^|]*)", section)
    return {name for names, who in rows if but not in who for name in re.findall(r"`(\w+)", names)}


def failures(adapter: str) -> dict[str, str]:
    """Run every example of an adapter; returns what the failed ones printed."""
    hvd = importlib.import_module(NAMES[adapter]["hvd"])
    hvd.init()
    failed = {}
    options = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    for one in documented(adapter):
        names = {name: importlib.import_module(path) for name, path in NAMES[adapter].items()}
        test = doctest.DocTestParser().get_doctest(one.text, names, one.name, None, 0)
        output = io.StringIO()
        with contextlib.redirect_stdout(io.StringIO()):
            doctest.DocTestRunner(optionflags=options).run(test, out=output.write)
        if output.getvalue():
            failed[one.name] = output.getvalue()
        if not hvd.is_initialized():
            hvd.init()
    return failed


if __name__ == "__main__":
    print(json.dumps(failures(sys.argv[1])))
