"""The files that each release has stored. Its own code wrote them; they never change.

    NAME.tar.xz          checkpoints and the weights a step later, records, an observed run, `bench`
    NAME.auto.tar.xz     checkpoints of method="auto"; 8c80d1a was the first release to have it
    NAME.resumed.tar.xz  checkpoints of jobs that older releases had begun; from 3b2bb46 on
    5bcd245.split.tar.xz checkpoints and gossip states of `split_allreduce`, by its last release

To add a release, add its name to ``RELEASES``, build the C loops in its checkout by
``python setup.py build_ext --inplace``, and run in ``tests``:

    python -m released NAME CHECKOUT
"""

from __future__ import annotations

import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

HERE = Path(__file__).parent

RELEASES = (
    *("fc6f948", "893e9b9", "4a0bcfa", "844b916", "0f77ad4", "a6fd7a7", "391b905", "c062a3c"),
    *("f06b502", "8cbff02", "770e8d5", "bfd2da9", "ef1fd43", "8c80d1a", "296ad82", "3b2bb46"),
    "5bcd245",
)
"""The oldest first."""


@contextmanager
def stored_by(release: str) -> Iterator[Path]:
    """A temporary folder with the files of a release."""
    with tempfile.TemporaryDirectory() as folder, tarfile.open(HERE / f"{release}.tar.xz") as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # since Python 3.11.4
        files.extractall(folder)
        yield Path(folder)
