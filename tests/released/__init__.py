"""What each release has offered and stored. Its own code wrote these files; they never change.

    NAME.json          the names, arguments, variables and flags that it was the first to offer
    NAME.reached.json  the same for members of the objects that those names lead to; from ef1fd43 on
    NAME.tar.xz        checkpoints and the weights one step later, records, an observed run, `bench`
    8c80d1a.auto.tar.xz  checkpoints of 0.10.0's method="auto", which ``auto_sample.py`` has written

To add a release, add its name to ``RELEASES`` and run in ``tests``:

    python -m released NAME CHECKOUT
"""

from __future__ import annotations

import json
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

HERE = Path(__file__).parent

RELEASES = (
    *("fc6f948", "893e9b9", "4a0bcfa", "844b916", "0f77ad4", "a6fd7a7", "391b905", "c062a3c"),
    *("f06b502", "8cbff02", "770e8d5", "bfd2da9", "ef1fd43", "8c80d1a", "296ad82"),
)
"""The oldest first."""


def offered_by(release: str) -> dict[str, list[str]]:
    """What a release has added to the surface; see ``surface``."""
    return dict(json.loads((HERE / f"{release}.json").read_text()))


def reached_in(release: str) -> dict[str, list[str]]:
    """What a release has added to the objects that public names lead to; see ``reached``."""
    file = HERE / f"{release}.reached.json"
    return dict(json.loads(file.read_text())) if file.exists() else {}


@contextmanager
def stored_by(release: str) -> Iterator[Path]:
    """A temporary folder with the files of a release."""
    with tempfile.TemporaryDirectory() as folder, tarfile.open(HERE / f"{release}.tar.xz") as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # since Python 3.11.4
        files.extractall(folder)
        yield Path(folder)
