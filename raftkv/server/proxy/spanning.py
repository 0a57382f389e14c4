"""Runs the commands that concern every shard, as their declarations say (:mod:`raftkv.commands.routing`).

A read is sent as a *survey*: each shard also reports which slots it owned at the instant of its read. The replies are
used only if they cover every slot exactly once, so a move can neither hide a key nor show it twice.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import closing, suppress
from functools import cache, partial
from itertools import chain, starmap
from typing import Any, Final, NamedTuple, TypeAlias

from raftkv.commands.registry import Argv, Command, all_commands
from raftkv.commands.routing import BUSY_SHARD, Merge, Route, Routing
from raftkv.commands.scan_args import parse_cursor
from raftkv.commands.scan_cursors import has_inner_cursors, inner_cursor, merge_pages
from raftkv.commands.search.pipeline.execution import SHARD_ROWS, STATISTICS, Run, add_tallies, for_shards, merge
from raftkv.commands.search.statistics import Tally
from raftkv.commands.slots import READS_ALL_KEYS, is_flush
from raftkv.commands.traits import Removes
from raftkv.errors import BusyError, CommandError, NoLeaderError, PartialError, RaftKVError, UnknownOutcomeError
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Raw, Reply
from raftkv.protocol.tokens import format_token, parse_token
from raftkv.routing.retries import Attempts
from raftkv.rules import rules_of, versioned
from raftkv.server.connections import transact
from raftkv.server.proxy.collected import Replies
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.exchange import RETRY_S, lost
from raftkv.server.proxy.router import EVENTUAL_SHARD, STILL_MOVING, Router, decode
from raftkv.server.proxy.upstream import TOO_LARGE
from raftkv.server.shards import WORDS_PER_KEY, merge_by_key
from raftkv.store.slots import SLOTS, key_slot
from raftkv.versions import V9

Handler: TypeAlias = Callable[[Router, Sender, Argv], Awaitable[Reply]]

REPORT_WAIT_S: Final = 2.0
"""How long a report waits for a shard."""
_TOO_OLD: Final = b"-CROSSSLOT "
_UNAVAILABLE: Final = tuple(f"-{kind.code} ".encode() for kind in (BusyError, NoLeaderError))
_OWNED: Final = [b"RAFT.SLOTS", b"OWNED"]


class _Surveyed(NamedTuple):
    ranges: list[list[int]]
    reply: Any
    has_placed_keys: int = 0


@cache
def _spanning_commands() -> dict[str, Command]:
    commands = (item for parent in all_commands() for item in (parent, *parent.subcommands.values()))
    return {item.full_name: item for item in commands if item.routing is not None and item.routing.spans_shards}


def spanning_handler(name: str, *, eventual: bool) -> Handler | None:
    """Return the handler of a command that needs every shard. In an eventual database, see :func:`eventual_handler`."""
    command = _spanning_commands().get(name)
    if command is None or (eventual and command.scope == "data" and command.routing is not BUSY_SHARD):
        return None
    return partial(_run, command)


def eventual_handler(router: Router, db: int, command: Command, slots: Collection[int]) -> Handler | None:
    """Return the handler of a command that needs several shards in an eventual database. Nothing is atomic there."""
    spread = router.node.machine.shards.directory.by_slot
    if spread and command.removes is Removes.ALL_DATABASES:
        return lambda router, sender, argv: _write_each(router, sender.but(db=spread[0]), argv)
    if db in spread:
        if is_flush(command) or command.full_name in {"SCRIPT LOAD", "SCRIPT FLUSH"}:
            return _write_each
        if command.name in READS_ALL_KEYS:
            return partial(_run, command)
        if len(slots) > 1 and command.name.encode() in WORDS_PER_KEY:
            return partial(_run_by_key, writes=command.write)
    return spanning_handler(command.full_name, eventual=True)


async def _run_by_key(router: Router, sender: Sender, argv: Argv, *, writes: bool) -> Reply:
    step = WORDS_PER_KEY[argv[0].upper()]
    if (len(argv) - 1) % step:
        raise CommandError(f"wrong number of arguments for '{argv[0].decode().lower()}' command")
    pieces = [[argv[0], *argv[at : at + step]] for at in range(1, len(argv), step)]
    replies = await router.run(sender, pieces, [key_slot(piece[1]) for piece in pieces], writes=writes)
    errors = [reply for reply in replies if reply.startswith(b"-")]
    return Raw(errors[0] if errors and not writes else merge_by_key([argv], b"".join(replies), len(pieces)))


def _run(command: Command, router: Router, sender: Sender, argv: Argv) -> Awaitable[Reply]:
    routing = command.routing
    assert routing is not None
    run: Callable[[Routing, Router, Sender, Argv], Awaitable[Reply]]
    match routing.route, routing.merge:
        case Route.CURSOR, _:
            run = _scan_keys if command.name == "SCAN" else partial(_scan, merge_all=_shortest_page)
        case Route.QUERY, _ if command.name == "FT.SEARCH":
            run = partial(_search, _version=router.node.machine.cluster_version)
        case Route.QUERY, _:
            run = _query
        case Route.REPORT, _:
            run = _report
        case Route.SCRIPT_CACHE, _:
            run = _find_scripts
        case Route.TOKEN, _:
            run = _token
        case _, Merge.RANDOM:
            run = _random_key
        case _, Merge.ONE_SUCCEEDED:
            run = _kill
        case _, Merge.MIN:
            run = _wait
        case _ if command.scope == "server":
            run = _ask_nodes
        case _:
            run = _write_all if command.write else _read
    return run(routing, router, sender, argv)


async def _ask_all(
    router: Router, sender: Sender, argv: Argv, shards: list[int], *, patient: bool = False
) -> list[Any]:
    """Run a read on several shards at once, and return their decoded RESP3 replies. Raises an error reply."""
    replies, missing = Replies(router.collected, len(shards)), {*shards}

    async def ask(at: int, shard: int) -> None:
        replies.put([at], await router.ask(shard, sender.but(proto=3), [argv], writes=False, patient=patient))
        missing.discard(shard)
        if router.collected.is_too_large(replies.size):
            replies.put([at], [encode(lost(shard, TOO_LARGE, writes=False), 2)])
        if missing:
            replies.hold()

    with closing(replies):
        await asyncio.gather(*starmap(ask, enumerate(shards)))
        return [*map(decode, await replies.take())]


def _covers_each_slot_once(ranges: Iterable[list[int]]) -> bool:
    ordered = sorted(ranges)
    return [*(item[0] for item in ordered), SLOTS] == [0, *(item[1] + 1 for item in ordered)]


# ------------------------------------------------------------------ reads of keys
async def _survey(router: Router, sender: Sender, argv: Argv, shards: list[int]) -> list[_Surveyed]:
    return [_Surveyed(*reply) for reply in await _ask_all(router, sender.but(survey=True), argv, shards)]


async def _read_all_slots(router: Router, sender: Sender, argv: Argv) -> dict[int, Any]:
    """Return the replies of shards that together owned every slot exactly once."""
    async for attempt in router.attempts():
        shards = router.shards() if attempt else sorted({item.shard for item in router.node.shards.ranges()})
        found = await _survey(router, sender, argv, shards)
        if _covers_each_slot_once(chain.from_iterable(item.ranges for item in found)):
            return {shard: item.reply for shard, item in zip(shards, found, strict=True)}
        router.node.shards.refresh()
    raise BusyError(STILL_MOVING)


async def _read(routing: Routing, router: Router, sender: Sender, argv: Argv) -> Reply:
    replies = await _read_all_slots(router, sender, argv if routing.for_shard is None else routing.for_shard(argv))
    return routing.merged(argv, [*replies.values()])


async def _scan_keys(routing: Routing, router: Router, sender: Sender, argv: Argv) -> Reply:
    """Run SCAN. Once every proxy can route inner cursors, sending one lets the shard end its page within a slot."""
    version = min(map(router.node.shards.control.view.cluster_version, router.shards()), default=0)
    if (cursor := parse_cursor(argv[1])) < SLOTS and version and has_inner_cursors(version):
        argv = [argv[0], b"%d" % inner_cursor(cursor), *argv[2:]]
    return await _scan(routing, router, sender, argv, merge_pages)


async def _scan(
    routing: Routing, router: Router, sender: Sender, argv: Argv, merge_all: Callable[[list[Any]], Reply]
) -> Reply:
    """Scan from the cursor's slot up to the end of the range that its owner has. A cursor modulo SLOTS is a slot."""
    assert routing.parse is not None
    slot, argv = routing.parse(argv), argv if routing.for_shard is None else routing.for_shard(argv)
    async for attempt in router.attempts():
        found = await _survey(router, sender, argv, router.shards() if attempt else [router.owners[slot]])
        for ranges, reply, has_placed_keys in found:
            if has_placed_keys:  # they are listed with their own hash slots, but by another shard
                return merge_all([*(await _read_all_slots(router, sender, argv)).values()])
            end = slot
            for first, last in sorted(ranges):
                if first <= end <= last:
                    end = last + 1
            if end > slot:
                cursor, items = int(reply[0]), reply[1]
                if cursor and cursor % SLOTS < end:
                    return [reply[0], items]
                return [b"%d" % (end % SLOTS), [item for item in items if end == SLOTS or _slot_of(item) < end]]
        router.node.shards.refresh()
    raise BusyError(STILL_MOVING)


