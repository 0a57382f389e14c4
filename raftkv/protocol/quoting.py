"""Formats byte strings for display."""

from __future__ import annotations

from typing import Final

_NAMED: Final = {0x0A: "\\n", 0x0D: "\\r", 0x09: "\\t", 0x08: "\\b", 0x07: "\\a", 0x22: '\\"', 0x5C: "\\\\"}
_AS_THEY_ARE: Final = range(0x20, 0x7F)


def quote(data: bytes) -> str:
    """Return ``data`` in double quotes and with escapes, as Redis and redis-cli display it."""
    return (
        '"' + "".join([_NAMED.get(one) or (chr(one) if one in _AS_THEY_ARE else f"\\x{one:02x}") for one in data]) + '"'
    )
