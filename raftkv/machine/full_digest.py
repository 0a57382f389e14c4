"""Computes a digest of all replicated state directly from the data, without any cache. Replicas compare these digests
to detect divergence.
"""

from __future__ import annotations

import msgspec
from xxhash import xxh3_64

from raftkv.errors import BadValue
from raftkv.machine.machine import StateMachine
from raftkv.machine.snapshot import StagedSnapshot
from raftkv.rules import versioned
from raftkv.serialization import encode_msgpack
from raftkv.store.digest import scan
from raftkv.store.keyspace import Keyspace


def full_digest(machine: StateMachine) -> tuple[int, list[BadValue]]:
    """Return a 64-bit digest of everything that a snapshot holds, and the values that could not be digested.

    This reads every value in memory and trusts no cached digest or running checksum, so call it in a forked child.
    """
    header = StagedSnapshot()
    header.feed(next(machine.dump()))
    assert header.state is not None
    # The format version, the round and the order of the parts depend on the writer, not on the log.
    parts = dict(sorted(header.state.parts.items()))
    state = msgspec.structs.replace(header.state, version=0, audit_round=0, parts=parts)
    digest = xxh3_64(encode_msgpack(state))
    bad: list[BadValue] = []
    digest.update(_digest_of_keys(machine.keyspace, bad, machine.cluster_version))
    return digest.intdigest(), bad


@versioned
def _digest_of_keys(keyspace: Keyspace, bad: list[BadValue], _version: int) -> bytes:
    return scan(keyspace, bad, by_value_digests=True)
