"""Names the shared library that ``setup.py`` builds from the C files of this package.

The name contains a checksum of those files, so a clone whose C files have changed never runs the
loops of an earlier build. ``setup.py`` runs this file, so it imports only the standard library.
"""

from __future__ import annotations

import zlib
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]

SOURCES = (
    "allreduce/peaks.c",
    "buffer/mixing.c",
    "buffer/steps.c",
    "compression/empty_blocks.c",
    "compression/five_levels.c",
    "compression/half_precision.c",
    "compression/modulo.c",
    "compression/normalized.c",
    "compression/rotated.c",
    "compression/scaled.c",
    "compression/sparse.c",
    "engine/weights/lead.c",
    "transport/mpi/pump.c",
)

HEADER = "buffer/floats.h"


def library_path() -> Path:
    """Return where the library of the present C files lies once it is built."""
    text = b"".join((PACKAGE / name).read_bytes() for name in (*SOURCES, HEADER))
    return PACKAGE / "buffer" / f"loops-{zlib.crc32(text):08x}.so"
