"""RAFT.WATCH and RAFT.PAST, which stream key changes and past values from the log (:mod:`raftkv.server.watch`)."""

from __future__ import annotations

from typing import NamedTuple

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command, lookup
from raftkv.commands.traits import KeyPrefix
from raftkv.errors import CommandError
from raftkv.machine.changes import Interest, known_markers
from raftkv.machine.machine import StateMachine
from raftkv.protocol.replies import Reply
from raftkv.protocol.tokens import parse_token
from raftkv.server.client_state import Client, completed
from raftkv.server.context import ServerContext
from raftkv.server.watch import ShardedError

_SINCE = "raftkv 0.1.0"
_SYNTAX = "<KEY key | PREFIX prefix> [KEY key | PREFIX prefix ...] [FROM index | AFTER position] [MOVES]"


class WatchRequest(NamedTuple):
    """The arguments of RAFT.WATCH."""

    interests: list[Interest]
    after: dict[int, int] | None
    """By shard, the log index after which to start. None stands for now."""
    follows_moves: bool


def parse_watch(argv: Argv, database: int, shard: int) -> WatchRequest:
    """Parse RAFT.WATCH. The index of FROM belongs to the log of ``shard``. Raises CommandError."""
    follows_moves = len(argv) % 2 == 0 and argv[-1].upper() == b"MOVES"
    options = [(word.upper(), value) for word, value in zip(argv[1::2], argv[2::2], strict=False)]
    interests = [Interest(database, name, word == b"PREFIX") for word, name in options if word in {b"KEY", b"PREFIX"}]
    starts = [(word, value) for word, value in options if word in {b"FROM", b"AFTER"}][:1]
    if not interests or 1 + 2 * (len(interests) + len(starts)) + follows_moves != len(argv):
        raise CommandError(f"syntax error: RAFT.WATCH {_SYNTAX}")
    return WatchRequest(interests, _parse_start(*starts[0], shard) if starts else None, follows_moves)


def _parse_start(word: bytes, value: bytes, shard: int) -> dict[int, int]:
    if word == b"FROM":
        return {shard: parse_int(value, "FROM requires a log index of 1 or more", low=1) - 1}
    try:
        return parse_token(value)
    except ValueError:
        raise CommandError("AFTER requires a log index, or shard:index pairs joined by commas") from None


def check_may_watch(client: Client) -> None:
    """Raise CommandError unless the state of the connection allows a RAFT.WATCH."""
    if client.proto != 3:
        raise CommandError("RAFT.WATCH requires RESP3 push messages: send HELLO 3 first")
    if client.eventual:
        raise CommandError(
            f"database {client.db} is eventual: its changes have no total order. Watch a linearizable database"
        )
    if client.is_watcher:
        raise CommandError(
            "this connection already has a RAFT.WATCH: send RAFT.UNWATCH, then watch all keys and prefixes in one "
            "command"
        )


@command(
    "RAFT.WATCH",
    arity=-3,
    flags="noscript no_multi",
    acl_categories="read",
    group="raft",
    since=_SINCE,
    scope="server",
    syntax=_SYNTAX,
    summary="Push every change to these keys, in order and with its log index. Returns the index after which the stream "
    "starts, or on the proxy port a position with one index per shard. "
    "With MOVES, stream this shard's keys with a marker for each move of slots. Requires RESP3.",
    complexity="O(1); replaying history is O(N + M) in a separate process, for N keys and M commands since a snapshot",
)
async def watch(context: ServerContext, argv: Argv) -> Reply:
    client, number = context.client, context.node.machine.shards.number or 0
    interests, after, follows_moves = parse_watch(argv, client.db, number)
    check_may_watch(client)
    if after is not None and number not in after:
        raise CommandError(f"the position has no index for shard {number}, which this node belongs to")
    first = None if after is None else after[number] + 1
    await completed(context.node.replicator.read_barrier)
    client.watch_command = argv
    context.node.access.check(client, lookup(argv), argv)  # its permissions may have changed during the barrier
    shards = context.node.machine.shards
    if (
        not follows_moves
        and shards.number is not None
        and not all(_is_local(context.node.machine, item) for item in interests)
    ):
        raise ShardedError("some of the keys may be on other shards")
    index = await context.node.watch_service.watch(client, interests, first, follows_moves=follows_moves)
    if not follows_moves:
        return index
    known = (
        known_markers(context.node.machine) if context.node.watch_service.is_live(client) else []
    )  # a replay sends its own
    return {
        b"index": index,
        b"shards": [[shard.number, int(shard.state == "retired")] for shard in shards.directory.shards],
        b"slots": [[*marker[1:]] for marker in known],
    }


def _is_local(machine: StateMachine, interest: Interest) -> bool:
    slot = machine.keyspace.placement[interest.database](interest.name)
    return not interest.is_prefix and machine.shards.map.owner(slot) == machine.shards.number


@command(
    "RAFT.UNWATCH",
    arity=1,
    flags="noscript no_multi fast",
    group="raft",
    since=_SINCE,
    scope="server",
    summary="Cancel this connection's RAFT.WATCH. Returns 1 if there was one.",
)
def unwatch(context: ServerContext, _argv: Argv) -> Reply:
    return int(context.node.watch_service.forget(context.client))


@command(
    "RAFT.PAST",
    arity=4,
    flags="admin noscript no_multi",
    group="raft",
    since=_SINCE,
    scope="server",
    syntax="<INDEX index | TIME unix-time-milliseconds | SHARDTIME unix-time-milliseconds> prefix",
    summary="Replay the log to a point, and push each key with the prefix that has changed since, as a DUMP payload of its "
    "value then. Returns the point's index and time. A shard accepts only SHARDTIME, and answers for its own keys. "
    "Used by raftkv rollback; requires RESP3.",
    complexity="O(N + M) in a separate process, for N keys and M commands since a snapshot",
    key_prefixes=lambda argv: [KeyPrefix(argv[3], "access")],
)
async def past(context: ServerContext, argv: Argv) -> Reply:
    client, node, kind = context.client, context.node, argv[1].upper()
    if kind not in {b"INDEX", b"TIME", b"SHARDTIME"}:
        raise CommandError("syntax error: a point is INDEX index or TIME milliseconds")
    point = parse_int(argv[2], f"{kind.decode()} requires a number of 1 or more", low=1)
    if client.proto != 3:
        raise CommandError("RAFT.PAST requires RESP3 push messages: send HELLO 3 first")
    if client.eventual:
        raise CommandError(f"database {client.db} is eventual, so the log does not hold its past")
    if node.shards.enabled and kind != b"SHARDTIME":  # the caller would take this shard's keys for all
        raise CommandError(
            "a sharded cluster has one log for each shard; use --to-time with raftkv rollback 0.3 or later"
        )
    if kind == b"SHARDTIME" and not node.shards.enabled:
        raise CommandError("this cluster is not sharded; use TIME")
    return await node.past.send(client, point, argv[3], by_time=kind != b"INDEX")
