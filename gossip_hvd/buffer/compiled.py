"""Loads the C loops of this package, which ``setup.py`` has built into one shared library."""

from __future__ import annotations

import ctypes
from functools import cache

from gossip_hvd.buffer.library_file import PACKAGE, library_path
from gossip_hvd.errors import ConfigError


@cache
def library() -> ctypes.CDLL:
    """Return the library with all C loops.

    Raises:
        ConfigError: it has not been built from the present C files, or not for this machine.
    """
    try:
        return ctypes.CDLL(f"{library_path()}")
    except OSError as error:
        raise ConfigError(
            f"the C loops in {PACKAGE} have not been built, or were built from other C files or "
            f"for another system. In the clone of gossip_hvd, run `make setup`, or "
            f"`pip install -e .` if you do not use make. ({error})"
        ) from None
