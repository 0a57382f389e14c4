"""Validates and decodes DUMP payloads written by raftkv or by Redis.

With ``newer``, as from cluster version 8 on, the payloads of Redis 7.4 to 8.8 and Valkey 9 are accepted too. From
version 10 on, so are those of the modules in :mod:`raftkv.store.rdb.modules`.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any, Final

from raftkv.errors import LimitError, RaftKVError
from raftkv.store.rdb.footer import CRC64, VERSION
from raftkv.store.rdb.modules.readers import MODULE_IMPORT_ENCODINGS
from raftkv.store.rdb.reader import VALKEY_VERSION, RdbReader, Source, UnsupportedError
from raftkv.store.value_types.base import PayloadError
from raftkv.store.value_types.registry import RdbEncoding

_VERSION_MAX: Final = 11
_NEWER_VERSIONS: Final = frozenset({12, 13, 14, VALKEY_VERSION})
"""The RDB versions that RESTORE accepts. They must not change when the RDB importer learns a newer version, because a log
in which RESTORE rejected a payload has to replay to the same state.
"""
_CHECKED_ITEMS: Final = 1024
_ITEM_BYTES: Final = 160
ITEMS_MAX: Final = 250_000
"""The most samples or JSON values in a payload of Redis. Decoding that many takes up to a second."""
_FOOTER_BYTES: Final = 10
"""The size of the footer, which holds the RDB version and the checksum."""
_CHECKSUM_BYTES: Final = 8


def version_of(payload: bytes) -> int:
    """Return the RDB version in a payload's footer."""
    return int.from_bytes(payload[-_FOOTER_BYTES:-_CHECKSUM_BYTES], "little")


def with_own_version(payload: bytes) -> bytes:
    """Return a DUMP payload with its footer changed to the RDB version that raftkv writes, and its checksum
    recomputed.
    """
    body = payload[:-_FOOTER_BYTES] + VERSION.to_bytes(2, "little")
    return body + int(CRC64.calc(body)).to_bytes(_CHECKSUM_BYTES, "little")


def has_valid_footer(payload: bytes, *, newer: bool = False) -> bool:
    """Return whether a payload has a supported version and a correct checksum."""
    checksum = int.from_bytes(payload[-_CHECKSUM_BYTES:], "little")
    return (
        len(payload) > _FOOTER_BYTES
        and (version_of(payload) <= _VERSION_MAX or (newer and version_of(payload) in _NEWER_VERSIONS))
        and int(CRC64.calc(payload[:-_CHECKSUM_BYTES])) == checksum
    )


def decode_payload(
    payload: bytes,
    *,
    newer: bool = False,
    charge: Callable[[int], None] | None = None,
    require: Callable[[int], None] | None = None,
    modules: Mapping[int, RdbEncoding] = MODULE_IMPORT_ENCODINGS,
    prebuild: bool = False,
) -> Any:
    """Decode a DUMP payload that passed :func:`has_valid_footer`. Raises PayloadError.

    Return the value. For a type that only command handlers can build, return a ``Replay``, which supplies the commands
    that create the value. With ``prebuild``, they may start from a part of it.

    The encodings in ``modules`` are accepted only with ``charge``, which is told how many of their items were
    decoded. Then a payload that is merely unsupported raises UnsupportedError.
    """
    reader = RdbReader(Source(io.BytesIO(payload[:-_FOOTER_BYTES]), "the payload"), version=version_of(payload))
    reader.items_max, reader.on_expansion, reader.builds_values = ITEMS_MAX, require, prebuild
    try:
        code = reader.source.take(1)[0]
        value_type, elements = reader.value(code, newer=newer, modules=None if charge is None else modules)
        items: list[Any] = []
        while batch := [*islice(elements, _CHECKED_ITEMS)]:
            items += batch
            if require is not None and not len(items) % _CHECKED_ITEMS:
                require(len(items) * _ITEM_BYTES)
    except LimitError:
        raise
    except RaftKVError as error:
        if charge is not None and isinstance(error, UnsupportedError):
            raise
        raise PayloadError(error.message) from error
    finally:
        if charge is not None:
            charge(reader.items)
    return value_type.from_elements(items)
