"""Cold values: values that have moved to a local store on disk, and left a stub (``ColdValue``) in their slot's table.

A record is the packed value under a new id, and never changes. Loading a value replaces its stub in place, and freeing
a stub queues its record for deletion. Neither spilling nor loading is a change to the key, and each replica decides on
its own which values are cold. So no logged result may depend on where a value is.

Every read is verified, because snapshots copy records without decoding them. A string's digest is that of its record.
The record of any other value is stored with a checksum at its end.

The store is disposable. The log and the snapshots are the only durable state, and a restart refills it from them.
"""

from __future__ import annotations

import errno
import sys
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count
from typing import Any, Final, NamedTuple, NoReturn, Protocol, TypeVar

from xxhash import xxh3_64_digest, xxh3_64_intdigest

from raftkv.errors import ColdReadError
from raftkv.fast import ColdTotals, ColdValue
from raftkv.store.pages import Pager
from raftkv.store.value_types.registry import BY_CLASS, BY_NUMBER, value_type_of

T = TypeVar("T")

SPILL_BYTES_MIN: Final = 256
"""Spilling a smaller string frees too little memory to pay for a disk read."""
RECORD_BYTES_MAX: Final = 64 * 1024 * 1024
"""A larger value stays in memory, because copying it would stall the node."""
SPILL_COPIES: Final = 8
"""Loading, changing and spilling a value briefly takes this many times its size, mostly inside the engine."""
KEY_BYTES_MAX: Final = 4000
"""The value of a longer key stays in memory, because a stub cannot account for such a name."""
CHECKSUM_BYTES: Final = 8
BATCH_BYTES: Final = 1024 * 1024
BATCH_RECORDS: Final = 1024
"""The size of one read when many values are read in turn."""
READ_AHEAD_BYTES: Final = 6 * BATCH_BYTES
READ_AHEAD_BATCHES: Final = 16


class Engine(Protocol):
    """Stores records by id. All methods raise OSError, and must be safe to call from any thread."""

    def write(self, records: Sequence[tuple[int, bytes]], /) -> None:
        """Store all the records or none. BlockingIOError means that the disk is behind, and a retry may succeed."""

    def read(self, ids: Sequence[int], /) -> list[bytes]:
        """Return the records in the order of ``ids``. A missing or damaged record is an error."""

    def delete(self, ids: Sequence[int], /) -> None:
        """Remove the records."""


class Packed(NamedTuple):
    """A value as it is stored, with the facts that its stub keeps."""

    key: bytes
    kind: int
    record: bytes
    length: int
    digest: int


def is_cold(value: object) -> bool:
    """Return whether ``value`` is the stub of a cold value."""
    return type(value) is ColdValue


def paged_bytes(value: Any) -> int:
    """Return the size of the pages of any value or stub (:mod:`raftkv.store.pages`)."""
    value_type = BY_CLASS.get(type(value))
    return 0 if value_type is None else value_type.paged_bytes(value)


def is_on_disk(value: Any) -> bool:
    """Return whether reading all of a value or stub needs the store."""
    return is_cold(value) or paged_bytes(value) > 0


def content_digest(value: Any, sums: bool) -> bytes:
    """Return the 16-byte digest of a value in memory. ``sums`` is :func:`raftkv.store.digest.has_summed_digests`."""
    value_type = value_type_of(value)
    return (sums and value_type.summed_digest(value)) or value_type.digest(value)


def value_digest(value: Any, sums: bool = True) -> int:
    """Return a 64-bit digest that is the same for equal values, and for a value and its stub."""
    if type(value) is bytes:
        return xxh3_64_intdigest(value)
    if type(value) is ColdValue:
        return value.digest
    return int.from_bytes(content_digest(value, sums)[:8], "little")


def matches(stub: ColdValue, value: Any) -> bool:
    """Return whether ``value`` has the digest of the value for which ``stub`` stands."""
    try:
        return value_digest(value) == stub.digest
    except Exception:  # noqa: BLE001 -- a value corrupted by a bug may raise anything; the next snapshot reports it
        return False


def can_spill(key: bytes, value: Any) -> bool:
    """Return whether ``value`` is in memory, and is of a type and length that may move to disk."""
    value_type = BY_CLASS.get(type(value))
    return value_type is not None and len(value) <= value_type.spill_length_max and len(key) <= KEY_BYTES_MAX


