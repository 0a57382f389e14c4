"""Commands that concern every shard: their replies are combined into the reply of a single Redis.

A read is sent as a *survey*: each shard also reports which slots it owned at the instant of its read. The replies are
used only if they cover every slot exactly once, so a move can neither hide a key nor show it twice.
"""

from __future__ import annotations

import asyncio
import heapq
import random
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeAlias

from raftkv.commands.registry import Argv
from raftkv.commands.scan_args import parse_cursor
from raftkv.commands.search.aggregate import Aggregation
from raftkv.commands.search.hybrid import Hybrid
from raftkv.commands.search.info import merge_info, merge_tag_values
from raftkv.commands.search.pipeline.execution import SHARD_ROWS, Parser, Run, merge
from raftkv.commands.search.profile import parse_profile
from raftkv.commands.search.query import Search
from raftkv.commands.search.version9 import request as version9_request
from raftkv.commands.search.version9 import results as version9_results
from raftkv.errors import BusyError, PartialError, RaftKVError, UnknownOutcomeError
from raftkv.protocol.replies import Raw, Reply
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.router import EVENTUAL_SHARD, STILL_MOVING, Router, decode
from raftkv.server.proxy.timeseries import merge_replies, shard_query
from raftkv.store.slots import SLOTS, key_slot
from raftkv.versions import V10

Handler: TypeAlias = Callable[[Router, Sender, Argv], Awaitable[Reply]]


class _Surveyed(NamedTuple):
    ranges: list[list[int]]
    reply: Any


async def ask_all(
    router: Router, sender: Sender, argv: Argv, shards: list[int], *, writes: bool = False, patient: bool = False
) -> list[bytes]:
    """Run a command on several shards at once, and return their encoded replies."""
    asked = (router.ask(shard, sender, [argv], writes=writes, patient=patient) for shard in shards)
    return [reply for (reply,) in await asyncio.gather(*asked)]


async def _survey(router: Router, sender: Sender, argv: Argv, shards: list[int]) -> list[_Surveyed]:
    replies = await ask_all(router, sender.but(proto=3, survey=True), argv, shards)
    return [_Surveyed(*decode(reply)) for reply in replies]


async def _read_all_slots(router: Router, sender: Sender, argv: Argv) -> dict[int, Any]:
    """Return the replies of shards that together owned every slot exactly once."""
    async for attempt in router.attempts():
        shards = router.shards() if attempt else sorted({item.shard for item in router.node.shards.ranges()})
        found = await _survey(router, sender, argv, shards)
        ranges = sorted(chain.from_iterable(item.ranges for item in found))
        if [*(first for first, _ in ranges), SLOTS] == [0, *(last + 1 for _, last in ranges)]:
            return {shard: item.reply for shard, item in zip(shards, found, strict=True)}
        router.node.shards.refresh()
    raise BusyError(STILL_MOVING)


async def _scan_range(router: Router, sender: Sender, argv: Argv, slot: int, key_of: Callable[[Any], bytes]) -> Reply:
    """Scan from ``slot`` up to the end of the range that its owner has. A cursor modulo SLOTS is a slot."""
    async for attempt in router.attempts():
        for ranges, reply in await _survey(router, sender, argv, router.shards() if attempt else [router.owners[slot]]):
            end = slot
            for first, last in sorted(ranges):
                if first <= end <= last:
                    end = last + 1
            if end > slot:
                cursor, items = int(reply[0]), reply[1]
                if cursor and cursor % SLOTS < end:
                    return [reply[0], items]
                return [b"%d" % (end % SLOTS), [item for item in items if end == SLOTS or key_slot(key_of(item)) < end]]
        router.node.shards.refresh()
    raise BusyError(STILL_MOVING)


async def _scan(router: Router, sender: Sender, argv: Argv) -> Reply:
    return await _scan_range(router, sender, argv, min(parse_cursor(argv[1]), SLOTS - 1), bytes)


async def _schema_scan(router: Router, sender: Sender, argv: Argv) -> Reply:
    return await _scan_range(router, sender, argv, parse_cursor(argv[2]) % SLOTS, itemgetter(b"key"))


async def _keys(router: Router, sender: Sender, argv: Argv) -> Reply:
    return [*chain.from_iterable((await _read_all_slots(router, sender, argv)).values())]


async def _dbsize(router: Router, sender: Sender, argv: Argv) -> Reply:
    return sum((await _read_all_slots(router, sender, argv)).values())


async def _randomkey(router: Router, sender: Sender, argv: Argv) -> Reply:
    """Choose a shard in proportion to its keys, and let it choose the key."""
    sizes = await _read_all_slots(router, sender.but(unrestricted=True), [b"DBSIZE"])
    if not any(sizes.values()):
        return None
    (shard,) = random.choices([*sizes], [*sizes.values()])  # noqa: S311 -- protects no secret
    (chosen,) = await _survey(router, sender, argv, [shard])
    if chosen.reply is not None:
        return chosen.reply
    # Its keys have expired or moved.
    return next((key for key in (await _read_all_slots(router, sender, argv)).values() if key is not None), None)


async def _json_find(router: Router, sender: Sender, argv: Argv) -> Reply:
    """Merge the shards' matches in key order. The shards have validated the options."""
    replies = [*(await _read_all_slots(router, sender, argv)).values()]
    limit, words = None, iter(argv[3:])
    for word in map(bytes.upper, words):
        if word in {b"LIMIT", b"AFTER", b"RETURN"}:
            value = next(words)
            limit = int(value) if word == b"LIMIT" else limit
    if isinstance(replies[0], list):
        return [*islice(heapq.merge(*replies, key=lambda item: item[0] if isinstance(item, list) else item), limit)]
    if isinstance(replies[0], int):
        return min(total := sum(replies), limit or total)
    plan = _add_up(replies)
    plan[b"indexes"] = sorted({path for reply in replies for path in reply[b"indexes"]})
    plan[b"found"] = min(plan[b"found"], limit or plan[b"found"])
    return plan


