"""The interface of all studies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from benchmarks.studies.claims import Finding

Found = Mapping[str, Any]
"""The result of each run, by key. The key is a text that describes the run completely."""


class Study(Protocol):
    """Some claims of papers, and the runs that test them."""

    @property
    def title(self) -> str:
        """The heading, in a few words."""

    @property
    def about(self) -> str:
        """A description of the runs, in a few sentences."""

    def wanted(self, found: Found) -> list[str]:
        """The keys of the runs that are missing and can be made now."""

    def run(self, key: str) -> Any:
        """Make one run; returns a value for JSON."""

    def findings(self, found: Found) -> list[Finding]:
        """The verdict on each claim."""

    def table(self, found: Found) -> list[Sequence[str]]:
        """All results as rows of a table; the first row is the header."""

    def plot(self, found: Found, path: Path) -> None:
        """Write the picture."""
