"""Writes the measured tables and pictures of the manual from the files in ``results/``.

    python -m benchmarks.figures

The studies of loss against steps have their own command, ``python -m benchmarks.studies page``.
"""

from __future__ import annotations

from benchmarks import on_gpu
from benchmarks.calls import comparison as calls
from benchmarks.headline import report as headline
from benchmarks.kinds import report as kinds
from benchmarks.papers import __main__ as papers
from benchmarks.race.saving import ROOT
from tools.tables import outdated

TABLES = headline.TABLES | papers.TABLES | kinds.TABLES | calls.TABLES | on_gpu.TABLES


def main() -> None:
    """Draw the pictures, and rewrite the pages whose tables differ from the stored runs."""
    headline.plot()
    papers.plot()
    for page, text in outdated(TABLES).items():
        page.write_text(text, encoding="utf-8")
        print(f"{page.relative_to(ROOT)}: rewritten")


if __name__ == "__main__":
    main()
