"""RAFT.SHARDS: show, add, remove and rebalance shards (:mod:`raftkv.server.shards`). Any node accepts these commands.

A change is answered once its plan is logged. The cluster then carries the plan out, whatever happens to the client.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from msgspec import DecodeError, msgpack, to_builtins

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command, lookup
from raftkv.errors import CommandError
from raftkv.machine.shards.directory import SHARDS_MAX
from raftkv.offline.shard_survivor import Survivor
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.serialization import encode_json, encode_msgpack
from raftkv.server.analytics import AnalyticsQuery, merged
from raftkv.server.client_state import completed
from raftkv.server.commands.common import declare_help, printable
from raftkv.server.commands.topology import members
from raftkv.server.context import ServerContext
from raftkv.server.shards import (
    Add,
    Cancel,
    Change,
    MakeEventual,
    MoveSlots,
    Place,
    Rebalance,
    Remove,
    SetAutopilot,
    Unplace,
)
from raftkv.store.keyspace import DATABASES_MAX
from raftkv.store.slots import SLOTS
from raftkv.util.setting_types import Members, is_wildcard, split_address

_SINCE: Final = "raftkv 0.1.0"
_NAME_BYTES_MAX: Final = 256
_SPANS_MAX: Final = 100
_AUTOPILOT_OPTIONS: Final = {b"INTERVAL": ("interval_s", 1, 86_400), b"MAXBYTES": ("bytes_max", 1024, 1 << 40)}
_change_command = partial(
    command,
    flags="admin noscript",
    group="raft",
    since=_SINCE,
    scope="server",
    complexity="O(N) with N the number of slots",
)


def _options(words: Argv) -> dict[str, bool]:
    given = {word.upper() for word in words}
    if not given <= {b"DRYRUN", b"FORCE"}:
        raise CommandError("syntax error")
    return {"dry_run": b"DRYRUN" in given, "force": b"FORCE" in given}


def _number(word: bytes, what: str, end: int) -> int:
    return parse_int(word, f"the {what} must be a number from 0 to {end - 1}", low=0, high=end - 1)


def _name(word: bytes, what: str) -> str:
    if not 0 < len(word) <= _NAME_BYTES_MAX:
        raise CommandError(f"{what} must have 1 to {_NAME_BYTES_MAX} characters")
    return printable(word, what)


def _placed(words: Argv) -> tuple[tuple[bytes, ...], tuple[int, ...], dict[str, bool]]:
    """Return the prefixes, the databases and the options."""
    prefixes, databases = set[bytes](), set[int]()
    while len(words) > 1 and (kind := words[0].upper()) in {b"PREFIX", b"DB"}:
        if kind == b"DB":
            databases.add(_number(words[1], "database", DATABASES_MAX))
        elif 0 < len(words[1]) <= _NAME_BYTES_MAX:
            prefixes.add(words[1])
        else:
            raise CommandError(f"a prefix must have 1 to {_NAME_BYTES_MAX} bytes")
        words = words[2:]
    if not (prefixes or databases):
        raise CommandError("syntax error")
    return tuple(sorted(prefixes)), tuple(sorted(databases)), _options(words)


async def _administer(context: ServerContext, change: Change) -> Reply:
    return encode_json(await completed(partial(context.node.shards.control.administer, change)))


@versioned
def can_report_spans(_version: int) -> bool:
    """Return whether the other members know the query for spans."""
    return True


async def _observed_spans(context: ServerContext) -> dict[str, object]:
    """Return the fields of a first plan that say which requests would span shards. They need the rights of HOTKEYS."""
    node, rights, hotkeys = context.node, context.client.rights, [b"HOTKEYS"]
    if node.shards.enabled or (rights is not None and rights.refusal(lookup(hotkeys), hotkeys)):
        return {}
    is_local = not can_report_spans(node.machine.cluster_version)
    reports = await node.analytics.collect(AnalyticsQuery("spans", 0), local=is_local)
    spans = merged(span for report in reports.values() if report is not None for span in report.spans)
    rows = [
        {
            "database": span.database,
            "prefixes": [prefix.decode(errors="backslashreplace") for prefix in span.prefixes],
            "kinds": sorted(span.kinds),
            "samples": span.samples,
        }
        for span in spans
        if span.database not in node.machine.eventual and not span.is_placed(node.machine.keyspace.placement)
    ]
    missing = sorted(member.node_id for member in members(node) if reports.get(member.node_id) is None)
    return {"spanning": rows[:_SPANS_MAX], "nodes_missing": missing}


@command(
    "RAFT.SHARDS STATUS",
    arity=2,
    flags="noscript stale",
    group="raft",
    since=_SINCE,
    scope="server",
    summary="Return, as JSON, each shard's members, leader, slots and size, and the progress and errors of a rebalance.",
    complexity="O(N) with N the number of shards",
)
async def shards_status(context: ServerContext, _argv: Argv) -> Reply:
    status = await completed(context.node.shards.control.status)
    if (rights := context.client.rights) is not None:
        for item in (item for shard in status.get("shards", ()) for item in shard["in_doubt"]):
            item["keys"] = [key for key in item["keys"] if rights.may_read(key.encode())]
    return encode_json(status)


@_change_command(
    "RAFT.SHARDS ADD",
    arity=-5,
    syntax="cluster_id node host:port [DRYRUN] [FORCE]",
    summary="Add the empty cluster of a node that listens for peers at host:port as a shard, and rebalance. Return the "
    "plan as JSON. DRYRUN only plans, and FORCE also moves slots above 16 MiB.",
)
async def shards_add(context: ServerContext, argv: Argv) -> Reply:
    cluster_id, options = _name(argv[2], "The cluster id"), _options(argv[5:])
    try:
        ((node_id, address),) = Members().read({_name(argv[3], "The node id"): _name(argv[4], "The address")}).items()
    except ValueError as error:
        raise CommandError(str(error)) from None
    if is_wildcard(split_address(address)[0]):
        raise CommandError(f"no node can connect to {address}; use an address at which the nodes can reach {node_id}")
    spans = await _observed_spans(context)
    plan = await completed(
        partial(context.node.shards.control.administer, Add(cluster_id, node_id, address, **options))
    )
    return encode_json(to_builtins(plan) | spans)


@_change_command(
    "RAFT.SHARDS REMOVE",
    arity=-3,
    syntax="shard [DRYRUN] [FORCE]",
    summary="Move all slots off a shard, and retire it once its client sessions have expired. Return the plan as JSON. "
    "With FORCE, a shard that has no slots retires at once, even if it is down.",
)
async def shards_remove(context: ServerContext, argv: Argv) -> Reply:
    return await _administer(context, Remove(_number(argv[2], "shard", SHARDS_MAX), **_options(argv[3:])))


@_change_command(
    "RAFT.SHARDS REBALANCE",
    arity=-2,
    syntax="[DRYRUN] [FORCE]",
    summary="Move slots until the shards use about the same memory, and return the plan as JSON. During a rebalance, "
    "FORCE lets that one move slots above 16 MiB.",
)
async def shards_rebalance(context: ServerContext, argv: Argv) -> Reply:
    return await _administer(context, Rebalance(**_options(argv[2:])))


@_change_command(
    "RAFT.SHARDS MOVE",
    arity=-5,
    syntax="first last shard [DRYRUN] [FORCE]",
    summary="Move the slots from first to last inclusive to a shard, and return the plan as JSON.",
)
async def shards_move(context: ServerContext, argv: Argv) -> Reply:
    first, last = (_number(word, "slot", SLOTS) for word in argv[2:4])
    target = _number(argv[4], "shard", SHARDS_MAX)
    return await _administer(context, MoveSlots(first, last, target, **_options(argv[5:])))


@_change_command(
    "RAFT.SHARDS PLACE",
    arity=-5,
    since="raftkv 0.3.0",
    syntax="shard <PREFIX prefix | DB index> [<PREFIX prefix | DB index> ...] [DRYRUN] [FORCE]",
    summary="Keep the keys with these prefixes, and those of these databases, together in one slot of a shard. If they "
    "have a rule already, move them there. Return the plan as JSON.",
    complexity="O(N) with N the number of keys",
)
async def shards_place(context: ServerContext, argv: Argv) -> Reply:
    prefixes, databases, options = _placed(argv[3:])
    return await _administer(context, Place(prefixes, databases, _number(argv[2], "shard", SHARDS_MAX), **options))


@_change_command(
    "RAFT.SHARDS UNPLACE",
    arity=-4,
    since="raftkv 0.3.0",
    syntax="<PREFIX prefix | DB index> [<PREFIX prefix | DB index> ...] [DRYRUN] [FORCE]",
    summary="Remove the rule that has these prefixes and databases, and return the plan as JSON.",
    complexity="O(N) with N the number of keys",
)
async def shards_unplace(context: ServerContext, argv: Argv) -> Reply:
    prefixes, databases, options = _placed(argv[2:])
    return await _administer(context, Unplace(prefixes, databases, **options))


@_change_command(
    "RAFT.SHARDS EVENTUAL",
    arity=-3,
    since="raftkv 0.3.0",
    syntax="index [DRYRUN]",
    summary="Make an empty database eventual on all shards, or spread the keys of an eventual database from shard 0 over "
    "them. This cannot be undone. Return the plan as JSON.",
    complexity="O(N) with N the number of shards",
)
async def shards_eventual(context: ServerContext, argv: Argv) -> Reply:
    return await _administer(context, MakeEventual(_number(argv[2], "database", DATABASES_MAX), **_options(argv[3:])))


@_change_command(
    "RAFT.SHARDS CANCEL",
    arity=2,
    summary="Stop the rebalance. Slots that have moved stay where they are.",
    complexity="O(1)",
)
async def shards_cancel(context: ServerContext, _argv: Argv) -> Reply:
    return await _administer(context, Cancel())


@_change_command(
    "RAFT.SHARDS AUTOPILOT",
    arity=-3,
    since="raftkv 0.3.0",
    syntax="<ON [INTERVAL seconds] [MAXBYTES bytes] | OFF>",
    summary="Turn automatic balancing of the shards' memory and load on or off. It moves at most MAXBYTES per INTERVAL.",
    complexity="O(1)",
)
async def shards_autopilot(context: ServerContext, argv: Argv) -> Reply:
    mode, names, settings = argv[2].upper(), [name.upper() for name in argv[3::2]], dict[str, Any]()
    if mode not in ({b"ON"} if names else {b"ON", b"OFF"}) or len(argv) % 2 == 0 or names - _AUTOPILOT_OPTIONS.keys():
        raise CommandError("syntax error; use ON [INTERVAL seconds] [MAXBYTES bytes], or OFF")
    for name, word in zip(names, argv[4::2], strict=True):
        field, low, high = _AUTOPILOT_OPTIONS[name]
        settings[field] = parse_int(word, f"{name.decode()} must be a number from {low} to {high}", low=low, high=high)
    return await _administer(context, SetAutopilot(mode == b"ON", **settings))


@_change_command(
    "RAFT.SHARDS RECOVER",
    arity=-3,
    since="raftkv 0.3.0",
    syntax="survivor [DRYRUN]",
    summary="Used by raftkv recover: check a survivor of another shard, which has lost its quorum, and fence off that "
    "shard's old members.",
)
async def shards_recover(context: ServerContext, argv: Argv) -> Reply:
    try:
        survivor = msgpack.decode(argv[2], type=Survivor)
    except (DecodeError, UnicodeDecodeError, RecursionError):
        raise CommandError("the survivor's state cannot be read; use raftkv recover of this release") from None
    shards, dry_run = context.node.shards, _options(argv[3:])["dry_run"]
    return encode_msgpack(await shards.spawn(shards.control.replacement.run(survivor, dry_run=dry_run)))


declare_help("RAFT.SHARDS", "raft", _SINCE)