def _shortest_page(pages: list[Any]) -> Reply:
    """Merge all shards' pages of SCHEMA.SCAN or BRANCH.DIFF, up to where the first has stopped, even within a slot."""
    cursors = [int(cursor) for cursor, _ in pages]
    end, within = min(((cursor % SLOTS, cursor // SLOTS) for cursor in cursors if cursor), default=(SLOTS, 0))
    items = [item for _, page in pages for item in page if _slot_of(item) < end + bool(within)]
    return [b"%d" % (end % SLOTS + within * SLOTS), sorted(items, key=_slot_of)]


def _slot_of(item: bytes | dict[bytes, bytes]) -> int:
    return key_slot(item if isinstance(item, bytes) else item[b"key"])


async def _random_key(_routing: Routing, router: Router, sender: Sender, argv: Argv) -> Reply:
    sizes = await _read_all_slots(router, sender.but(unrestricted=True), [b"DBSIZE"])
    if not any(sizes.values()):
        return None
    (shard,) = random.choices([*sizes], [*sizes.values()])  # noqa: S311 -- protects no secret
    (chosen,) = await _survey(router, sender, argv, [shard])
    if chosen.reply is not None:
        return chosen.reply
    # Its keys have expired or moved.
    return next((key for key in (await _read_all_slots(router, sender, argv)).values() if key is not None), None)


async def _query(routing: Routing, router: Router, sender: Sender, argv: Argv) -> Reply:
    assert routing.parse is not None
    run = Run(router.node.cursors, sender.user)
    request = routing.parse(argv, run.work)
    known = Tally() if request.needs_statistics else None
    while True:
        try:
            replies = [*(await _read_all_slots(router, sender, for_shards(argv, known))).values()]
        except RaftKVError as error:
            if known is None or STATISTICS.decode() not in error.message:
                raise
            known = None  # a shard below cluster version 11 scores by its own documents, so all must
        else:
            if not add_tallies(known, replies):
                return merge(request, replies, run)


@versioned
async def _search(routing: Routing, router: Router, sender: Sender, argv: Argv, _version: int) -> Reply:
    """Run FT.SEARCH. Each shard is upgraded by itself, so another one may still need the protocol of version 9."""
    try:
        return await _query(routing, router, sender, argv)
    except RaftKVError as error:
        if SHARD_ROWS.decode() not in error.message:
            raise
    return await rules_of(V9, in_server=True)[_search](routing, router, sender, argv, V9)


# ------------------------------------------------------------------ scripts
async def _find_scripts(_routing: Routing, router: Router, sender: Sender, argv: Argv) -> Reply:
    """Answer SCRIPT EXISTS. Clients expect to run such a script with any key, so the shards that lack it get a copy."""
    digests = [*map(bytes.lower, argv[2:])]
    (own,) = await _ask_all(router, sender, argv, [router.healthy_shard()])
    found = {digest for digest, exists in zip(digests, own, strict=True) if exists}
    if wanted := [digest for digest in digests if digest not in found or not router.scripts.is_shared(digest)]:
        with suppress(RaftKVError):  # shards of earlier releases cannot be searched
            found |= await router.scripts.find(wanted, {})
    return [int(digest in found) for digest in digests]


async def _kill(_routing: Routing, router: Router, sender: Sender, argv: Argv) -> Reply:
    """Send a kill to every shard, and return the first reply other than NOTBUSY, if there is one.

    A shard that runs a script is as silent as one that is down, so each is asked until a script would have timed out.
    """
    node, sender = router.node, sender.but(db=router.sharded_database(sender.context.db))
    deadline = node.clock.monotonic() + node.settings.script_time_limit_s

    async def ask(shard: int) -> bytes:
        async for _ in Attempts((RETRY_S,), node.clock.monotonic, asyncio.sleep, deadline):
            (reply,) = await router.ask(shard, sender, [argv], writes=False, patient=True)
            if not reply.startswith(_UNAVAILABLE):
                break
        return reply

    tasks = [router.spawn(ask(shard)) for shard in router.shards()]
    try:
        for answered in asyncio.as_completed(tasks):
            if not (reply := await answered).startswith(b"-NOTBUSY "):
                break
        return Raw(reply)
    finally:
        for task in tasks:
            task.cancel()


# ------------------------------------------------------------------ server commands
async def _ask_nodes(routing: Routing, router: Router, sender: Sender, argv: Argv) -> Reply:
    return routing.merged(argv, await _ask_all(router, sender, argv, router.shards()))


def _shards_with_keys(router: Router, sender: Sender) -> list[int]:
    db = sender.context.db
    first = {EVENTUAL_SHARD} if router.starts_on_shard_0(db) else set()
    return sorted(first if first and not router.is_spread(db) else {*first, *router.owners})


async def _wait(routing: Routing, router: Router, sender: Sender, argv: Argv) -> Reply:
    """Wait on every shard to which the client may have written."""
    return routing.merged(argv, await _ask_all(router, sender, argv, _shards_with_keys(router, sender), patient=True))


async def _report(routing: Routing, router: Router, sender: Sender, argv: Argv) -> Reply:
    async def ask(shard: int) -> Any:
        try:
            async with asyncio.timeout(REPORT_WAIT_S):
                return (await _ask_all(router, sender, argv, [shard]))[0]
        except TimeoutError:
            return BusyError(f"shard {shard} did not answer within {REPORT_WAIT_S:g} s")
        except RaftKVError as error:
            return error

    if routing.is_local(argv):
        return Raw((await router.ask(router.home, sender, [argv], writes=False))[0])
    shards = _shards_with_keys(router, sender)
    replies = dict(zip(shards, await asyncio.gather(*map(ask, shards)), strict=True))
    missing = [shard for shard, reply in replies.items() if isinstance(reply, RaftKVError)]
    if missing == shards:
        raise replies[shards[0]]
    report = routing.merged(argv, [reply for shard, reply in replies.items() if shard not in missing])
    assert isinstance(report, dict)
    return report | {b"shards_missing": missing}


async def _token(_routing: Routing, router: Router, sender: Sender, argv: Argv) -> Reply:
    """Collect one log index per shard, and start again unless exactly one of them had each slot meanwhile.

    Otherwise the source's index could precede a move and the target's follow it, and a change stream that starts there
    could deliver a key's older changes after its newer ones.
    """
    async for _ in router.attempts():
        asked = (router.ask(shard, sender, [_OWNED, argv, _OWNED], writes=False) for shard in router.shards())
        before, tokens, after = zip(*(map(decode, replies) for replies in await asyncio.gather(*asked)), strict=True)
        if before == after and _covers_each_slot_once(chain.from_iterable(after)):
            return format_token(parse_token(b",".join(tokens)))
        router.node.shards.refresh()
    raise BusyError(STILL_MOVING)


# ------------------------------------------------------------------ writes
async def _write_all(_routing: Routing, router: Router, sender: Sender, argv: Argv) -> Reply:
    """Run a write on all shards as one transaction, if they all have cluster version 10."""
    context = sender.context
    reply = await transact(router.node, sender.user, context.db, context.proto, [argv], branch=context.branch)
    return await _write_each(router, sender, argv) if reply.startswith(_TOO_OLD) else Raw(reply)


async def _write_each(router: Router, sender: Sender, argv: Argv) -> Reply:
    """Run a write on each shard by itself. The reply says if only some have run it."""
    shards = router.shards()
    asked = (router.ask(shard, sender, [argv], writes=True) for shard in shards)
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
