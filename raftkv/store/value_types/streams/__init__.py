"""The stream type."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, ClassVar, Final

from raftkv.rules import versioned
from raftkv.store.consumers import EXTENDED_VERSION
from raftkv.store.pages import PagerIfFull
from raftkv.store.pieces import LARGE_BYTES, Joining, Part
from raftkv.store.rdb.primitives import ReadElements
from raftkv.store.stream import Stream
from raftkv.store.value_types.base import Replay, ValueType
from raftkv.store.value_types.registry import register
from raftkv.store.value_types.streams import rdb_writer
from raftkv.store.value_types.streams.commands import (
    BEFORE_7,
    REDIS_7_0,
    REDIS_7_2,
    REDIS_8_6,
    REDIS_8_8,
    KeylessCommand,
    read,
    stream_commands,
    with_key,
    within_limits,
)
from raftkv.util.undo import UndoLog
from raftkv.versions import V2, V8

_PENDING_BYTES: Final = 56
_SAMPLED_BLOCKS_MAX: Final = 4
"""Blocks are similar in size, so more samples would add time rather than accuracy."""


@versioned
def _restore_commands(steps: list[KeylessCommand], key: bytes, _version: int) -> Iterator[list[bytes]]:
    for step in steps:
        yield with_key(within_limits(step), key)


class StreamType(ValueType[Stream]):
    """The stream value type. Where generic code needs a value as a list of elements, a stream is represented by the
    commands that recreate it, with the key argument left out.
    """

    name = command_group = "stream"
    value_class = Stream
    eventual_refusal = "streams, because partitioned nodes would order the entries differently"
    eventual_restore_refusal = "documents or streams. Use a linearizable one"
    number = 6
    snapshot_version = 2
    rdb_type = REDIS_7_0
    rdb_readers: ClassVar[Mapping[int, ReadElements]] = {
        code: partial(read, code=code) for code in (BEFORE_7, REDIS_7_0, REDIS_7_2)
    }
    redis_import_readers: ClassVar[Mapping[int, ReadElements]] = {
        code: partial(read, code=code) for code in (REDIS_8_6, REDIS_8_8)
    }

    def save(self, value: Stream, log: UndoLog, /) -> bool:
        return value.save(log)

    def snapshot_version_of(self, value: Stream, /) -> int:
        return EXTENDED_VERSION if any(group.is_extended for group in value.groups.values()) else self.snapshot_version

    def cluster_version_of(self, value: Stream, /) -> int:
        return V8 if self.snapshot_version_of(value) == EXTENDED_VERSION else V2

    def encoding(self, _value: Stream, /) -> bytes:
        return b"stream"

    def pack(self, value: Stream, /) -> bytes:
        return value.pack()

    def unpack(self, raw: bytes, /) -> Stream:
        return Stream.unpack(raw)

    def is_large(self, value: Stream, large_bytes: float = LARGE_BYTES, /) -> bool:
        return value.memory() > large_bytes  # which counts the blocks as they are packed, not sealed

    def split(self, value: Stream, /) -> Iterator[bytes]:
        return value.split()

    def join(self) -> Joining[Stream]:
        return Stream.join()

    def pageable(self, value: Stream, /) -> Stream:
        return value

    def paged_bytes(self, value: Stream, /) -> int:
        return value.paged_bytes

    def join_paged(self, pager_if_full: PagerIfFull, /) -> Joining[Stream]:
        return Stream.join(pager_if_full)

    def digest_parts(self, value: Stream, /) -> Iterable[Part]:
        return value.digest_parts()

    def direct_bytes(self, value: Stream, /) -> int:
        return _PENDING_BYTES * sum(map(len, value.groups.values()))

    def element_bytes(self, value: Stream, /) -> int:
        return value.memory()

    def estimate_memory(self, value: Stream, _samples: int, /) -> int:
        return value.memory()

    def measure_memory(self, value: Stream, samples: int, /) -> int:
        return value.measure(min(samples, _SAMPLED_BLOCKS_MAX))

    def elements(self, value: Stream, /) -> list[KeylessCommand]:
        return list(stream_commands(value))

    def from_elements(self, elements: list[Any], /) -> Replay:
        base = elements[0] if isinstance(elements[0], Stream) else None
        return Replay(partial(_restore_commands, elements[len(base or ()) :]), base, Stream.seal)

    def add_commands(self, key: bytes, elements: list[KeylessCommand], /) -> list[list[bytes]]:
        return [with_key(within_limits(step), key) for step in elements]

    def equal(self, value: Stream, other: Stream, /) -> bool:
        return value == other

    def format_element(self, element: KeylessCommand, text: Callable[[bytes], str], /) -> str:
        return " ".join(map(text, element))

    def write_rdb(self, value: Stream, /) -> Iterator[bytes]:
        return rdb_writer.parts(value)


STREAM: Final = register(StreamType())
