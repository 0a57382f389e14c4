"""Splits text into the terms of a search index.

Python's Unicode tables change between versions, and replicas must agree on every term. So only ASCII characters
separate words, and case is folded with the table below. Any change here changes how the log replays.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

DEFAULT_STOPWORDS: Final = frozenset(
    b"a an and are as at be but by for if in into is it no not of on or such that the their then there these they "
    b"this to was will with".split()
)

_WORD: Final = re.compile(rb"[0-9a-z_\x80-\xff]+")
_ESCAPED_WORD: Final = re.compile(rb"(?:[0-9a-z_\x80-\xff]|\\.)+", re.DOTALL)
_ESCAPE: Final = re.compile(rb"\\(.)", re.DOTALL)

_SEPARATORS: Final = b" \t!\"#$%&'()*+,-./:;<=>?@[]^`{|}~"
_CONTROLS: Final = bytes([*range(9), *range(10, 32), 127])
_TO_SPACES: Final = bytes.maketrans(_SEPARATORS, b" " * len(_SEPARATORS))
_REDIS_WORD: Final = re.compile(rb"(?:[^%b\\]|\\.)+" % re.escape(_SEPARATORS), re.DOTALL)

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


def tokenize(text: bytes, stopwords: frozenset[bytes] = frozenset(), index_format: int = 1) -> list[bytes]:
    """Return the folded words of ``text`` in order, without ``stopwords``.

    In format 1, every ASCII character except letters, digits and ``_`` ends a word, unless a backslash precedes it.
    Format 2 follows Redis: a null byte ends the text, and other control characters, except the tab, are dropped.
    """
    text = fold(text)
    if index_format == 1:
        escaped = b"\\" in text
        words = [_ESCAPE.sub(rb"\1", word) for word in _ESCAPED_WORD.findall(text)] if escaped else _WORD.findall(text)
    elif b"\\" in text:
        words = [word for _, _, word in word_spans(text, index_format)]
    else:
        words = text.partition(b"\0")[0].translate(_TO_SPACES, _CONTROLS).split()
    return [word for word in words if word not in stopwords]


def word_spans(text: bytes, index_format: int) -> Iterator[tuple[int, int, bytes]]:
    """Return each word of ``text`` as its start, its end and its term. Stop words are included."""
    pattern, text = (_ESCAPED_WORD, text.lower()) if index_format == 1 else (_REDIS_WORD, text.partition(b"\0")[0])
    for found in pattern.finditer(text):
        word = _ESCAPE.sub(rb"\1", found[0]) if b"\\" in found[0] else found[0]
        if word := word if index_format == 1 else word.translate(None, _CONTROLS + b"\t"):
            yield found.start(), found.end(), fold(word)
