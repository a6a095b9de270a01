"""Parses and formats times, sizes and rates as people write them: 5min, 350 MB, 25Gbps.

Each ``read_*`` function raises ``ValueError`` for a text that it does not know, or that has two
meanings. ``read_in_range`` makes of that an error for the user, which says what was expected.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from decimal import Decimal

import humanize

from gossip_hvd.errors import ConfigError

QUANTITY = re.compile(r"\s*\+?((?:\d[\d_]*\.?\d*|\.\d+)(?:[eE][-+]?\d{1,3})?)\s*(\D*?)\s*")

SECONDS = {
    "ns": "1e-9",
    "[uµμ]s(ec)?": "1e-6",
    "ms(ec)?": "1e-3",
    "s|secs?|seconds?": "1",
    "m|mins?|minutes?": "60",
    "h|hrs?|hours?": "3600",
    "d|days?": "86400",
}
"""The spellings of each unit, and its worth."""

PREFIXES = {
    "": 1,
    **{letter: 1000**power for power, letter in enumerate("kmgt", 1)},
    **{f"{letter}i": 1024**power for power, letter in enumerate("kmgt", 1)},
}

BYTES = {f"{prefix}b(ytes?)?": f"{size}" for prefix, size in PREFIXES.items()}

PARAMETERS = re.compile(r"\s*\+?(\d{0,4}(\.\d*)?\s*b|[\d.]+\s*([kmgt]|bn))\s*", re.IGNORECASE)
"""How people count a model's parameters: 7B, 350M."""

BITS_PER_SECOND = {
    **{f"{p}(bits?|(?-i:b))(/s|/sec|ps)?": f"{size}" for p, size in PREFIXES.items()},
    **{f"{p}(bytes?|(?-i:B))(/s|/sec|(?-i:ps))": f"{8 * size}" for p, size in PREFIXES.items()},
    "g|gbe|gige": "1e9",
}
"""Only here the case of a letter counts: b is a bit, B a byte."""


class AmbiguousError(ValueError):
    """A text has two meanings; the message names both."""


def read_time(text: str, unit: str = "") -> float:
    """A time in ``unit``, which a bare number has too; without one, in seconds."""
    return _read(text, SECONDS, unit)


def read_short_time(text: str, unit: str = "") -> float:
    """As ``read_time``, for what usually takes milliseconds, so that m need not mean minutes."""
    if re.fullmatch(r".*[\d.]\s*m\s*", text[:100], re.IGNORECASE):
        raise AmbiguousError(f"{text!r:.50} is ambiguous: expected ms or min.")
    return read_time(text, unit)


def read_size(text: str, unit: str = "") -> float:
    """A size in ``unit``, which a bare number has too; without one, in bytes."""
    if PARAMETERS.fullmatch(text[:100]):
        raise AmbiguousError(
            f"{text!r:.50} is ambiguous: bytes or parameters? A parameter has 4 bytes; expected "
            "a size such as 350MB, or 28GB for 7 billion parameters."
        )
    return _read(text, BYTES, unit)


def read_rate(text: str) -> float:
    """The rate of a link in bits per second."""
    return _read(text, BITS_PER_SECOND, "")


def read_in_range(
    read: Callable[[str], float], text: str, expected: str, fits: Callable[[float], bool]
) -> float:
    """The value that ``read`` finds in a text that the user has typed.

    Raises:
        ConfigError: if the text is ambiguous, cannot be read, or has a value that does not fit.
    """
    try:
        if fits(value := read(text)):
            return value
    except AmbiguousError as error:
        raise ConfigError(f"{error}") from None
    except ValueError:
        pass
    raise ConfigError(f"{text!r:.50}: expected {expected}.")


def bits_per_second(text: str) -> float:
    """The bits per second of a text such as ``"25gbit"``.

    Raises:
        ConfigError: if it is not a number with the unit of a rate.

    Example:
        >>> from gossip_hvd.quantities import bits_per_second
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


def _above_zero(read: Callable[[str], float], text: str, examples: str) -> float:
    expected = f"a number above 0 with its unit, such as {examples}"
    return read_in_range(read, text, expected, lambda value: 0 < value < math.inf)


def read_ratio(text: str) -> float:
    """A positive ratio, written as 0.5, 0.5x, 1/2 or 50%."""
    above, slash, below = text.partition("/")
    units = {"[x×]?": "1", "%": "0.01"}
    divisor = _read(below, {"": "1"}, "") if slash else 1.0
    if not (divisor and 1e-9 <= (ratio := _read(above, units, "") / divisor) <= 1e9):
        raise ValueError(f"{text!r:.50}: expected a positive number")
    return ratio


def _read(text: str, units: Mapping[str, str], wanted: str) -> float:
    found = QUANTITY.fullmatch(text) if len(text) < 100 else None
    if found is None:
        raise ValueError(f"{text!r:.50}: expected a number and its unit")
    value = Decimal(found[1]) * _worth(found[2] or wanted, units)
    return float(value / _worth(wanted, units) if wanted else value)


def _worth(unit: str, units: Mapping[str, str]) -> Decimal:
    for spellings, worth in units.items():
        if re.fullmatch(spellings, unit, re.IGNORECASE):
            return Decimal(worth)
    raise ValueError(f"{unit!r}: expected a known unit")


def figure(value: float, digits: int = 4) -> str:
    """A number with so many significant digits; a larger one in full, not as 2.8e+04."""
    text = f"{value:.{digits}g}"
    return f"{value:.0f}" if "e+" in text else text


def in_words(time: float) -> str:
    """A time in the unit that fits it.

    Args:
        time: seconds.

    Example:
        >>> from gossip_hvd.quantities import in_words
        >>> in_words(0.1234), in_words(12.34)
        ('123 ms', '12.3 s')
    """
    if time >= 1:
        return f"{figure(time, 3)} s"
    return f"{figure(time * 1e3, 3)} ms" if time >= 1e-3 else f"{figure(time * 1e6, 3)} µs"


def duration(seconds: float) -> str:
    """A time that a person waits, in whole seconds; from an hour on, in whole minutes.

    Example:
        >>> from gossip_hvd.quantities import duration
        >>> duration(42.4), duration(232), duration(9000)
        ('42 seconds', '3 minutes and 52 seconds', '2 hours and 30 minutes')
    """
    unit = "seconds" if seconds < 3600 else "minutes"
    return humanize.precisedelta(round(seconds), unit, format="%.0f")


def amount(nbytes: float) -> str:
    """Bytes in words, with at most three digits.

    Example:
        >>> from gossip_hvd.quantities import amount
        >>> amount(128), amount(34_816_000)
        ('128 Bytes', '34.8 MB')
    """
    return humanize.naturalsize(nbytes, format="%.3g")


def counted(number: int, what: str) -> str:
    """A number of things in words.

    Example:
        >>> from gossip_hvd.quantities import counted
        >>> counted(1, "rank"), counted(4, "rank")
        ('1 rank', '4 ranks')
    """
    return f"{number} {what}{'s' * (number != 1)}"
