"""Formats byte strings for display."""

from __future__ import annotations

from typing import Final

_ESCAPES: Final = {0x0A: "\\n", 0x0D: "\\r", 0x09: "\\t", 0x08: "\\b", 0x07: "\\a", 0x22: '\\"', 0x5C: "\\\\"}
_PRINTABLE: Final = range(0x20, 0x7F)
_TEXTS: Final = [_ESCAPES.get(item) or (chr(item) if item in _PRINTABLE else f"\\x{item:02x}") for item in range(256)]


def quote(data: bytes) -> str:
    """Return ``data`` in double quotes and with escapes, as Redis and redis-cli display it."""
    return f'"{data.decode("latin-1").translate(_TEXTS)}"'
