"""A version is the state of one key at the end of a log entry that changed it.

A slot's versions move with it, and shards have separate logs. So on a shard, the ``index`` of a version is a hybrid
logical clock (:func:`shard_index`), which orders the versions of all shards and never equals a log index.

The shards commit their parts of a transaction one after another. So that no point shows only some of them, each part counts
from the *commit time* of the decision (:class:`PartVersion`).

The numbers here decide what is recorded and trimmed, so changing one takes a new cluster version.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from typing import Annotated, Any, Final, NamedTuple, TypeAlias

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.documents.document import Document
from raftkv.errors import ColdReadError
from raftkv.serialization import encode_msgpack
from raftkv.store.cold import is_cold
from raftkv.store.dump import CHUNK_BYTES
from raftkv.store.keyspace import Database
from raftkv.store.sizes import is_container, total_bytes
from raftkv.store.value_types.registry import BY_NUMBER, value_type_of

ELEMENTS_MAX: Final = 1000
PACKED_BYTES_MAX: Final = 64 * 1024
"""Every version holds a whole value. A value above either limit is recorded as a gap."""
VERSION_BYTES: Final = 300
"""The memory of a version besides its key and its packed value."""
SHARD_INDEX_MIN: Final = 10**12
INDEXES_PER_MS: Final = 1000

_FIELDS_BYTES: Final = 40
_COMMIT_TIME_BYTES: Final = 150
_MEMORY_BYTES_MAX: Final = 16 * PACKED_BYTES_MAX
"""A value that takes more memory than this is a gap, without being packed to find out."""
_KEY_WORK: Final = 20
_BYTES_PER_WORK: Final = 256
"""A unit of work is the packing of one element, which takes about as long as copying and hashing this many bytes."""

VALUE: Final = 0
DELETED: Final = 1
TOO_LARGE: Final = 2
DEFERRED: Final = 3
"""A gap because the entry changed too much to record. A later entry records the key's value."""

Natural = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
CommitTime: TypeAlias = tuple[Natural, Natural]
"""The index and the time of an entry's versions."""


class Point(NamedTuple):
    """A point in the past: the end of the log entry with index ``at``, or the Unix time ``at`` in milliseconds."""

    by_time: bool
    at: int
    spans_shards: bool = False
    """Whether the versions of several shards answer for the point. If not, an index stands for the order of this shard's log."""


