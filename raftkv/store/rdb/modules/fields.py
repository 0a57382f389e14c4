"""Reads the tagged fields in which a Redis module saves its data."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, TypeVar

from raftkv.store.rdb.primitives import MODULE_END, MODULE_STRING, Reader

_T = TypeVar("_T")
_UNSIGNED: Final = 2
_DOUBLE: Final = 4
_DOUBLE_BYTES: Final = struct.Struct("<d")


class Fields:
    """The fields of one module value. Methods raise ImportedFileError if the next field is of another kind."""

    __slots__ = ("_what", "reader")

    def __init__(self, reader: Reader, what: str) -> None:
        self.reader = reader
        self._what = what

    def damaged(self, reason: str) -> Exception:
        """Return the error for a value that its module cannot have written."""
        return self.reader.error_here(f"{self._what} is damaged: {reason}")

    def _expect(self, tag: int, kind: str) -> None:
        if self.reader.length() != tag:
            raise self.damaged(f"{kind} is missing")

    def unsigned(self) -> int:
        self._expect(_UNSIGNED, "an integer")
        return self.reader.length()

    def signed(self) -> int:
        number = self.unsigned()
        return number - (number >> 63 << 64)

    def choice(self, names: Sequence[_T], what: str) -> _T:
        """Read the number of one of ``names``."""
        if (number := self.unsigned()) >= len(names):
            raise self.damaged(f"there is no {what} {number}")
        return names[number]

    def count(self, limit: int, what: str) -> range:
        """Read the length of a list that the module limits."""
        if (number := self.unsigned()) > limit:
            raise self.damaged(f"it declares {number} {what}")
        return range(number)

    def double(self) -> float:
        self._expect(_DOUBLE, "a number")
        number: float = _DOUBLE_BYTES.unpack(self.reader.take(_DOUBLE_BYTES.size))[0]
        return number

    def string(self) -> bytes:
        self._expect(MODULE_STRING, "a string")
        return self.reader.string()

    def text(self) -> bytes:
        """Read a string that was saved with its terminating zero."""
        return self.string().removesuffix(b"\0")

    def end(self) -> None:
        self._expect(MODULE_END, "the end marker")

    def leave_out(self, kind: str) -> None:
        """Report the value as unsupported, and skip the rest of it."""
        self.reader.report_unsupported(kind)
        self.reader.skip_module_fields()
