"""A document as RedisJSON writes it into RDB files: the module's number, and its text as the first field."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.documents.document import Document

MODULE: Final = 7
"""The type of all values of modules."""
STRING_FIELD: Final = 5
_NAME: Final = 0x45E25238DF912C00
"""ReJSON-RL, in six bits a letter; the lowest ten are for the version of the form."""
READABLE: Final = (_NAME | 2, _NAME | 3)
"""The encodings that hold JSON text, which RedisJSON 2 introduced."""
ENCODING_MASK: Final = 0x3FF


def is_redisjson(module: int) -> bool:
    """Whether a module's number is that of RedisJSON, in any encoding."""
    return module & ~ENCODING_MASK == _NAME


def parts(value: Document, length: Callable[[int], bytes]) -> list[bytes]:
    """What follows the key."""
    text = value.text()
    return [length(READABLE[-1]), length(STRING_FIELD), length(len(text)), text, length(0)]
