"""Routes for browsing keys: a search that returns pages, and a stream that keeps a page up to date."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing
from typing import Annotated, Final

from msgspec import Meta, Struct, field

from raftkv.server.http_api import key_search
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.connection import NodeConnection
from raftkv.server.http_api.key_follower import KeyFollower
from raftkv.server.http_api.key_search import KeyInfo, Position
from raftkv.server.http_api.problems import ProblemError
from raftkv.server.http_api.routing import route
from raftkv.server.http_api.schemas import QueryParams, ReadParams, Strict, Text, to_bytes, to_text
from raftkv.store.slots import SLOTS

PAGE_MAX: Final = 200
ROUND_S: Final = 1.0
"""The interval at which a stream checks its key, unless a watch reports a change sooner."""
ROUND_S_MIN: Final = 0.5
LIST_S: Final = 3.0
"""The interval at which a stream reads its listed keys and the key counts."""
QUIET_ENTRIES_PER_S: Final = 20
"""The fastest growth of the log at which a stream uses RAFT.WATCH."""
READ_TIMEOUT_S: Final = 3.0


class Cursor(Strict):
    """Where a search continues. It is valid on every member."""

    slot: Annotated[int, Meta(ge=0, lt=SLOTS)] = 0
    after: Text | None = None


class Search(Strict):
    """The keys to find."""

    match: Annotated[Text, Meta(description="A glob pattern.")] = "*"
    type: Annotated[str, Meta(max_length=32, description="A type, as TYPE reports it.")] | None = None
    count: Annotated[int, Meta(ge=1, le=PAGE_MAX, description="The most keys to return.")] = 50
    cursor: Cursor | None = None


class Found(Struct):
    """A page of keys. It may be short or empty although more follow. The cursor is null on the last page."""

    keys: list[KeyInfo]
    cursor: Cursor | None
    progress: Annotated[float, Meta(description="The share of the database searched so far, from 0 to 1.")]


class Followed(Strict):
    """The keys to follow."""

    key: Annotated[Text | None, Meta(description="A key whose value is followed too.")] = None
    keys: Annotated[list[Text], Meta(max_length=PAGE_MAX)] = field(default_factory=list)


class KeyUpdate(Struct, omit_defaults=True):
    """The current state of what a stream follows. Members that were not read in this round are absent."""

    key: KeyInfo | None = None
    changed: Annotated[bool, Meta(description="Whether the value of key may have changed.")] = False
    keys: list[KeyInfo] | None = None
    counts: Annotated[
        list[int | None] | None, Meta(description="The keys in each database, or null if not allowed.")
    ] = None
    stale: Annotated[str | None, Meta(description="Why the keys cannot be read now. The stream keeps trying.")] = None


@route("POST", "/keys/search", needs=("SCAN 0",))
async def search_keys(caller: Caller, query: ReadParams, body: Search) -> Found:
    """Find keys, with their type, time to live and size. Keys outside the user's key patterns are left out."""
    key_search.require_type(caller)
    connection = await caller.connect(db=query.db)
    if query.consistency is not None:
        await connection.set_consistency(query.consistency)
    filters = [b"MATCH", to_bytes(body.match), *([] if body.type is None else [b"TYPE", body.type.encode()])]
    given = body.cursor or Cursor()
    start = Position(given.slot, None if given.after is None else to_bytes(given.after))
    keys, end = await key_search.search(caller, connection, start, filters, body.count)
    described = await key_search.describe(caller, connection, keys)
    cursor = None if end is None else Cursor(end.slot, None if end.after is None else to_text(end.after))
    return Found([info for info in described if info.type != "none"], cursor, key_search.progress(end))


@route("POST", "/keys/events")
async def follow_keys(caller: Caller, query: QueryParams, body: Followed) -> AsyncIterator[KeyUpdate]:
    """Stream the state of some keys, and the key counts. Changes are coalesced into at most two events a second."""
    listed = [*map(to_bytes, body.keys)]
    opened = [] if body.key is None else [to_bytes(body.key)]
    caller.require(*([b"TYPE", key] for key in (*opened, *listed)))
    follower = KeyFollower(caller, query.db, opened[0]) if opened else None
    now = asyncio.get_running_loop().time
    log = _LogProgress()
    list_due, listed_index = now(), None
    while True:
        began = now()
        update = KeyUpdate()
        is_due = began >= list_due
        is_polled = caller.is_eventual(query.db) or caller.is_sharded  # this node's log does not show the changes
        try:
            connection = await caller.shared(db=query.db)
            connection.timeout_s = READ_TIMEOUT_S
            if is_due:
                list_due = began + LIST_S
                update.counts = await _counts(caller)
            if not is_polled:
                await log.read(connection, began)
            if follower is not None:
                info, changed = await follower.check(connection, may_watch=not is_polled and log.is_quiet)
                if changed or is_due:
                    update.key, update.changed = info, changed
            if is_due and (is_polled or log.index != listed_index):
                update.keys, listed_index = await key_search.describe(caller, connection, listed), log.index
        except ProblemError as error:
            if error.status < 500:
                raise
            update.stale, list_due, listed_index = error.message, began, None
        if update != KeyUpdate():
            yield update
        await (asyncio.sleep(ROUND_S) if follower is None else follower.wait(ROUND_S))
        await asyncio.sleep(began + ROUND_S_MIN - now())


class _LogProgress:
    """Measures how fast the log grows."""

    def __init__(self) -> None:
        self.index: int | None = None
        self.is_quiet = False
        self._read_at = 0.0

    async def read(self, connection: NodeConnection, now: float) -> None:
        index = await connection.execute([b"RAFT.TOKEN"])
        if not isinstance(index, int):  # the cluster has just become sharded
            self.index, self.is_quiet = None, False
            return
        self.is_quiet = self.index is not None and index - self.index <= QUIET_ENTRIES_PER_S * (now - self._read_at)
        self.index, self._read_at = index, now


async def _counts(caller: Caller) -> list[int | None]:
    """Return the number of keys in each database. The count is a local read, which needs no leader."""
    count = caller.database_count
    if not caller.allows([b"DBSIZE"]):
        return [None] * count
    selects = {number: [b"SELECT", b"%d" % number] for number in range(1, count)}
    with closing(await caller.connect(timeout_s=READ_TIMEOUT_S)) as connection:
        await connection.execute([b"READ", b"LOCAL"])
        # A new connection is in database 0, also for a user who may not run SELECT.
        numbers = [number for number, select in selects.items() if caller.allows(select)]
        replies = await connection.pipeline([b"DBSIZE"], *(argv for n in numbers for argv in (selects[n], [b"DBSIZE"])))
    sizes = dict(zip([0, *numbers], replies[::2], strict=True))
    return [size if isinstance(size := sizes.get(number), int) else None for number in range(count)]
