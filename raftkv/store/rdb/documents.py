"""The RedisJSON encoding of a document in RDB files: the module ID, followed by the JSON text as the first field."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.documents.document import Document

MODULE: Final = 7
"""The RDB type of all module values."""
STRING_FIELD: Final = 5
_NAME: Final = 0x45E25238DF912C00
"""The module ID of ReJSON-RL, at six bits per character. The lowest ten bits hold the encoding version."""
READABLE: Final = (_NAME | 2, _NAME | 3)
"""The encodings that hold JSON text, which RedisJSON 2 introduced."""
ENCODING_MASK: Final = 0x3FF


def is_redisjson(module: int) -> bool:
    """Return whether a module ID belongs to RedisJSON, in any encoding version."""
    return module & ~ENCODING_MASK == _NAME


def parts(value: Document, length: Callable[[int], bytes]) -> list[bytes]:
    """Serialize the part of a document's RDB record that follows the key."""
    text = value.text()
    return [length(READABLE[-1]), length(STRING_FIELD), length(len(text)), text, length(0)]
