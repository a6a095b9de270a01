"""Reads the exact versions to install: ``constraints.txt``, or another combination.

``constraints.txt`` has the versions with which the whole test suite was run. A file in
``versions/`` has only the packages of another combination that differ, one on each line. A line
without a version lets pip choose the version.
"""

from __future__ import annotations

import re
from pathlib import Path

from console import SetupError

TOOLS = Path(__file__).resolve().parent
CONSTRAINTS = TOOLS / "constraints.txt"
DIFFERENCES = TOOLS / "versions"
DEFAULT = "default"


def combinations() -> tuple[str, ...]:
    """The valid values of VERSIONS."""
    return (DEFAULT, *sorted(path.stem for path in DIFFERENCES.glob("*.txt")))


def usual(python: str) -> str:
    """The combination for a version of Python; the default one runs on 3.11 to 3.13."""
    return {"3.10": "python-3.10", "3.14": "newest"}.get(python, DEFAULT)


def pins(name: str) -> dict[str, str]:
    """Every package and its version in one combination.

    Args:
        name: one of `combinations`.

    Raises:
        SetupError: there is no such combination.
    """
    if name not in combinations():
        raise SetupError(f"VERSIONS takes {', '.join(combinations())}, not {name}.")
    found = read(CONSTRAINTS)
    if name != DEFAULT:
        for package, version in read(DIFFERENCES / f"{name}.txt").items():
            found.pop(package, None)
            if version:
                found[package] = version
    return found


def read(file: Path) -> dict[str, str]:
    """The packages of a file by their canonical names, with their versions or an empty text."""
    lines = (line.partition("#")[0].strip() for line in file.read_text("utf-8").splitlines())
    named = (line.partition("==") for line in lines if line)
    return {re.sub("[-_.]+", "-", package).lower(): version for package, _, version in named}


def write(name: str, file: Path) -> None:
    """Write one combination as a file of constraints for pip, if it has changed."""
    text = "".join(f"{package}=={version}\n" for package, version in sorted(pins(name).items()))
    if not file.exists() or file.read_text("utf-8") != text:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, encoding="utf-8")
