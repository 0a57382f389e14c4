"""The replicated part of a search index, which snapshots, digests and the catalog of a sharded cluster hold."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Final, Literal, Self

import msgspec
from msgspec import Struct
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from raftkv.indexes.schema import Schema
from raftkv.indexes.schema_format1 import parse_format1
from raftkv.indexes.schema_syntax import add_fields, check_size, parse_schema
from raftkv.serialization import encode_msgpack

_TERM_BYTES: Final = 200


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
    """The folded terms in sorted order, each with its sorted groups."""

    @classmethod
    def from_parts(cls, parts: Sequence[bytes]) -> Self:
        """Decode :attr:`parts`. Raises ValueError."""
        name, *arguments = parts
        return cls(name, tuple(arguments)) if arguments else msgspec.msgpack.decode(name, type=cls)

    @property
    def needs_version_10(self) -> bool:
        """Whether a release of cluster version 9 cannot represent the definition."""
        return self != SearchDefinition(self.name, self.arguments)

    @property
    def memory_bytes(self) -> int:
        """An estimate of what the index takes without documents. An empty field takes about 1,400 bytes."""
        words = len(self.arguments) + sum(map(len, self.additions))
        return 700 * words + 300 * len(self.synonyms) + 2 * len(encode_msgpack(self))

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
    def commands(self) -> list[list[bytes]]:
        """The commands that create the index. They cannot choose its format."""
        groups: dict[bytes, list[bytes]] = {}
        for term, names in self.synonyms:
            for group in names:
                groups.setdefault(group, []).append(term)
        return [
            [b"FT.CREATE", self.name, *self.arguments],
            *([b"FT.ALTER", self.name, b"SCHEMA", b"ADD", *fields] for fields in self.additions),
            *([b"FT.ALIASADD", alias, self.name] for alias in self.aliases),
            *([b"FT.SYNUPDATE", self.name, group, *terms] for group, terms in groups.items()),
        ]

    @property
    def synonym_bytes(self) -> int:
        """The approximate memory that the synonyms take."""
        return _TERM_BYTES * len(self.synonyms) + 2 * len(encode_msgpack(self.synonyms)) if self.synonyms else 0

    def parse(self) -> Schema:
        """Return the schema. Raises CommandError."""
        schema = (parse_format1 if self.format == 1 else parse_schema)(self.name, self.arguments)
        check_size([*chain(self.arguments, *self.additions)])
        for fields in self.additions:
            schema = add_fields(schema, fields)
        return schema._replace(synonyms=dict(self.synonyms))
