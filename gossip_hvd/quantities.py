"""Times, sizes and rates as people write them: 5min, 350 MB, 25Gbps.

Each reader raises ``ValueError`` for a text that it does not know, or that has two meanings.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import Decimal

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


def figure(value: float, digits: int = 4) -> str:
    """A number with so many significant digits; a larger one in full, not as 2.8e+04."""
    text = f"{value:.{digits}g}"
    return f"{value:.0f}" if "e+" in text else text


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
