"""Checks of replies and of round trips through snapshots, RDB files and DUMP."""

from __future__ import annotations

import io
import re
from typing import Any, Final

from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError
from raftkv.machine.full_digest import full_digest
from raftkv.machine.machine import StateMachine
from raftkv.store.digest import digest_of
from raftkv.store.keyspace import Keyspace, type_name
from raftkv.store.rdb import rebuild, writer
from raftkv.store.rdb.reader import RdbReader, Source
from raftkv.store.stream import Stream
from raftkv.vectors.vector_set import VectorSet

_LONG_INTEGER: Final = re.compile(rb"\r\n:(-?[0-9]{19,})(?=\r\n)")


class CheckError(Exception):
    """A check of the fuzzer failed. ``kind`` names the failure without its details, so that it is the same for every
    input that triggers the same bug. Shrinking accepts a smaller case only if it fails with the same ``kind``.
    """

    def __init__(self, kind: str, detail: str = "") -> None:
        super().__init__(f"{kind}: {detail}" if detail else kind)
        self.kind = kind


def check_equal(kind: str, expected: object, found: object) -> None:
    """Raise CheckError, with the text around the first difference, unless the two are equal."""
    if expected != found:
        one, other = repr(expected), repr(found)
        at = next((at for at, pair in enumerate(zip(one, other, strict=False)) if pair[0] != pair[1]), 0)
        around = slice(max(at - 60, 0), at + 100)
        raise CheckError(kind, f"{one[around]} != {other[around]}")


def check_replies(raw: bytes, *, integers: bool = True) -> None:
    """Check that encoded replies contain no internal error and no integer that a client could not parse."""
    if (at := raw.find(b"internal error")) >= 0:
        raise CheckError("internal error", repr(raw[max(at - 20, 0) : at + 200]))
    if integers:
        for digits in _LONG_INTEGER.findall(b"\r\n" + raw):
            if not -(2**63) <= int(digits) < 2**63:
                raise CheckError("integer reply beyond 64 bits", digits.decode())


def state_of(machine: StateMachine) -> tuple[object, ...]:
    """Return the replicated state for comparison, with the keyspace represented by its digest."""
    parts = {name: part.packed() for name, part in machine.components.items()}
    return machine.digest(), parts, machine.blocked.packed(), machine.sessions.by_id, machine.watches.by_key


def check_same_full_state(kind: str, one: StateMachine, other: StateMachine) -> None:
    """Check that two state machines have the same full digest, and that no value fails to be hashed. The full digest is
    the hash that running nodes compare to detect divergence.
    """
    check_equal(kind, (full_digest(one)[0], []), full_digest(other))


def check_digest_cache(machine: StateMachine) -> None:
    """Check that the state machine's digest, which is cached per hash slot, equals a digest computed from scratch. A
    mismatch means that some write did not invalidate the cached digest of its slot.
    """
    check_equal("a change did not mark its slot", digest_of(machine.keyspace), machine.digest()[0])


# ------------------------------------------------------------------ Redis' formats
def _content(value: Any) -> object:
    """Return the part of a value that must survive a round trip through RDB and DUMP.

    For a stream, this omits what such a round trip does not preserve: the internal block layout, the consumers'
    timestamps, counters beyond 63 bits, and pending entries that were deleted from the stream.
    """
    if isinstance(value, VectorSet):  # an import quantizes the vectors again, which may change their rounding
        return value.layout, list(value.names), sorted(value.attributes.items())
    if isinstance(value, Stream):
        groups = {
            name: (
                group.last_id,
                sorted(filter(None, group.consumers)),  # released entries come back under the empty name
                [(entry.entry_id, entry.owner) for entry in group.pending() if entry.entry_id in value],
            )
            for name, group in value.groups.items()
        }
        return list(value), value.last_id, groups
    return type_name(value), rebuild.elements_of(value)


def _contents(keyspace: Keyspace) -> dict[tuple[int, bytes], tuple[object, int | None]]:
    return {
        (number, key): (_content(value), expiry_ms)
        for number, database in enumerate(keyspace.databases)
        if database.size
        for key, value, expiry_ms in rebuild.live_items(database)
    }


def check_redis_formats(keyspace: Keyspace) -> None:
    """Check that all keys survive a round trip through an RDB import, and through DUMP and RESTORE."""
    expected = _contents(keyspace)
    reader = RdbReader(Source(io.BytesIO(b"".join(writer.dump(keyspace.databases, {}))), "the RDB file"))
    pieces = [item for item in reader if isinstance(item, rebuild.Piece)]
    imports = [(piece.database, argv) for piece in pieces for argv in rebuild.commands(piece)]
    restores = []
    for (number, key), (_, expiry_ms) in expected.items():
        payload = writer.payload(keyspace[number].raw(key))
        restores.append((number, [b"RESTORE", key, b"%d" % (expiry_ms or 0), payload, b"ABSTTL"]))
    copy = Keyspace()
    copy.grow(len(keyspace.databases))
    copy.now_ms = keyspace.now_ms
    for kind, commands in (("RDB round trip", imports), ("DUMP round trip", restores)):
        for number, argv in commands:
            try:
                lookup(argv).function(Context(copy, number), argv)
            except CommandError as error:
                raise CheckError(f"{kind} is refused", f"{argv[0].decode()} {argv[1]!r}: {error}") from error
        found = _contents(copy)
        for location in sorted({*expected, *found}):
            check_equal(f"{kind} differs", (location, expected.get(location)), (location, found.get(location)))
            copy[location[0]].delete(location[1])
