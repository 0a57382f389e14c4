"""Pages: the parts of a large collection that have moved to the disk tier, while the collection stays in its table.

A page never changes. Reading one leaves it on disk, and editing one replaces it by a new page, so no command brings more
than a few into memory. Copies, branches and undo logs share pages, and a page's record is deleted with its last reference.

As with cold values (:mod:`raftkv.store.cold`), each replica has its own pages, and no logged result may reveal them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import count
from typing import Any, Final, Protocol, TypeAlias, TypeVar
from weakref import WeakValueDictionary, ref

from raftkv.fast import ColdValue

T = TypeVar("T")

PAGE_BYTES: Final = 32 * 1024
"""A page ends with the element that brings it to this size. Smaller ones are quicker to read, but take more memory."""
SHORT_PAGE_SHARE: Final = 8
"""A collection that cannot fill a page makes one of at least this fraction."""
_OVERHEAD_BYTES: Final = 256
"""The memory of a page that is on disk, with its stub and its entry in the collection."""
_UNWRITTEN_BYTES_MAX: Final = 4 * 1024 * 1024
_WRITE_BYTES: Final = 1024 * 1024
_DECODED_PAGES: Final = 16
_DECODED_BYTES_MAX: Final = 8 * PAGE_BYTES


class RecordStore(Protocol):
    """The part of :class:`raftkv.store.cold.ColdStore` that holds pages."""

    @property
    def record_bytes_max(self) -> int: ...
    def write_records(self, records: Sequence[bytes]) -> list[ColdValue]: ...
    def read(self, stubs: Sequence[ColdValue]) -> list[bytes]: ...
    def read_in_turn(self, records: Iterable[bytes | ColdValue]) -> Iterator[bytes]: ...
    def try_writing(self, write: Callable[[], object]) -> None: ...


class Pageable(Protocol):
    """A collection that can keep elements in pages. Moving them is no change, even if it ends in a MemoryError, and no
    savepoint may be open meanwhile.
    """

    @property
    def paged_length(self) -> int:
        """The number of elements in pages."""

    @property
    def paged_bytes(self) -> int:
        """The part of ``measure_memory`` that stands for pages. It is 0 only if there are none."""

    def fixed_bytes(self) -> int:
        """Return about how much memory would remain if all possible elements were in pages."""

    def page_out(self, pager: Pager, wanted: int) -> int:
        """Move elements into pages, and return the memory freed. It is less than ``wanted`` if no more can move."""

    def page_in(self) -> None:
        """Bring one page back into memory. There must be one."""


class PageMiss(BaseException):
    """Unwinds a read that can run again once a record has been fetched. See :attr:`Pager.defers`."""

    def __init__(self, stub: ColdValue) -> None:
        self.stub = stub


class Page:
    """A byte string that is on disk, or on its way there."""

    __slots__ = ("__weakref__", "_decoded", "_store", "is_movable", "pager", "record")

    def __init__(self, pager: Pager, record: bytes) -> None:
        self.pager, self._store = pager, pager.store
        self.record: bytes | ColdValue = record
        """Its ``len`` is the page's size in either form."""
        self.is_movable = len(record) <= self._store.record_bytes_max
        self._decoded: Any = None
        pager.add(self)

    def __del__(self) -> None:
        self.pager.count -= 1
        if type(self.record) is bytes:
            self.pager.resident_bytes -= len(self.record)
            self.pager.unwritten_bytes -= len(self.record) * self.is_movable
        else:
            self.pager.stubs -= 1

    def read(self) -> bytes:
        if isinstance(stub := self.record, bytes):
            return stub
        if (fetched := self.pager.fetched.get(stub)) is not None:
            return fetched
        if self.pager.defers and stub.size <= _DECODED_BYTES_MAX:
            raise PageMiss(stub)
        return self._store.read((stub,))[0]

    def decoded(self, decode: Callable[[bytes], T]) -> T:
        """Return the contents, which must not be changed. Those of the latest pages are kept for sequential readers."""
        found: T | None = self._decoded
        if found is None:
            found = decode(self.read())
            if len(self.record) <= _DECODED_BYTES_MAX:
                self._decoded, recent = found, self.pager.decoded
                recent.append(ref(self))
                if len(recent) > _DECODED_PAGES and (oldest := recent.popleft()()) is not None:
                    oldest._decoded = None
        return found


class Pager:
    """Writes the new pages of one store in batches, and counts their memory."""

    def __init__(self, store: RecordStore) -> None:
        self._store = ref(store)  # without a cycle, its files are deleted with its last value
        self.page_bytes = PAGE_BYTES
        self.count = self.stubs = 0
        """The number of pages, and of those that are on disk."""
        self.resident_bytes = 0
        """The size of the others. They wait for :meth:`flush`, or hold an element that is too large to move."""
        self.unwritten_bytes = 0
        """The part of that which waits."""
        self.decoded: deque[ref[Page]] = deque()
        self.defers = False
        """Set while a read outside the log runs that gets :class:`PageMiss` instead of waiting for the disk."""
        self.fetched: Mapping[ColdValue, bytes] = {}
        """The records of such reads, while they run again."""
        self._unwritten: WeakValueDictionary[int, Page] = WeakValueDictionary()
        self._numbers = count()
        self._added_bytes = 0

    @property
    def store(self) -> RecordStore:
        store = self._store()
        assert store is not None
        return store

    @property
    def memory(self) -> int:
        return self.count * _OVERHEAD_BYTES + self.resident_bytes

    @property
    def is_due(self) -> bool:
        """Whether a batch of pages waits for :meth:`flush`."""
        return self._added_bytes >= _WRITE_BYTES

    def add(self, page: Page) -> None:
        """Take a new page. A command that makes many waits for the disk here, and on a full one they stay in memory."""
        self.count += 1
        self.resident_bytes += (size := len(page.record))
        self.unwritten_bytes += size * page.is_movable
        if self._added_bytes > _UNWRITTEN_BYTES_MAX:
            self.store.try_writing(self.flush)
            self._added_bytes = 0
        if page.is_movable:
            self._unwritten[next(self._numbers)] = page
            self._added_bytes += size

    def flush(self) -> None:
        """Write the new pages. Raises the engine's OSError, after which a later call goes on."""
        while self._unwritten:
            batch, size = {}, 0
            for number, page in self._unwritten.items():
                batch[number], size = page, size + len(page.record)
                if size >= _WRITE_BYTES:
                    break
            stubs = self.store.write_records([page.read() for page in batch.values()])
            for (number, page), stub in zip(batch.items(), stubs, strict=True):
                page.record = stub
                del self._unwritten[number]
            self.stubs += len(stubs)
            self.resident_bytes -= size
            self.unwritten_bytes -= size
        self._added_bytes = 0


PagerIfFull: TypeAlias = Callable[[int], Pager | None]
"""Tells a collection that is being loaded where to put elements, unless memory has room for that many more bytes."""


def read_pages(pages: Sequence[Page]) -> Iterator[bytes]:
    """Return the records of many pages, which are read in batches."""
    return pages[0].pager.store.read_in_turn(page.record for page in pages) if pages else iter(())
