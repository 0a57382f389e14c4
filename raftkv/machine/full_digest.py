"""Computes a digest of all replicated state directly from the data, without any cache. Replicas compare these digests
to detect divergence.
"""

from __future__ import annotations

from typing import Any, cast

import msgspec
from msgspec import Raw
from msgspec.structs import astuple, replace
from xxhash import xxh3_64

from raftkv.errors import BadValue
from raftkv.machine.machine import StateMachine
from raftkv.machine.snapshot import HEADER_BYTES, SnapshotHeader
from raftkv.rules import versioned
from raftkv.serialization import encode_msgpack
from raftkv.store.digest import scan
from raftkv.store.keyspace import Keyspace


def full_digest(machine: StateMachine) -> tuple[int, list[BadValue]]:
    """Return a 64-bit digest of everything that a snapshot holds, and the values that could not be digested.

    This reads every value in memory and trusts no cached digest or running checksum, so call it in a forked child.
    """
    digest = _digest_of_header(next(machine.dump()))
    bad: list[BadValue] = []
    digest.update(_digest_of_keys(machine.keyspace, bad, machine.cluster_version))
    return digest.intdigest(), bad


def _digest_of_header(header: bytes) -> xxh3_64:
    """Hash the msgpack of a :class:`SnapshotHeader` with all its fields, without copying its tables."""
    state = SnapshotHeader(*msgspec.msgpack.decode(memoryview(header)[HEADER_BYTES:], type=cast("Any", list[Raw])))
    # The format version, the round and the order of the parts depend on the writer, not on the log.
    parts = msgspec.msgpack.decode(cast("Raw", state.parts), type=dict[bytes, Raw]) if state.parts else {}
    fields = astuple(replace(state, version=0, audit_round=0, parts=dict(sorted(parts.items()))))
    digest = xxh3_64(encode_msgpack([None] * len(fields))[: -len(fields)])
    for field in fields:
        digest.update(memoryview(field) if isinstance(field, Raw) else encode_msgpack(field))
    return digest


@versioned
def _digest_of_keys(keyspace: Keyspace, bad: list[BadValue], _version: int) -> bytes:
    return scan(keyspace, bad, by_value_digests=True)
