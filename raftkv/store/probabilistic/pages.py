"""A byte array of fixed size that is copied one page at a time."""

from __future__ import annotations

from typing import Final

from xxhash import xxh3_128

from raftkv.util.undo import Journaled

PAGE_BITS: Final = 16
PAGE_BYTES: Final = 1 << PAGE_BITS
OFFSET_MASK: Final = PAGE_BYTES - 1
_ZEROS: Final = bytes(PAGE_BYTES)
_PART_BYTES: Final = 256
"""How much a savepoint keeps for one changed byte. A filter scatters its writes, so whole pages would cost too much."""


class Pages(Journaled):
    """A zero-filled byte array whose copies share each page until one of them writes to it.

    Hooks and branches copy a value before a write. With shared pages, that costs little however large the value is.
    """

    __slots__ = ("_owned", "pages", "size")

    def __init__(self, size: int) -> None:
        super().__init__()
        whole, rest = divmod(size, PAGE_BYTES)
        self.size = size
        self.pages: list[bytes | bytearray] = [_ZEROS] * whole
        """The pages, for reading only."""
        if rest:
            self.pages.append(bytes(rest))
        self._owned: dict[int, bytearray] = {}

    def copy(self) -> Pages:
        """Return an array with the same content."""
        other = Pages(0)
        other.size, other.pages = self.size, self.pages.copy()
        self._owned.clear()
        return other

    def _restore(self, before: dict[int, bytes | bytearray], /) -> None:
        for at, part in before.items():
            self.write(at, memoryview(part))

    def _keep(self, before: dict[int, bytes | bytearray], at: int) -> None:
        if (start := at & -_PART_BYTES) not in before:
            before[start] = self.read(start, _PART_BYTES)

    def writable(self, at: int) -> bytearray:
        """Return the page that holds an offset, unshared. The caller may change only the aligned 8 bytes around it."""
        if self._before is not None:
            self._keep(self._before, at)
        page = self._owned.get(number := at >> PAGE_BITS)
        if page is None:
            page = self.pages[number] = self._owned[number] = bytearray(self.pages[number])
        return page

    def put(self, at: int, byte: int) -> None:
        """Set one byte."""
        self.writable(at)[at & OFFSET_MASK] = byte

    def read(self, at: int, size: int) -> bytes | bytearray:
        """Return a copy of a range, which must begin within the array."""
        number, offset = at >> PAGE_BITS, at & OFFSET_MASK
        if offset + size <= PAGE_BYTES:
            return self.pages[number][offset : offset + size]
        return b"".join(self.pages[number : (at + size + OFFSET_MASK) >> PAGE_BITS])[offset : offset + size]

    def write(self, at: int, data: bytes | memoryview) -> None:
        """Overwrite a range, which must lie within the array."""
        rest = memoryview(data)
        if self._before is not None:
            for start in range(at & -_PART_BYTES, at + len(rest), _PART_BYTES):
                self._keep(self._before, start)
        while rest:
            number, offset = at >> PAGE_BITS, at & OFFSET_MASK
            part, rest = bytes(rest[: PAGE_BYTES - offset]), rest[PAGE_BYTES - offset :]
            if len(part) == len(self.pages[number]):
                self.pages[number] = _ZEROS if part == _ZEROS else part
                self._owned.pop(number, None)
            else:
                self.writable(at)[offset : offset + len(part)] = part
            at += len(part)

    def digest(self) -> bytes:
        """Hash the content without copying it."""
        state = xxh3_128()
        for page in self.pages:
            state.update(page)
        return state.digest()
