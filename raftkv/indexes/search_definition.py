"""The replicated part of a search index, which snapshots, digests and the catalog of a sharded cluster hold."""

from __future__ import annotations

from itertools import chain
from typing import Literal, Self

from msgspec import Struct
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from raftkv.indexes.schema import Schema
from raftkv.indexes.schema_format1 import parse_format1
from raftkv.indexes.schema_syntax import add_fields, check_size, parse_schema
from raftkv.serialization import encode_msgpack


class SearchDefinition(Struct, frozen=True, omit_defaults=True):
    """The arguments of the commands that have defined a search index."""

    name: bytes
    arguments: tuple[bytes, ...]
    """Those of FT.CREATE."""
    format: Literal[1, 2] = 1
    """As :attr:`Schema.format`."""
    additions: tuple[tuple[bytes, ...], ...] = ()
    """The fields of each FT.ALTER. Appended to ``arguments``, a field's name could pass for an option."""
    aliases: tuple[bytes, ...] = ()
    """In sorted order."""
    synonyms: tuple[tuple[bytes, tuple[bytes, ...]], ...] = ()
    """The folded terms in sorted order, each with the groups in the order in which it joined them."""

    @property
    def needs_version_10(self) -> bool:
        """Whether a release of cluster version 9 cannot represent the definition."""
        return self != SearchDefinition(self.name, self.arguments)

    @property
    def layout(self) -> Self:
        """The part that determines the entries of the index, so that a change to it needs a rebuild."""
        return replace(self, aliases=(), synonyms=())

    @property
    def parts(self) -> list[bytes]:
        """The definition as snapshots and digests hold it."""
        return [encode_msgpack(self)] if self.needs_version_10 else [self.name, *self.arguments]

    @property
    def fingerprint(self) -> int:
        """As :attr:`Collection.fingerprint`."""
        return xxh3_64_intdigest(encode_msgpack(self.layout.parts))

    @property
    def command(self) -> list[bytes]:
        """The command that creates the index."""
        return [b"FT.CREATE", self.name, *self.arguments]

    def parse(self) -> Schema:
        """Return the schema. Raises CommandError."""
        schema = (parse_format1 if self.format == 1 else parse_schema)(self.name, self.arguments)
        check_size([*chain(self.arguments, *self.additions)])
        for fields in self.additions:
            schema = add_fields(schema, fields)
        return schema._replace(synonyms=dict(self.synonyms))