async def _query(parse: Parser, router: Router, sender: Sender, argv: Argv) -> Reply:
    run = Run(router.node.cursors, sender.user)
    request = parse(argv, run.work)
    return merge(request, [*(await _read_all_slots(router, sender, [*argv, SHARD_ROWS])).values()], run)


async def _ft_search(router: Router, sender: Sender, argv: Argv) -> Reply:
    """Use the protocol of version 9 while any shard may run that release. Each shard is upgraded by itself."""
    if router.node.machine.cluster_version >= V10:
        try:
            return await _query(Search, router, sender, argv)
        except RaftKVError as error:
            if SHARD_ROWS.decode() not in error.message:
                raise
    query, options = version9_request.parse_request(argv)
    parts = await _read_all_slots(router, sender, [*argv, version9_request.PARTIAL])
    return version9_results.merge([*parts.values()], query, options)


async def _json_index_list(router: Router, sender: Sender, argv: Argv) -> Reply:
    indexes: dict[tuple[bytes, bytes], list[dict[bytes, Any]]] = {}
    for index in chain.from_iterable((await _read_all_slots(router, sender, argv)).values()):
        indexes.setdefault((index[b"collection"], index[b"path"]), []).append(index)
    return [*map(_add_up, indexes.values())]


async def _hook_list(router: Router, sender: Sender, argv: Argv) -> Reply:
    hooks: dict[bytes, dict[bytes, Any]] = {}
    for hook in chain.from_iterable((await _read_all_slots(router, sender, argv)).values()):
        if (first := hooks.setdefault(hook[b"name"], hook)) is not hook:
            first[b"failures"] += hook[b"failures"]
    return [*hooks.values()]


async def _hook_errors(router: Router, sender: Sender, argv: Argv) -> Reply:
    """Merge the shards' errors, newest first. The shards have validated COUNT."""
    replies = (await _read_all_slots(router, sender, argv)).values()
    return [*islice(heapq.merge(*replies, key=itemgetter(b"time"), reverse=True), int(argv[2]) if argv[1:] else None)]


async def _label_query(router: Router, sender: Sender, argv: Argv) -> Reply:
    return merge_replies(argv, (await _read_all_slots(router, sender, shard_query(argv))).values())


async def _ft_info(router: Router, sender: Sender, argv: Argv) -> Reply:
    return merge_info([*(await _read_all_slots(router, sender, argv)).values()])


async def _ft_tagvals(router: Router, sender: Sender, argv: Argv) -> Reply:
    return merge_tag_values([*(await _read_all_slots(router, sender, argv)).values()])


def _add_up(maps: list[dict[bytes, Any]]) -> dict[bytes, Any]:
    """Return the first map, with each number replaced by its sum over all maps."""
    return {
        name: sum(item[name] for item in maps) if isinstance(value, int) else value for name, value in maps[0].items()
    }


async def _write_all(router: Router, sender: Sender, argv: Argv) -> Reply:
    """Run a write on every shard. It is not atomic, so the reply says if only some have run it."""
    shards = router.shards()
    db = router.sharded_database(sender.context.db)
    asked = (
        router.ask(shard, sender if shard == EVENTUAL_SHARD else sender.but(db=db), [argv], writes=True)
        for shard in shards
    )
    replies = {shard: reply for shard, (reply,) in zip(shards, await asyncio.gather(*asked), strict=True)}
    failed = {shard: reply for shard, reply in replies.items() if reply.startswith(b"-")}
    if not failed:
        return Raw(replies[shards[0]])
    if len(failed) == len(shards):
        unknown = f"-{UnknownOutcomeError.code} ".encode()
        return Raw(max(failed.values(), key=lambda reply: reply.startswith(unknown)))
    done = ", ".join(str(shard) for shard in shards if shard not in failed)
    causes = "; ".join(f"shard {shard}: {reply[1:-2].decode(errors='replace')}" for shard, reply in failed.items())
    raise PartialError(f"{argv[0].decode().upper()} ran only on shard {done}; {causes}")


_ONE_DATABASE: Final[dict[str, Handler]] = {
    "SCAN": _scan,
    "HOOK.LIST": _hook_list,
    "HOOK.ERRORS": _hook_errors,
    "SCHEMA.SCAN": _schema_scan,
    "KEYS": _keys,
    "DBSIZE": _dbsize,
    "RANDOMKEY": _randomkey,
    "FT.SEARCH": _ft_search,
    "FT.AGGREGATE": partial(_query, Aggregation),
    "FT.HYBRID": partial(_query, Hybrid),
    "FT.PROFILE": partial(_query, parse_profile),
    "JSON.FIND": _json_find,
    "JSON.INDEX LIST": _json_index_list,
    "FT.INFO": _ft_info,
    "FT.TAGVALS": _ft_tagvals,
    **dict.fromkeys(("TS.MGET", "TS.MRANGE", "TS.MREVRANGE", "TS.QUERYINDEX"), _label_query),
    "FLUSHDB": _write_all,
    "CLEAR": _write_all,
}
_ALL_DATABASES: Final[dict[str, Handler]] = {"FLUSHALL": _write_all, "SWAPDB": _write_all}


def spanning_handler(name: str, *, eventual: bool) -> Handler | None:
    """Return the handler of a data command that needs every shard. An eventual database has only one."""
    return _ALL_DATABASES.get(name) or (None if eventual else _ONE_DATABASE.get(name))
