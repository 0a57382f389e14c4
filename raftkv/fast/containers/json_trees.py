"""Adds values to a parsed JSON document and takes them out, with their memory sizes in 64-bit CPython 3.11.

Sizes are computed from lengths rather than measured, because replicas must agree regardless of their Python version and
allocation history. ``json_trees.c`` has the same formulas.

The objects of a document share their member names. ``names`` maps each name to the shared string, and ``uses`` to the
number of members that have it.
"""

from __future__ import annotations

from typing import Any


def block(size: int) -> int:
    """Round a size up to the allocator's 16-byte granularity."""
    return (size + 15) & ~15


def shallow_size(value: Any) -> int:
    """Return the memory size of a JSON value in bytes, excluding its children.

    Small integers, single ASCII characters, booleans and null count as 0, because CPython shares one object for each.
    """
    kind = type(value)
    if kind is str:
        if value.isascii():
            return block(49 + len(value)) if len(value) > 1 else 0
        return block(72 + (len(value) + 1) * _width(value))
    if kind is int:
        return 0 if -5 <= value <= 256 else 32
    if kind is dict:
        return _dict_bytes(len(value))
    if kind is list:
        return 64 + block(8 * len(value))
    return 32 if kind is float else 0


def _width(text: str) -> int:
    """Return the bytes per character that CPython uses for a string, which depends on its widest character."""
    if len(text.encode("latin-1", "ignore")) == len(text):
        return 1
    return 2 if len(text.encode("utf-16-le")) == 2 * len(text) else 4


def _dict_bytes(count: int) -> int:
    if count <= 5:
        return 192 if count else 64
    slots = 1 << ((3 * count - 1) // 2).bit_length()  # at most two thirds are used
    return 96 + slots * (1 if slots <= 1 << 7 else 2 if slots <= 1 << 15 else 4) + 16 * (2 * slots // 3)


class _Tally:
    __slots__ = ("names", "size", "strings", "uses")

    def __init__(self, names: dict[str, str], uses: dict[str, int]) -> None:
        self.names, self.uses = names, uses
        self.size = self.strings = 0

    def adopt(self, value: Any) -> Any:
        self.size += shallow_size(value)
        if type(value) is dict:
            return {self._share_name(name): self.adopt(item) for name, item in value.items()}
        if type(value) is list:
            return [self.adopt(item) for item in value].copy()  # copy() drops the list's spare capacity
        self.strings += type(value) is str and len(value) > 1
        return chr(ord(value)) if type(value) is str and len(value) == 1 else value  # the shared object

    def release(self, value: Any) -> None:
        self.size += shallow_size(value)
        if type(value) is dict:
            for name, item in value.items():
                self._release_name(name)
                self.release(item)
        elif type(value) is list:
            for item in value:
                self.release(item)
        self.strings += type(value) is str and len(value) > 1

    def _share_name(self, name: str) -> str:
        if name in self.uses:
            self.uses[name] += 1
            return self.names[name]
        self.names[name], self.uses[name] = name, 1
        self.size += shallow_size(name)
        return name

    def _release_name(self, name: str) -> None:
        self.uses[name] -= 1
        if not self.uses[name]:
            del self.names[name], self.uses[name]
            self.size += shallow_size(name)


def adopt_json(value: Any, names: dict[str, str], uses: dict[str, int], /) -> tuple[Any, int, int]:
    """Return a deep copy of ``value`` for a document, the bytes that it adds, and its number of unshared strings."""
    tally = _Tally(names, uses)
    return tally.adopt(value), tally.size, tally.strings


def copy_json(value: Any, /) -> Any:
    """Return a copy that shares everything but the containers."""
    if type(value) is dict:
        return {name: copy_json(item) for name, item in value.items()}
    return [copy_json(item) for item in value].copy() if type(value) is list else value


def release_json(value: Any, names: dict[str, str], uses: dict[str, int], /) -> tuple[int, int]:
    """Undo :func:`adopt_json`. Return the bytes and the strings that the document loses."""
    tally = _Tally(names, uses)
    tally.release(value)
    return tally.size, tally.strings
