"""Decodes text files that may start with a byte order mark (BOM) or be saved as UTF-16 or UTF-32."""

from __future__ import annotations

import codecs
from pathlib import Path
from typing import Final

_WIDE_BOMS: Final = (  # UTF-32 first, because its BOM starts with UTF-16's
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
BOM_BYTES: Final = 4


def encoding_of(start: bytes) -> str:
    """Return the encoding that the BOM in the first :data:`BOM_BYTES` bytes indicates, or UTF-8 if there is none."""
    return next((name for mark, name in _WIDE_BOMS if start.startswith(mark)), "utf-8-sig")


def read_text(file: Path) -> str:
    """Read a text file and strip its BOM. Raises OSError, or ValueError if the file cannot be decoded."""
    data = file.read_bytes()
    return data.decode(encoding_of(data))


class Utf8Stream:
    """A stream filter that strips a BOM and transcodes UTF-16 and UTF-32 to UTF-8. Other bytes pass unchanged."""

    def __init__(self) -> None:
        self._start = b""
        """The first bytes, buffered until there are enough to detect a BOM."""
        self._decoder: codecs.IncrementalDecoder | None = None
        self._begun = False

    def feed(self, data: bytes) -> bytes:
        """Return the output for the next chunk of input. Pass empty ``data`` at the end of the stream."""
        if not self._begun:
            self._start += data
            if data and len(self._start) < BOM_BYTES:
                return b""
            data, self._start, self._begun = self._start, b"", True
            if (encoding := encoding_of(data)) != "utf-8-sig":
                self._decoder = codecs.getincrementaldecoder(encoding)()
            else:
                data = data.removeprefix(codecs.BOM_UTF8)
        return data if self._decoder is None else self._decoder.decode(data, final=not data).encode()
