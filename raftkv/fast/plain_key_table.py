"""The keys of one hash slot, in Python. ``key_table.h`` stores each key with its deadline and value in one allocation."""

from __future__ import annotations

import marshal
from binascii import crc_hqx
from collections.abc import Iterator
from sys import getsizeof
from typing import Any, Final

from raftkv.fast.containers.crc_index import CrcIndexed
from raftkv.fast.containers.positions import Positions

_MARSHAL_VERSION: Final = 2
_TAG_START: Final = ord("{")
COPY_BYTES_MAX: Final = 16 * 1024 * 1024
"""The most that :meth:`KeyTable.detach` copies. A larger slot consists of a few large values, so reading it directly
causes little copy-on-write.
"""


def key_slot(key: bytes, /) -> int:
    """Return the hash slot of ``key``, like :func:`raftkv.protocol.slots.key_slot`, which clients use."""
    if _TAG_START in key:
        tag, closed, _ = key.partition(b"{")[2].partition(b"}")
        key = tag if tag and closed else key
    return crc_hqx(key, 0) & 0x3FFF


class KeyTable(CrcIndexed):
    """Maps keys to values and optional deadlines, in insertion order. A deadline of 0 counts as none.

    The C type returns a new object for a short string each time, so compare strings with :meth:`shares`, not ``is``.
    """

    __slots__ = ("_crc_index", "_deadlines", "_holds", "_is_frozen", "_positions", "_values")

    def __init__(self, *, frozen: bool = False) -> None:
        """A ``frozen`` table stays empty, so that all unused slots can share it."""
        self._values: dict[bytes, Any] = {}
        self._deadlines: dict[bytes, int] = {}
        self._is_frozen = frozen
        self._holds = 0
        self._crc_index = None
        self._positions: Positions | None = None

    def __len__(self) -> int:
        return len(self._values)

    def __contains__(self, key: object, /) -> bool:
        return key in self._values

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._values)

    def __sizeof__(self) -> int:
        return getsizeof(self._values) + getsizeof(self._deadlines)

    @property
    def expiring(self) -> int:
        """The number of keys that have a deadline."""
        return len(self._deadlines)

    # ------------------------------------------------------------ reading
    def get(self, key: bytes, /) -> Any:
        return self._values.get(key)

    def deadline(self, key: bytes, /) -> int | None:
        return self._deadlines.get(key)

    def values(self) -> Iterator[Any]:
        return iter(self._values.values())

    def items(self) -> Iterator[tuple[bytes, Any]]:
        return iter(self._values.items())

    def deadlines(self) -> dict[bytes, int]:
        """Return a copy of the deadlines, in the order of the keys."""
        deadlines = self._deadlines
        return {key: deadlines[key] for key in self._values if key in deadlines} if deadlines else {}

    def detach(self) -> dict[bytes, Any]:
        """Return the keys and values, as far as possible as copies made without touching the reference counts of the
        originals. The caller must not change the result.

        This saves memory in the forked child that writes a snapshot. There, each reference count update triggers
        copy-on-write of a page, so visiting every key would double memory use. The C method copies strings and
        containers. This one copies a slot of strings, with an old :mod:`marshal` format that changes no reference counts.
        """
        try:
            raw = marshal.dumps(self._values, _MARSHAL_VERSION)
        except ValueError:  # some value is not a string
            return self._values
        copied = self._values
        if len(raw) <= COPY_BYTES_MAX:
            copied = marshal.loads(raw)  # noqa: S302 -- bytes that this method just produced
        return copied

    # ------------------------------------------------------------ sharing
    def copy(self) -> KeyTable:
        """Return an independent table that is neither frozen nor held. The two share the values."""
        self._sort()
        copied = KeyTable()
        copied._values, copied._deadlines = self._values.copy(), self._deadlines.copy()
        return copied

    def shares(self, other: KeyTable, key: bytes, /) -> bool:
        """Return whether both tables hold the value at ``key`` in the same memory. In C, a short string that gets
        another deadline is no longer shared.
        """
        return self._values.get(key, self) is other._values.get(key)

    def put_shared(self, other: KeyTable, key: bytes, /) -> None:
        """Take over the value and the deadline of a key that ``other`` has."""
        self.put(key, other._values[key])
        self.set_deadline(key, other.deadline(key))

    # ------------------------------------------------------------ changing
    def put(self, key: bytes, value: Any, /) -> bool:
        """Store a value, keeping the key's deadline and position. Return whether the key is new."""
        if self._is_frozen:
            raise TypeError("the table of unused slots cannot be changed")
        is_new = key not in self._values
        self._values[key] = value
        if is_new and self._positions is not None:
            self._positions.append(key)
        if is_new and self._crc_index is not None:
            self._index_name(key)
        return is_new

    def set_deadline(self, key: bytes, at_ms: int | None, /) -> int | None:
        """Replace the deadline of a key, and return the old one. Raises KeyError if the key is missing."""
        if key not in self._values:
            raise KeyError(key)
        if at_ms and not -(1 << 63) <= at_ms < 1 << 63:
            raise OverflowError("a deadline must fit into 64 bits")
        before = self._deadlines.pop(key, None)
        if at_ms:
            self._deadlines[key] = at_ms
        return before

    def patch(self, key: bytes, size: int, parts: list[tuple[int, bytes]], /) -> int:
        """Write ``parts`` at their offsets into the string at ``key``, and return the string's length.

        The string is first zero-padded to at least ``size`` bytes, within which all parts must fit. The Python version
        always copies the string. The C version changes a long one in place, unless something else refers to it.
        """
        if type(self._values[key]) is not bytes:
            raise TypeError("there is no string at this key")
        if any(at < 0 or at + len(part) > size for at, part in parts):
            raise ValueError("a part does not fit")
        buffer = bytearray(self._values[key])
        buffer += bytes(max(size - len(buffer), 0))
        for at, part in parts:
            buffer[at : at + len(part)] = part
        self._values[key] = bytes(buffer)
        return len(buffer)

    def pop(self, key: bytes, /) -> Any:
        """Remove a key with its deadline, and return its value. Raises KeyError if the key is missing."""
        self._deadlines.pop(key, None)
        if self._positions is not None:
            del self._positions[key]
        return self._values.pop(key)

    def release(self, limit: int, /) -> int:
        """Remove the last ``limit`` keys of a discarded table, and return their number. Add no key afterwards."""
        count = max(min(limit, len(self._values)), 0)
        for _ in range(count):
            key = self._values.popitem()[0]
            self._deadlines.pop(key, None)
            if self._positions is not None:
                del self._positions[key]
        return count

    # ------------------------------------------------------------ positions
    def hold_positions(self) -> None:
        """Keep every :meth:`position` valid until the matching :meth:`release_positions`. Holds nest."""
        self._holds += 1

    def release_positions(self) -> None:
        """End one hold. The keys of :meth:`put_at` are in their old order from now on at the latest."""
        if not self._holds:
            raise ValueError("the positions are not held")
        self._holds -= 1
        self._sort()

    def position(self, key: bytes, /) -> int:
        """Return a key's place in the order, which is local to this table. Raises KeyError if the key is missing."""
        if self._positions is None:
            self._positions = Positions(self._values)
        return self._positions[key]

    def put_at(self, position: int, key: bytes, value: Any, at_ms: int | None, /) -> None:
        """Put an absent key back at the position that it had while positions were held."""
        if not self._holds or self._positions is None or key in self._values:
            raise ValueError("the key was not removed from this position")
        self.put(key, value)
        self._positions.put_back(key, position)
        self.set_deadline(key, at_ms)

    def _sort(self) -> None:
        if self._positions is not None:
            self._positions.sort(self._values)
