"""Formats numbers, durations and client values as short text."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from typing import Any, Final

VALUE_CHARACTERS: Final = 48
"""The maximum number of characters shown of a value. A longer value is truncated and its length is given."""
VALUES_SHOWN: Final = 3
"""The maximum number of elements shown of a list."""
TEXT_CHARACTERS: Final = 400
"""The maximum number of characters shown of a reason or an error, which may contain a large value."""
_UNITS: Final = ((1.0, "s"), (1e-3, "ms"), (1e-6, "µs"))


def format_number(value: float) -> str:
    """Format a number with thousands separators, such as 1,234,567."""
    return f"{value:,.0f}"


def format_count(count: int, one: str, many: str = "") -> str:
    """Format a count with a singular or plural noun, such as ``1 node`` or ``3 nodes``."""
    return f"{format_number(count)} {one if count == 1 else many or one + 's'}"


def format_duration(seconds: float | None) -> str:
    """Format a duration with two or three significant digits."""
    if seconds is None:
        return "not measured"
    if not math.isfinite(seconds):
        return "unbounded"
    if seconds >= 120:
        minutes, rest = divmod(round(seconds), 60)
        return f"{minutes} min {rest} s" if minutes < 60 else f"{minutes // 60} h {minutes % 60} min"
    unit, name = next((unit for unit in _UNITS if abs(seconds) >= unit[0]), _UNITS[-1] if seconds else _UNITS[0])
    value = round(seconds / unit, 6)
    return f"{value:.{0 if value >= 100 or value == int(value) else 1 if value >= 10 else 2}f} {name}"


def format_setting(value: Any) -> str:
    """Format a setting or a version: a string unchanged, and any other value as JSON."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def truncate(text: str) -> str:
    """Truncate a long text and append its length."""
    return (
        text if len(text) <= TEXT_CHARACTERS else f"{text[:TEXT_CHARACTERS]}… ({format_number(len(text))} characters)"
    )


def format_value(value: Any, at: int | None = None) -> str:
    """Format a value that a client wrote or read. For a long list, ``at`` is the index to show."""
    if value is None:
        return "nothing"
    if isinstance(value, list | tuple):
        return _format_list(value, at)
    text = json.dumps(value, ensure_ascii=False, default=str)
    if len(text) <= VALUE_CHARACTERS:
        return text
    rest = f"{format_number(len(value))} characters" if isinstance(value, str) else "shortened"
    return f"{text[:VALUE_CHARACTERS]}… ({rest})"


def _format_list(values: Sequence[Any], at: int | None) -> str:
    if len(values) <= VALUES_SHOWN:
        return f"[{', '.join(map(format_value, values))}]"
    middle = len(values) if at is None else at  # most replies concern the latest elements
    first = max(0, min(middle - VALUES_SHOWN // 2, len(values) - VALUES_SHOWN))
    last = first + VALUES_SHOWN
    inside = ", ".join(map(format_value, values[first:last]))
    return (
        f"[{'…, ' if first else ''}{inside}{', …' if last < len(values) else ''}] ({format_number(len(values))} values)"
    )
