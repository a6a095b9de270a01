"""The one table of all jobs. Rows are printed and saved as they come, so an error loses none."""

from __future__ import annotations

from pathlib import Path

COLUMNS = ("from CPU", "allowed", "ms a step", "× DDP", "result")


class Table:
    """Appends to the table in a folder, which is None on all ranks but the first."""

    def __init__(self, folder: Path | None) -> None:
        self._file = folder and folder / "results.txt"

    @classmethod
    def begin(cls, folder: Path, title: str) -> Table:
        folder.mkdir(parents=True, exist_ok=True)
        table = cls(folder)
        table._file.write_text("")
        table._say(title)
        table.row("", *COLUMNS)
        return table

    def end(self) -> int:
        """Prints the table again without the jobs' own output; returns the exit code."""
        text = self._file.read_text(encoding="utf-8")
        passed, failed = (text.count(f" {word}\n") for word in ("ok", "WRONG"))
        print(f"\n{text}", end="")
        self._say(f"{passed} passed, {failed} failed. Results are in {self._file.parent}.")
        return int(bool(failed))

    def heading(self, title: str, *columns: str) -> None:
        """Begin a part that has other columns."""
        self._say(f"\n{title}")
        self.row("", *columns, COLUMNS[-1])

    def note(self, text: str) -> None:
        """Say more of the row above."""
        self._say(f"    ({text})")

    def row(self, name: str, *cells: str) -> None:
        self._say((f"{name:<68}" + "".join(f"{cell:>10}" for cell in cells)).rstrip())

    def check(self, right: bool, name: str, *cells: str) -> None:
        blank = [""] * (len(COLUMNS) - 1 - len(cells))
        self.row(name, *cells, *blank, "ok" if right else "WRONG")

    def fail(self, name: str, reason: str) -> None:
        self.check(False, name)
        self.note(reason)

    def _say(self, line: str) -> None:
        if self._file is not None:
            print(line, flush=True)
            with self._file.open("a", encoding="utf-8") as file:
                print(line, file=file)
