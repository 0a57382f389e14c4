"""Builds the values of Redis's modules field by field, for encodings that no available server writes."""

from __future__ import annotations

import io
import struct
from typing import Any

import hiredis

from raftkv.commands.registry import Context, lookup
from raftkv.migration.aof import AofCommands
from raftkv.migration.file_source import ImportSource
from raftkv.migration.live.importer import Counts, _results
from raftkv.protocol.encoder import encode
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb import rebuild
from raftkv.store.rdb.footer import with_footer
from raftkv.store.rdb.modules.search import IndexDefinition
from raftkv.store.rdb.primitives import length, module_id
from raftkv.store.rdb.reader import Skipped
from raftkv.versions import LATEST

Field = int | float | bytes


def tagged(*fields: Field) -> bytes:
    def one(field: Field) -> bytes:
        if isinstance(field, bytes):
            return b"\5" + length(len(field)) + field
        return b"\4" + struct.pack("<d", field) if isinstance(field, float) else b"\2" + length(field % 2**64)

    return b"".join(map(one, fields))


def module_value(name: str, version: int, *fields: Field) -> bytes:
    return length(module_id(name, version)) + tagged(*fields) + b"\0"


def payload(value: bytes) -> bytes:
    return with_footer(b"\7" + value, 12)


def rdb(before_keys: bytes = b"", **values: bytes) -> bytes:
    keys = b"".join(b"\7" + length(len(key)) + key.encode() + value for key, value in values.items())
    return b"REDIS0012" + before_keys + b"\xfe\0" + keys + b"\xff" + bytes(8)


def indexes(version: int, *fields: Field) -> bytes:
    return b"\xf7" + module_value("ft_index0", version, 1, *fields)


class Node:
    """A keyspace that runs commands directly. Calling it returns the reply as a RESP2 client gets it."""

    def __init__(self, keyspace: Keyspace | None = None, version: int = LATEST) -> None:
        self.context = Context(keyspace or Keyspace(), version=version)
        self.skipped: list[Skipped] = []

    def __call__(self, *words: Any) -> Any:
        argv = [word if isinstance(word, bytes) else str(word).encode() for word in words]
        reader = hiredis.Reader()
        reader.feed(encode(lookup(argv).function(self.context, argv), 2))
        return reader.gets()

    def load(self, content: bytes, **options: Any) -> Node:
        """Import a file."""
        for event in _results(ImportSource(stream=io.BytesIO(content), **options), Counts(), 1000):
            if isinstance(event, Skipped):
                self.skipped.append(event)
                continue
            for argv in event.commands if isinstance(event, IndexDefinition | AofCommands) else rebuild.commands(event):
                self(*argv)
        return self
