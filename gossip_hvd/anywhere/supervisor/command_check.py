"""Refuses a mistyped command before this machine waits for the others."""

from __future__ import annotations

import difflib
import importlib.machinery
import importlib.util
import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from gossip_hvd.errors import ConfigError

LAUNCHERS = ("torchrun", "accelerate", "torch.distributed.run", "accelerate.commands.launch")
"""Programs and modules whose first argument that ends in .py is the script."""

WITHOUT_SCRIPT = ("-m", "--module", "--no-python", "--no_python")
"""Options after which a launcher starts something else than a script."""

PLAIN_FLAGS = re.compile(r"-[uBOqvbd]+")
"""Python's options that take no value, and do not change where it finds modules."""


def require_command(words: Sequence[str]) -> None:
    """Check the program, and the script or module that Python or a launcher is to run.

    Raises:
        ConfigError: if one of them certainly does not exist.
    """
    program = shutil.which(words[0])
    if program is None:
        raise ConfigError(
            f"run: there is no program {words[0]!r} that can be run. {_hint(words[0])}"
        )
    name = Path(program).name
    if name in LAUNCHERS:
        _require_script_of_launcher(words[1:])
    elif re.fullmatch(r"python[\d.]*", name):
        _require_target_of_python(program, list(words[1:]))


def _hint(word: str) -> str:
    if word.endswith(".py"):
        return "Put python before it."
    if " " in word or "=" in word:
        return "No shell reads it: leave out the quotes, and set variables before gossip_hvd."
    return "Is its environment active?"


def _require_target_of_python(python: str, arguments: list[str]) -> None:
    while arguments and PLAIN_FLAGS.fullmatch(arguments[0]):
        arguments.pop(0)
    if len(arguments) >= 2 and arguments[0] == "-m":
        if Path(python).absolute().parent == Path(sys.executable).parent:
            _require_module(arguments[1])
        if arguments[1] in LAUNCHERS:
            _require_script_of_launcher(arguments[2:])
    elif arguments and not arguments[0].startswith("-"):
        _require_script(arguments[0])


def _require_script_of_launcher(arguments: Sequence[str]) -> None:
    for word in arguments:
        if word in WITHOUT_SCRIPT:
            return
        if word.endswith(".py") and not word.startswith("-"):
            _require_script(word)
            return


def _require_script(word: str) -> None:
    if os.path.exists(word):
        return
    scripts = [f"{one}" for one in Path(word).parent.glob("*.py")]
    similar = difflib.get_close_matches(word, scripts, n=1)
    hint = f" Did you mean {similar[0]}?" if similar else ""
    raise ConfigError(f"run: there is no file {word!r} in {os.getcwd()}.{hint}")


def _require_module(name: str) -> None:
    """Look for the top-level package only, since that imports nothing."""
    package = name.partition(".")[0]
    if not package or package in sys.modules:
        return
    is_here = importlib.machinery.PathFinder.find_spec(package, [os.getcwd()])
    if not (is_here or importlib.util.find_spec(package)):
        raise ConfigError(f"run: there is no module {package!r}. Is its environment active?")