class Version(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key's value, its deletion, or a gap: a change whose value was not recorded. Snapshots hold these fields."""

    key: bytes
    index: Natural
    time_ms: Natural
    cause: bytes
    """The name of the command in lower case, or ``baseline``, ``expired``, ``hexpired`` or ``evicted``."""
    content: Annotated[int, msgspec.Meta(ge=VALUE, le=DEFERRED)]
    type_number: int = 0
    expires_ms: int | None = None
    """The key's deadline. It may have passed by ``time_ms``, if the key was not yet removed."""
    packed: bytes = b""

    @property
    def is_deleted(self) -> bool:
        """Whether the key was removed."""
        return self.content == DELETED

    @property
    def is_gap(self) -> bool:
        """Whether the key had a value that was not recorded."""
        return self.content >= TOO_LARGE

    @property
    def type_name(self) -> str:
        """What TYPE would have reported."""
        return "none" if self.is_deleted else BY_NUMBER[self.type_number].name

    @property
    def size(self) -> int:
        """The bytes that count towards the limit of a rule."""
        return VERSION_BYTES + len(self.key) + len(self.packed)

    @property
    def encoded_size(self) -> int:
        """About the bytes that a move sends."""
        return _FIELDS_BYTES + len(self.key) + len(self.packed)

    @property
    def checksum(self) -> int:
        """A hash of all fields."""
        return xxh3_64_intdigest(encode_msgpack(self))

    def value(self) -> Any:
        """Return a new copy of the value. The version must be neither a deletion nor a gap."""
        return BY_NUMBER[self.type_number].unpack(self.packed)


class PartVersion(Version, frozen=True, gc=False):
    """A version that the part of a transaction across shards has written."""

    commit_times: tuple[CommitTime, ...] = ()
    """That of the decision, and those of any other writes of the key in the same entry."""

    @property
    def size(self) -> int:
        return VERSION_BYTES + len(self.key) + len(self.packed) + _COMMIT_TIME_BYTES * len(self.commit_times)

    @property
    def spread(self) -> int:
        """The greatest distance of its commit times from its own entry, in indexes."""
        return max(max(abs(at - self.index), abs(ms - self.time_ms) * INDEXES_PER_MS) for at, ms in self.commit_times)


def with_commit_times(version: Version, commit_times: tuple[CommitTime, ...]) -> Version:
    """Return a copy with other commit times. Without any, it has the stored form of cluster version 10."""
    fields = msgspec.structs.astuple(version)[: len(Version.__struct_fields__)]
    return (
        msgspec.structs.replace(PartVersion(*fields), commit_times=commit_times) if commit_times else Version(*fields)
    )


def commit_times_of(version: Version) -> tuple[CommitTime, ...]:
    """Return when the writes that a version holds took effect."""
    return version.commit_times if isinstance(version, PartVersion) else ((version.index, version.time_ms),)


def latest(*commit_times: CommitTime) -> CommitTime:
    """Return the highest index and the highest time."""
    return max(index for index, _ in commit_times), max(time_ms for _, time_ms in commit_times)


def shard_index(time_ms: int, previous: int) -> int:
    """Return the index of a shard's versions of one entry: its time in microseconds, raised above the previous index."""
    return max(time_ms * INDEXES_PER_MS, previous + 1, SHARD_INDEX_MIN)


def in_batches(versions: Iterable[Version]) -> Iterator[list[Version]]:
    """Divide versions into lists that load in a few milliseconds."""
    batch: list[Version] = []
    size = 0
    for version in versions:
        batch.append(version)
        size += version.size
        if size >= CHUNK_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


class Recorder:
    """Makes the versions of one log entry, and limits the work and the bytes (``room``) spent on packing values."""

    def __init__(self, index: int, time_ms: int, work: int, room: int = sys.maxsize) -> None:
        self.index = index
        self.time_ms = time_ms
        self.work_left = work
        self._room = room

    def capture(self, database: Database, key: bytes, cause: bytes) -> Version:
        """Return the current state of ``key`` as a version. This is not an access, and a cold value stays cold."""
        stored = database.stored(key)
        if stored is None:
            return Version(key, self.index, self.time_ms, cause, DELETED)
        content, number, packed = DEFERRED, 0, None
        try:
            number = value_type_of(stored).number
            if self.work_left > 0 and self._room > 0:
                content = TOO_LARGE
                packed = self._pack(stored)
        except (MemoryError, ColdReadError):
            raise  # not caused by the value, and not reproducible on other replicas
        except Exception:  # noqa: BLE001 -- a value corrupted by a bug must not stop apply; the next snapshot reports it
            content = TOO_LARGE
        self._room -= len(packed or b"")
        content = content if packed is None else VALUE
        return Version(key, self.index, self.time_ms, cause, content, number, database.expiries.get(key), packed or b"")

    def _pack(self, stored: Any) -> bytes | None:
        """Return the packed form of a value or stub, or None if it is too large."""
        self.work_left -= _KEY_WORK
        has_elements = is_container(stored)
        if len(stored) > (ELEMENTS_MAX if has_elements else _MEMORY_BYTES_MAX):
            return None
        value = stored.store.load((stored,))[0] if is_cold(stored) else stored
        memory = total_bytes(b"", value)
        self.work_left -= memory // _BYTES_PER_WORK + (len(value) if has_elements else 0)
        if memory > _MEMORY_BYTES_MAX:
            return None
        if (
            type(value) is Document
            and value.unshared_bytes > _MEMORY_BYTES_MAX
            and value.is_longer_than(PACKED_BYTES_MAX)
        ):
            return None  # its text repeats long names
        packed = value_type_of(value).pack(value)
        return packed if len(packed) <= PACKED_BYTES_MAX else None
