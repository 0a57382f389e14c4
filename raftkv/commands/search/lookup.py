"""Finds the search index that a command names."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from typing import Final

from raftkv.commands.args import printable_arg
from raftkv.commands.index_builds import require_complete
from raftkv.commands.registry import Context
from raftkv.errors import CommandError, LimitError, RefusedError, module_error
from raftkv.fast import HashValue
from raftkv.indexes.search_index import SearchIndex
from raftkv.rules import versioned
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.work import SEARCH_QUERY

OUTDATED_BYTES_MAX: Final = 2 * 1024 * 1024
"""The most that a query reindexes in order to hide expired fields. Like the next two, it affects how the log replays."""
_HASH_BYTES: Final = 128
_BYTES_PER_STEP: Final = 4
_SCANNED_KEYS_MAX: Final = 100_000
_PLAIN_NAME: Final = re.compile(rb"[!-~]{1,128}")


def search_indexes(ctx: Context) -> Mapping[bytes, SearchIndex]:
    """Return the search indexes of the selected database. Raises CommandError for an eventual database."""
    if ctx.db.eventual:
        raise LimitError("an eventual database has no search indexes; use a linearizable database")
    ctx.db.get_or_stub(b"")  # raises for the placeholder of an eventual database
    return {} if ctx.db.collections is None else ctx.db.collections.search_indexes


def find_index(ctx: Context, name: bytes) -> SearchIndex:
    """Return the index that has a name, or else that alias. It may be incomplete. Raises CommandError."""
    index = search_indexes(ctx).get(name) or index_with_alias(ctx, name)
    if index is None:
        raise _no_such_index(ctx, name)
    return index


@versioned
def _no_such_index(_ctx: Context, name: bytes) -> CommandError:
    # Clients and the proxy act on an error's first word, so only a plain name may take the place of ERR.
    return (module_error if _PLAIN_NAME.fullmatch(name) else CommandError)(f"{printable_arg(name)}: no such index")


def index_with_alias(ctx: Context, alias: bytes) -> SearchIndex | None:
    """Return the index that has ``alias``, or None."""
    return next((index for index in search_indexes(ctx).values() if alias in index.definition.aliases), None)


def check_nothing_to_skip(ctx: Context, prefixes: tuple[bytes, ...]) -> None:
    """Raise CommandError unless SKIPINITIALSCAN is sure to make no difference to an index on ``prefixes``.

    Each node derives an index from the current documents, so it cannot tell which of them are older.
    """
    database = ctx.db
    keys = chain.from_iterable(map(database.bucket, database.used_slots()))
    is_unknown = ctx.keyspace.slot_states is not None or database.size > _SCANNED_KEYS_MAX
    if is_unknown or any(key.startswith(prefixes) for key in keys):
        raise RefusedError(
            "SKIPINITIALSCAN is not supported while keys may have a prefix of the index, because an index always "
            "covers all of its documents; leave the option out"
        )


def _is_outdated(index: SearchIndex, value: ExpiringHash, now_ms: int) -> bool:
    """Return whether an indexed field of a hash has expired, or all of its fields have."""
    deadlines = [*map(value.deadlines.get, index.hash_fields)]
    return any(at_ms is not None and at_ms <= now_ms for at_ms in deadlines) or not value.has_live_fields(now_ms)


@versioned
def _charge_reindexing(ctx: Context, index: SearchIndex, hashes: list[tuple[bytes, ExpiringHash]]) -> None:
    """Raise CommandError if hiding the expired fields of ``hashes`` would stall the node."""
    size = 0
    for _, value in hashes:
        size += _HASH_BYTES + index.read(value).size
        if size > OUTDATED_BYTES_MAX:
            break
    ctx.charge(min(size, OUTDATED_BYTES_MAX) // _BYTES_PER_STEP, SEARCH_QUERY)
    if size > OUTDATED_BYTES_MAX:
        raise LimitError(
            "many indexed fields have just expired and are still being removed; nothing was done, so try again shortly",
            code="TRYAGAIN",
        )


@contextmanager
def open_index(ctx: Context, name: bytes) -> Iterator[SearchIndex]:
    """Provide a complete index for a query. Raises CommandError.

    The index includes keys that have expired but are not yet removed, so the query must check its matches.
    """
    index = find_index(ctx, name)
    require_complete(ctx, index)
    database = ctx.db
    # Expired hash fields stay in the index until an entry removes them. Hide them only for this query, because a later
    # command may run at an earlier time.
    stale = [] if index.on_json else database.keys_with_expired_fields()
    hashes = [(key, database.stored(key)) for key in stale if key.startswith(index.prefixes)]
    hashes = [(key, value) for key, value in hashes if _is_outdated(index, value, database.now_ms)]
    if hashes:
        _charge_reindexing(ctx, index, hashes)
    try:
        for key, value in hashes:
            index.update_key(key, HashValue(database.live_fields(value)) or None)
        yield index
    finally:
        for key, value in hashes:
            index.update_key(key, value)
