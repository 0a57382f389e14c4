"""Splits text into the terms of a search index.

Python's Unicode tables change between versions, and replicas must agree on every term. So only ASCII characters
separate words, and case is folded with the table below. Words are not stemmed. Any change here changes how the log
replays.
"""

from __future__ import annotations

import re
from typing import Final

DEFAULT_STOPWORDS: Final = frozenset(
    b"a an and are as at be but by for if in into is it no not of on or such that the their then there these they "
    b"this to was will with".split()
)

_WORD: Final = re.compile(rb"[0-9a-z_\x80-\xff]+")
_ESCAPED_WORD: Final = re.compile(rb"(?:[0-9a-z_\x80-\xff]|\\.)+", re.DOTALL)
_ESCAPE: Final = re.compile(rb"\\(.)", re.DOTALL)

_SHIFTED: Final = (
    *((0xC0, 0xD6, 32), (0xD8, 0xDE, 32), (0x130, 0x130, -199), (0x178, 0x178, -121)),
    *((0x386, 0x386, 38), (0x388, 0x38A, 37), (0x38C, 0x38C, 64), (0x38E, 0x38F, 63)),
    *((0x391, 0x3A1, 32), (0x3A3, 0x3AB, 32), (0x3C2, 0x3C2, 1)),
    *((0x400, 0x40F, 80), (0x410, 0x42F, 32)),
)
"""Ranges of Latin, Greek and Cyrillic letters, as (first, last, distance to the folded letter)."""
_PAIRED: Final = (
    *((0x100, 0x12F), (0x132, 0x137), (0x139, 0x148), (0x14A, 0x177), (0x179, 0x17E)),
    *((0x1A0, 0x1A1), (0x1AF, 0x1B0), (0x218, 0x21B), (0x1E00, 0x1E95), (0x1EA0, 0x1EFF)),
    *((0x460, 0x481), (0x48A, 0x4BF), (0x4D0, 0x52F)),
)
"""Ranges in which each capital letter is followed by its small letter."""
_FOLDED: Final = {
    **{code: code + distance for first, last, distance in _SHIFTED for code in range(first, last + 1)},
    **{code: code + 1 for first, last in _PAIRED for code in range(first, last, 2)},
}


def fold(text: bytes) -> bytes:
    """Return UTF-8 ``text`` with its Latin, Greek and Cyrillic letters in lower case. Invalid bytes are kept."""
    text = text.lower()
    if text.isascii():
        return text
    return text.decode(errors="surrogateescape").translate(_FOLDED).encode(errors="surrogateescape")


def tokenize(text: bytes, stopwords: frozenset[bytes] = frozenset()) -> list[bytes]:
    """Return the folded words of ``text`` in order, without ``stopwords``.

    Every ASCII character except letters, digits and ``_`` ends a word, unless a backslash precedes it.
    """
    text = fold(text)
    words = (
        [_ESCAPE.sub(rb"\1", word) for word in _ESCAPED_WORD.findall(text)] if b"\\" in text else _WORD.findall(text)
    )
    return [word for word in words if word not in stopwords]