def spill_bytes_max(spare_bytes: int, store: ColdStore | None = None) -> int:
    """Return the size above which a value is pinned, because moving it would exhaust the spare RAM.

    A node that gives its ``store`` allows at least a quarter of its RAM for that. Apply must not, because nodes differ.
    """
    room = spare_bytes if store is None else max(spare_bytes, 2 * store.request_bytes_max)
    return min(room // SPILL_COPIES, RECORD_BYTES_MAX)


def pack(key: bytes, value: Any) -> Packed | None:
    """Pack a value for the store, or return None if it has to stay in memory."""
    if not can_spill(key, value):
        return None
    value_type = BY_CLASS[type(value)]
    try:
        if type(value) is not bytes and value_type.is_large(value, RECORD_BYTES_MAX):
            return None  # packing it only to learn its size could exhaust the RAM
        packed = Packed(key, value_type.number, value_type.pack(value), len(value), value_digest(value))
    except Exception:  # noqa: BLE001 -- a value corrupted by a bug may raise anything; the next snapshot reports it
        return None
    return packed if len(packed.record) <= RECORD_BYTES_MAX else None


class ColdStore(ColdTotals):
    """The cold values of one process. The live keyspace and those being loaded share it.

    A failed read must never become a command's reply, because the other replicas would not give that reply. It calls
    ``on_failure``, which ends a server. If that returns, the read raises ColdReadError. A lack of memory says
    nothing about the record, and is raised as it would be for a value in memory.
    """

    def __init__(self, engine: Engine, on_failure: Callable[[OSError], object] = lambda _error: None) -> None:
        super().__init__()
        self.engine = engine
        self.on_failure = on_failure
        self.read_ahead: Callable[[Sequence[int]], object] | None = None
        """If set, as in a forked child, :func:`in_batches` calls it with the records that will be read soon."""
        self.request_bytes_max = sys.maxsize
        """The most memory that the cold values of one command may take at once."""
        self.wait: Callable[[], object] | None = None
        """Called when a command needs room and the engine is behind. If None, the values stay in memory."""
        self.reads = self.writes = 0
        """The number of records read and written."""
        self.loads_begun = self.loads_ended = 0
        """The calls of :meth:`load`, which make their caller wait for the disk."""
        self.pager = Pager(self)
        self._ids = count(1)
        self._garbage = array("Q")

    @property
    def memory(self) -> int:
        """The memory that the ledgers of the databases do not count: the names of cold keys, and pages."""
        return self.key_bytes + self.pager.memory

    @property
    def is_empty(self) -> bool:
        return not (self.count or self.pager.count)

    @property
    def record_bytes_max(self) -> int:
        return spill_bytes_max(0, self)

    def write_records(self, records: Sequence[bytes]) -> list[ColdValue]:
        """Like :meth:`write`, for byte strings that belong to no key."""
        return self.write([Packed(b"", 0, record, len(record), value_digest(record)) for record in records])

    def read_in_turn(self, records: Iterable[bytes | ColdValue]) -> Iterator[bytes]:
        """Yield byte strings, of which those from :meth:`write_records` are read in batches."""
        return (record for _, record in read_through(enumerate(records)))

    def try_writing(self, write: Callable[[], object]) -> None:
        """Call ``write`` for a command that needs room, and wait for an engine that is behind. If it fails, the data stays
        in memory, and the tier meets and reports the error when it next spills.
        """
        while True:
            try:
                write()
            except BlockingIOError:
                if self.wait is not None:
                    self.wait()
                    continue
            except OSError:
                pass
            return

    def write(self, values: Sequence[Packed]) -> list[ColdValue]:
        """Store the values and return their stubs. Raises the engine's OSError, with nothing stored."""
        records = [(next(self._ids), _with_checksum(value)) for value in values]
        self.engine.write(records)
        self.writes += len(records)
        return [
            ColdValue(self, key, number, kind, len(record), length, digest)
            for (number, _), (key, kind, record, length, digest) in zip(records, values, strict=True)
        ]

    def read(self, stubs: Sequence[ColdValue]) -> list[bytes]:
        """Return the records of the stubs. Any thread may call this."""
        try:
            records = self.engine.read([stub.record for stub in stubs])
        except OSError as error:
            self._fail(error)
        for at, (stub, stored) in enumerate(zip(stubs, records, strict=True)):
            if stub.kind:
                records[at] = stored[: stub.size]
                is_intact = stored[stub.size :] == xxh3_64_digest(records[at], stub.digest)
            else:
                is_intact = len(stored) == stub.size and xxh3_64_intdigest(stored) == stub.digest
            if not is_intact:
                self._fail(_mismatch(stub))
        self.reads += len(records)
        return records

    def decode(self, stub: ColdValue, record: bytes) -> Any:
        """Return the value in a record from :meth:`read`."""
        if not stub.kind:
            return record
        try:
            value = BY_NUMBER[stub.kind].unpack(record)
            is_intact = value_digest(value) == stub.digest
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 -- damaged bytes may raise anything
            self._fail(OSError(errno.EIO, f"record {stub.record} cannot be decoded ({error!r})"))
        if not is_intact:
            self._fail(_mismatch(stub))
        return value

    def load(self, stubs: Sequence[ColdValue]) -> list[Any]:
        """Read and decode the values of the stubs."""
        self.loads_begun += 1
        try:
            return list(map(self.decode, stubs, self.read(stubs)))
        finally:
            self.loads_ended += 1

    def collect(self, limit: int) -> int:
        """Delete up to ``limit`` records whose stubs have been freed, and return how many. Raises the engine's OSError,
        after which a later call tries again.
        """
        garbage = self._garbage
        garbage.frombytes(self.take_freed())
        if not garbage:
            return 0
        ids = garbage[:limit].tolist()
        self.engine.delete(ids)
        del garbage[:limit]
        return len(ids)

    def _fail(self, error: OSError) -> NoReturn:
        self.on_failure(error)
        raise ColdReadError(f"a value cannot be read from the disk tier: {error}") from error


def _with_checksum(value: Packed) -> bytes:
    # The seed ties the record to its stub, so that another value's record does not pass.
    return value.record + xxh3_64_digest(value.record, value.digest) if value.kind else value.record


def _mismatch(stub: ColdValue) -> OSError:
    return OSError(errno.EIO, f"record {stub.record} does not match its digest")


def in_batches(pairs: Iterable[tuple[T, Any]]) -> Iterator[list[tuple[T, Any]]]:
    """Split (key, value or stub) pairs, in order, into lists whose cold values are read with one call."""
    ahead: deque[tuple[list[tuple[T, Any]], int]] = deque()
    for batch in _split(pairs):
        stubs = [value for _, value in batch if type(value) is ColdValue]
        if stubs and (read_ahead := stubs[0].store.read_ahead):
            read_ahead([stub.record for stub in stubs])
        elif not ahead:
            yield batch
            continue
        ahead.append((batch, sum(stub.size for stub in stubs)))
        while len(ahead) > READ_AHEAD_BATCHES or sum(size for _, size in ahead) > READ_AHEAD_BYTES:
            yield ahead.popleft()[0]
    for batch, _ in ahead:
        yield batch


def _split(pairs: Iterable[tuple[T, Any]]) -> Iterator[list[tuple[T, Any]]]:
    batch: list[tuple[T, Any]] = []
    size = 0
    for pair in pairs:
        batch.append(pair)
        if type(pair[1]) is ColdValue:
            size += pair[1].size
        if size >= BATCH_BYTES or len(batch) >= BATCH_RECORDS:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def read_through(pairs: Iterable[tuple[T, Any]]) -> Iterator[tuple[T, Any]]:
    """Yield the (key, value) pairs with a copy of each cold value in place of its stub. The values stay cold."""
    for batch in in_batches(pairs):
        stubs = [value for _, value in batch if type(value) is ColdValue]
        if not stubs:
            yield from batch
            continue
        loaded = iter(stubs[0].store.load(stubs))
        for key, value in batch:
            yield key, next(loaded) if type(value) is ColdValue else value


class Placement(NamedTuple):
    """Tells the loader of a snapshot to keep only part of the data in memory."""

    store: ColdStore
    resident_bytes: int
    """Once about this much is in memory, further values go to ``store``. So do all values that the writer had cold."""
    wait: Callable[[], object] = lambda: None
    """Called when the engine is behind, before the write is retried."""
    pinned_bytes: int = 0
    """How much may stay in memory of values that are too large to move safely, if that is more than ``resident_bytes``."""
