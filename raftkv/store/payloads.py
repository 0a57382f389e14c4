"""Values that DUMP has written, here or in a Redis up to 7.2."""

from __future__ import annotations

import io
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from raftkv.documents import text
from raftkv.documents.document import TYPE_NAME, Document
from raftkv.errors import RaftKVError
from raftkv.store.rdb import CRC64, VERSION
from raftkv.store.rdb_reader import RdbReader, Source
from raftkv.store.sets import IndexedSet
from raftkv.store.stream_files import Words
from raftkv.store.zset import ZSet

_VERSION_MAX: Final = 11
"""Lower than that of imports, and to stay so: a log in which RESTORE refused a payload must replay to the same state."""
_FOOTER_BYTES: Final = 10
"""Version and checksum."""
_CHECKSUM_BYTES: Final = 8

_MADE: Final[dict[str, Callable[[list[Any]], Any]]] = {
    "string": lambda elements: elements[0],
    "list": deque,
    "set": IndexedSet.from_members,
    "hash": dict,
    "zset": ZSet,
}


class StreamSteps(list[Words]):
    """A stream as the commands that make it, without its key."""


class PayloadError(RaftKVError):
    """It has a right checksum, but is no value that there can be."""


def version_of(payload: bytes) -> int:
    """That of its writer's RDB files."""
    return int.from_bytes(payload[-_FOOTER_BYTES:-_CHECKSUM_BYTES], "little")


def backdated(payload: bytes) -> bytes:
    """The same content under the version that raftkv writes."""
    body = payload[:-_FOOTER_BYTES] + VERSION.to_bytes(2, "little")
    return body + int(CRC64.calc(body)).to_bytes(_CHECKSUM_BYTES, "little")


def is_whole(payload: bytes) -> bool:
    """Whether it is of a known version and undamaged."""
    checksum = int.from_bytes(payload[-_CHECKSUM_BYTES:], "little")
    return (
        len(payload) > _FOOTER_BYTES
        and version_of(payload) <= _VERSION_MAX
        and int(CRC64.calc(payload[:-_CHECKSUM_BYTES])) == checksum
    )


def loaded(payload: bytes) -> Any:
    """The value in a payload that :func:`is_whole`. Raises PayloadError."""
    reader = RdbReader(Source(io.BytesIO(payload[:-_FOOTER_BYTES]), "the payload"))
    try:
        kind, elements = reader.value(reader.source.take(1)[0])
        found = list(elements)
    except RaftKVError as error:
        raise PayloadError(error.message) from error
    if kind == TYPE_NAME:
        return Document.of(text.parse(found[0]))
    if kind == "stream":
        return StreamSteps(found)
    made = _MADE[kind](found) if found else ()
    if kind != "string" and not 0 < len(made) == len(found):
        raise PayloadError(f"the payload holds a {kind} that is empty, or has an element twice")
    return made
