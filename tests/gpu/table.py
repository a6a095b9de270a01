"""Prints rows as they come, so that an error loses none, and keeps them in a file."""

from __future__ import annotations

from pathlib import Path


class Table:
    """The results; ``file`` is None on all ranks but the first."""

    def __init__(self, file: Path | None) -> None:
        self._file, self.passed, self.failed = file, 0, 0
        if file is not None:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text("")

    def say(self, line: str = "") -> None:
        if self._file is not None:
            print(line, flush=True)
            with self._file.open("a", encoding="utf-8") as file:
                print(line, file=file)

    def head(self, *titles: str) -> None:
        self.say()
        self.row(*titles)

    def row(self, name: str, *cells: str) -> None:
        self.say(f"{name:<46}" + "".join(f"{cell:>12}" for cell in cells))

    def check(self, right: bool, name: str, *cells: str) -> None:
        self.passed += right
        self.failed += not right
        self.row(name, *cells, "ok" if right else "WRONG")
