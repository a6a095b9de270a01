"""Writes values as JSON, and checks the types of values that were read.

Every function that checks returns the value, or raises ``ValueError`` that says what was found and
what was expected. The caller adds where: the file, the line or the rank that sent it.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from typing import Any

LARGEST = 1 << 62
"""The largest whole number that is accepted by default."""


def as_json(values: Any, indent: int | None = None) -> str:
    """The JSON text of values; null for NaN and infinity, which JSON does not have."""
    separators = (",", ":") if indent is None else None
    try:
        return json.dumps(values, allow_nan=False, indent=indent, separators=separators)
    except ValueError:
        return json.dumps(_with_null(values), indent=indent, separators=separators)


def _with_null(value: Any) -> Any:
    """The same values with None for numbers that are not finite."""
    if isinstance(value, dict):
        return {key: _with_null(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return [_with_null(part) for part in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def parsed(text: str | bytes) -> Any:
    """The values of a JSON text.

    Raises:
        ValueError: if the text is not JSON, or is nested too deeply.
    """
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("nested too deep") from None
    except ValueError as error:
        raise ValueError(f"no JSON: {error!s:.200}") from None


def whole(value: Any, least: int = 0, most: int = LARGEST) -> int:
    """A whole number from ``least`` to ``most``; True and False are refused."""
    if type(value) is not int or not least <= value <= most:
        raise _wrong(value, f"a whole number from {least} to {most}")
    return value


def number(value: Any) -> float:
    """A floating-point number, which may be an infinity or a NaN."""
    if type(value) is not float:
        raise _wrong(value, "a number")
    return value


def finite(value: Any, most: float = LARGEST) -> float:
    """A finite number, whole or not, whose absolute value is at most ``most``."""
    if type(value) not in (int, float) or abs(value) > most or not math.isfinite(value):
        raise _wrong(value, "a number")
    return float(value)


def text(value: Any) -> str:
    """A string."""
    if not isinstance(value, str):
        raise _wrong(value, "a text")
    return value


def one_of(value: Any, known: Sequence[str]) -> str:
    """One of the known strings."""
    if value not in known:
        raise _wrong(value, f"one of {', '.join(known)}")
    return str(value)


def items(value: Any, length: int | None = None, most: int | None = None) -> list[Any]:
    """A list of exactly ``length`` or at most ``most`` items."""
    if not isinstance(value, list) or (length is not None and len(value) != length):
        raise _wrong(value, "a list" if length is None else f"a list of {length}")
    if most is not None and len(value) > most:
        raise ValueError(f"a list of {len(value)}, where at most {most} are possible")
    return value


def entries(value: Any) -> dict[str, Any]:
    """A dictionary."""
    if not isinstance(value, dict):
        raise _wrong(value, "a dictionary")
    return value


def _wrong(value: Any, wanted: str) -> ValueError:
    return ValueError(f"{value!r:.40} in place of {wanted}")
