"""The text of Python's standard library, cut into pieces, to predict the next character.

A tenth of the files is kept for tests. Files differ between versions of Python, so compare runs of
one version only.
"""

from __future__ import annotations

import sysconfig
from collections.abc import Sequence
from pathlib import Path
from zlib import crc32

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.errors import ConfigError
from gossip_hvd.tools.simulation.problems.samples import Samples

CHARACTERS = 128
"""ASCII; all others are read as the last one."""

TESTED = 1024
"""How many pieces are tested with: more would take longer than training."""

LEFT_OUT = ("site-packages", "dist-packages", "test", "tests", "__pycache__")


def library_samples(context: int = 64, folder: Path | None = None) -> Samples:
    """Read the text.

    Args:
        context: characters of a piece.
        folder: another folder with Python files; None for the standard library.

    Returns:
        Pieces of shape (pieces, context) as ``inputs``, and the character after each of theirs, of
        the same shape, as ``labels``.

    Raises:
        ConfigError: if there is too little text.
    """
    root = Path(sysconfig.get_path("stdlib")) if folder is None else folder
    files = [path.relative_to(root) for path in sorted(root.rglob("*.py"))]
    files = [path for path in files if not set(path.parts) & set(LEFT_OUT)]
    # A file is kept or not by its name, so one more file does not change the others.
    kept = [path for path in files if crc32(path.as_posix().encode()) % 10 == 0]
    pieces, packages = _pieces(root, [path for path in files if path not in set(kept)], context)
    tests, _ = _pieces(root, kept, context)
    if not len(pieces) or not len(tests):
        raise ConfigError(f"{root}: there is too little text in its Python files to learn from.")
    tests = tests[:: -(-len(tests) // TESTED)]
    return Samples(pieces[:, :-1], pieces[:, 1:], tests[:, :-1], tests[:, 1:], packages)


def _pieces(root: Path, files: Sequence[Path], context: int) -> tuple[Array, Array]:
    """The pieces of all files, each with one more character, and the package that each is from."""
    packages = {path.parts[0]: place for place, path in enumerate(files)}
    found, origins = [np.empty((0, context + 1), np.uint8)], [np.empty(0, int)]
    for path in files:
        text = np.frombuffer((root / path).read_bytes(), np.uint8)
        count = len(text) // (context + 1)
        pieces = text[: count * (context + 1)].reshape(count, context + 1)
        found.append(np.minimum(pieces, CHARACTERS - 1))
        origins.append(np.full(count, packages[path.parts[0]]))
    _, numbers = np.unique(np.concatenate(origins), return_inverse=True)
    return np.concatenate(found), numbers
