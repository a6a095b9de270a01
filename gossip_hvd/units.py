"""Reads and writes speeds and times with their units, such as 25gbit and 30us."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress

from gossip_hvd.errors import ConfigError
from gossip_hvd.quantities import figure, read_rate, read_short_time


def bits_per_second(text: str) -> float:
    """The bits per second of a text such as ``"25gbit"``.

    Raises:
        ConfigError: if it is not a number with the unit of a rate.

    Example:
        >>> from gossip_hvd.units import bits_per_second
        >>> bits_per_second("25gbit")
        25000000000.0
    """
    return _above_zero(read_rate, text, "25gbit, 25Gbps or 3GB/s")


def seconds(text: str) -> float:
    """The seconds of a text such as ``"30us"``.

    Raises:
        ConfigError: if it is not a number with the unit of a time.
    """
    return _above_zero(read_short_time, text, "30us, 1.5ms or 2s")


def chance_and_time(text: str) -> tuple[float, float]:
    """A probability, and the seconds, of a text such as ``"0.05,100ms"``.

    Raises:
        ConfigError: if it is not a number and a time.
    """
    chance, _, time = text.partition(",")
    try:
        return float(chance.replace("%", "", 1)) / (100 if "%" in chance else 1), seconds(time)
    except ValueError:
        raise ConfigError(
            f"{text!r:.50}: expected a probability and a time, such as 0.05,100ms."
        ) from None


def in_words(time: float) -> str:
    """A time in the unit that fits it.

    Args:
        time: seconds.

    Example:
        >>> from gossip_hvd.units import in_words
        >>> in_words(0.1234), in_words(12.34)
        ('123 ms', '12.3 s')
    """
    if time >= 1:
        return f"{figure(time, 3)} s"
    return f"{figure(time * 1e3, 3)} ms" if time >= 1e-3 else f"{figure(time * 1e6, 3)} µs"


def amount(nbytes: float) -> str:
    """Bytes in words, with two or three digits.

    Example:
        >>> from gossip_hvd.units import amount
        >>> amount(128), amount(34_816_000)
        ('128 bytes', '34.8 MB')
    """
    for unit, size in (("GB", 1e9), ("MB", 1e6), ("KB", 1e3)):
        if nbytes >= size:
            return f"{figure(nbytes / size, 3)} {unit}"
    return f"{nbytes:.0f} bytes"


def counted(number: int, what: str) -> str:
    """A number of things in words.

    Example:
        >>> from gossip_hvd.units import counted
        >>> counted(1, "rank"), counted(4, "rank")
        ('1 rank', '4 ranks')
    """
    return f"{number} {what}{'s' * (number != 1)}"


def _above_zero(read: Callable[[str], float], text: str, examples: str) -> float:
    with suppress(ValueError):
        if 0 < (value := read(text)) < math.inf:
            return value
    raise ConfigError(f"{text!r:.50}: expected a number above 0 with its unit, such as {examples}.")
