"""Writes and reads the text of a large JSON document in pieces, whose concatenation is that of :func:`text.write`.

A piece is a run of small items or members, a run of the characters of a long string, the name of a large member with its
colon, or one of the characters ``[]{}",``. No piece of one kind can be mistaken for another.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from io import BytesIO
from typing import Any, Final

from raftkv.documents import text
from raftkv.errors import LimitError

PIECE_BYTES: Final = 256 * 1024
_VALUE_BYTES: Final = 16
_EXPANSION_MAX: Final = 40
"""The memory of writing a character at once: an escape has six, and the text takes up to four bytes for each, and copies."""
_UNKNOWN_SIZE: Final = 1 << 50
_SPLIT_TYPES: Final = frozenset({str, list, dict})
_CLOSING: Final = {b"[": b"]", b"{": b"}", b'"': b'"'}


def _size(value: Any) -> int:
    """Estimate the length of a value's text, and stop once it exceeds a piece."""
    found, size = [value], _VALUE_BYTES
    for item in found:
        kind = type(item)
        if kind is str:
            size += len(item)
        elif kind is list or kind is dict:
            if (size := size + _VALUE_BYTES * len(item)) > PIECE_BYTES:
                break
            found += item if kind is list else (*item, *item.values())
    return size


def write(
    value: Any, require: Callable[[int], object], size: int = 0, at_once: Callable[[Any], bytes] = text.write
) -> bytes:
    """Serialize a value. Unless it is small, first pass the memory for that to ``require``, which raises LimitError.

    Pieces are several times slower, so they are used only if the worst case does not fit. ``size`` is an upper bound on
    the value's characters, if one is known.
    """
    if type(value) not in _SPLIT_TYPES or (size or _size(value)) <= PIECE_BYTES:
        return at_once(value)
    with suppress(LimitError):
        require(_EXPANSION_MAX * (size or _UNKNOWN_SIZE))
        return at_once(value)
    written = BytesIO()  # which grows in place, and gives up its buffer without a copy
    for piece in split(value):
        require(text.REPLY_COPIES * (written.tell() + len(piece)))
        written.write(piece)
    return written.getvalue()


def split(value: Any) -> Iterator[bytes]:
    """Yield the pieces of a string, an array or an object."""
    opening = text.write(type(value)())[:1]
    yield opening
    if type(value) is str:
        yield from (text.write(value[at : at + PIECE_BYTES])[1:-1] for at in range(0, len(value), PIECE_BYTES))
    else:
        for number, pieces in enumerate(_runs(value)):
            yield from (b",",) if number else ()
            yield from pieces
    yield _CLOSING[opening]


def _runs(container: Any) -> Iterator[Iterator[bytes]]:
    """Yield the pieces of each large item, and of each run of small ones."""
    is_object, run, total = type(container) is dict, list[Any](), 0
    for entry in container.items() if is_object else container:
        name, item = entry if is_object else ("", entry)
        size = _size(item)
        if run and total + size > PIECE_BYTES:
            yield iter([text.write(type(container)(run))[1:-1]])
            run, total = [], 0
        if size > PIECE_BYTES:
            yield _member(name, item) if is_object else split(item)
        else:
            run.append(entry)
            total += size + len(name)
    if run:
        yield iter([text.write(type(container)(run))[1:-1]])


def _member(name: str, value: Any) -> Iterator[bytes]:
    yield text.write(name) + b":"
    yield from split(value)


def begin(opening: bytes) -> Generator[None, bytes, Any]:
    """Take the first piece of a value. Return an empty container for :func:`fill`, or a string after its last piece."""
    if opening != b'"':
        return text.parse(opening + _CLOSING[opening])
    runs = []
    while (piece := (yield)) != b'"':
        runs.append(text.parse(b'"%b"' % piece))
    return "".join(runs)


def fill(container: Any, extend: Callable[[Any, Any], None]) -> Generator[None, bytes, None]:
    """Take the remaining pieces of a value from :func:`begin`. ``extend`` adds a copy of a list or dict to a container."""
    if type(container) is str:
        return
    opening = b"{" if type(container) is dict else b"["
    while (piece := (yield)) != _CLOSING[opening]:
        if opening == b"[" and piece in _CLOSING:
            extend(container, [(yield from begin(piece))])
            yield from fill(container[-1], extend)
        elif opening == b"{" and piece.endswith(b":"):
            (name,) = text.parse(b"{%b0}" % piece)
            extend(container, {name: (yield from begin((yield)))})
            yield from fill(container[name], extend)
        elif piece != b",":
            extend(container, text.parse(opening + piece + _CLOSING[opening]))
