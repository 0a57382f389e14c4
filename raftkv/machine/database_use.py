"""The replicated component that records which databases applications use (:mod:`raftkv.store.database_use`).

Apply sees writes by itself. Names and connections are local to a node, which logs them as a claim:
``databases NODE [number ...]`` replaces that node's last one. ``databases COUNT number`` adds databases until there are
that many.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import Group
from raftkv.machine.components import control_group
from raftkv.protocol.replies import OK, Reply
from raftkv.serialization import encode_msgpack
from raftkv.store.keyspace import DATABASES_MAX, Keyspace

DATABASE_USE: Final = b"databases"
COUNT: Final = b"COUNT"
"""No node has this name, as IDs are in lower case."""
_decode: Final = msgspec.msgpack.Decoder(tuple[set[int], dict[bytes, list[int]]]).decode


def claim_group(node: bytes, databases: Iterable[int]) -> Group:
    """Build the log record with which a node says which databases are named or selected there."""
    return control_group(DATABASE_USE, node, *(b"%d" % number for number in databases))


def count_group(count: int) -> Group:
    """Build the log record that raises the number of databases to ``count``."""
    return control_group(DATABASE_USE, COUNT, b"%d" % count)


class DatabaseUseState:
    """Implements :class:`raftkv.machine.components.Component`. It is empty below cluster version 10."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._use = keyspace.use

    @property
    def checksum(self) -> int:
        return xxh3_64_intdigest(packed) if (packed := self.packed()) else 0

    def apply(self, context: Context, args: Argv) -> Reply:
        if not args:
            raise CommandError("a claim of databases must name its node")
        node, *words = args
        if node == COUNT:
            context.keyspace.grow(parse_int(b" ".join(words), low=1, high=DATABASES_MAX))
            return OK
        databases = enumerate(context.keyspace.databases)
        # A node that lags may take the clients of a new branch for an application.
        numbers = [number for number, database in databases if b"%d" % number in words and not database.is_copy]
        if numbers:
            self._use.claims[node] = numbers
        else:
            self._use.claims.pop(node, None)
        return OK

    def packed(self) -> bytes:
        written, claims = self._use.written, self._use.claims
        return encode_msgpack((sorted(written), dict(sorted(claims.items())))) if written or claims else b""

    def restore(self, packed: bytes, keyspace: Keyspace, /) -> None:
        self._use = keyspace.use
        try:
            self._use.written, self._use.claims = _decode(packed) if packed else (set(), {})
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvariantError(f"the list of used databases in the snapshot is damaged: {error}") from error
