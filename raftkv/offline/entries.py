"""Decodes log entries (command batches, configurations, aborts and no-ops) for display as text or JSON."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from raftkv.consensus.membership.configuration import CONFIGURATION, Configuration
from raftkv.consensus.repair.aborts import ABORT, AbortRecord
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import (
    ALARM,
    DIGEST,
    FENCE,
    FORWARDED,
    MODES,
    OPEN,
    ORDER,
    PLAIN,
    TICK,
    TXN,
    WAITING,
    WATCH,
    Group,
    commands_in,
    groups,
    groups_in,
    timestamp_of,
)
from raftkv.machine.catalog import CATALOG
from raftkv.machine.nested_groups import as_sent
from raftkv.machine.shards.orders import SHARDS

BATCH: Final = 0
NO_OP: Final = 1
ARGUMENT_BYTES_SHOWN: Final = 32
ARGUMENTS_SHOWN: Final = 8
COMMANDS_SHOWN: Final = 4
"""The number of commands shown for each group of commands in a log entry, unless full output is requested."""

_KINDS: Final = {
    PLAIN: "plain",
    TXN: "transaction",
    OPEN: "open session",
    WATCH: "watch",
    TICK: "tick",
    DIGEST: "digest",
    ALARM: "alarm",
    MODES: "modes",
    WAITING: "waiting clients",
    ORDER: "order",
    FORWARDED: "forwarded",
    FENCE: "fence",
}


def explain(payload: bytes, index: int, *, whole: bool = False) -> dict[str, Any]:
    """Decode an entry into a JSON-ready dict. An entry that cannot be decoded gets the field ``unreadable``.

    With ``whole``, include all commands and arguments. Otherwise include only the first few, abbreviated.
    """
    kind = payload[0] if payload else -1
    try:
        if kind == BATCH:
            return _batch(payload, whole=whole)
        if kind == CONFIGURATION:
            return _configuration(Configuration.decode(payload, index))
        if kind == ABORT:
            record = AbortRecord.decode(payload)
            return {"entry": "abort", "aborted_index": record.entry, "position": str(record.position)}
    except InvariantError as error:
        return {"entry": "unreadable", "unreadable": error.message}
    if kind == NO_OP:
        return {"entry": "no-op"}
    return {"entry": "unreadable", "unreadable": f"kind {kind}" if payload else "no payload"}


def time_text(stamp_ms: int) -> str:
    """Format a timestamp as UTC with milliseconds, or as a number if it is out of calendar range."""
    try:
        return datetime.fromtimestamp(stamp_ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    except (ValueError, OverflowError, OSError):
        return f"{stamp_ms} ms"


def argument_text(word: bytes, limit: int | None = ARGUMENT_BYTES_SHOWN) -> str:
    r"""Format an argument as text. Non-UTF-8 bytes become ``\xNN``, and a truncated argument shows its full size."""
    if limit is None or len(word) <= limit:
        return word.decode("utf-8", "backslashreplace")
    return f"{word[:limit].decode('utf-8', 'backslashreplace')}...({len(word)}B)"


def _batch(payload: bytes, *, whole: bool) -> dict[str, Any]:
    stamp_ms = timestamp_of(payload)
    shown = [_group(group, whole=whole) for group in groups(payload)]
    return {"entry": "batch", "stamp_ms": stamp_ms, "time": time_text(stamp_ms), "groups": shown}


def _group(group: Group, *, whole: bool) -> dict[str, Any]:
    shown: dict[str, Any] = {"kind": _KINDS[group.kind], "db": group.database}
    if group.run is not None:
        run = group.run
        shown |= {"session": run.session.hex(), "sequence": run.sequence, "acknowledged": run.acknowledged}
    if group.watches:
        shown["watched"] = [
            {"db": key.database, "key": argument_text(key.key), "index": key.index} for key in group.watches
        ]
    if group.kind == OPEN:
        shown["ttl_ms"] = group.numbers[0]
    elif group.kind == FENCE:
        shown["index"] = group.numbers[0]
    elif group.kind == DIGEST:
        shown |= {"index": group.numbers[0], "digest": f"{group.numbers[1]:016x}"}
    elif group.kind == FORWARDED:
        origin, sequence, previous = group.numbers
        shown |= {"origin": f"{origin:015x}", "sequence": sequence, "previous": previous}
        shown["groups"] = [_group(group, whole=whole) for group in groups_in(group)]
    if group.kind in {PLAIN, TXN, WATCH, ALARM, MODES, WAITING, ORDER}:
        commands = [_readable(argv) for argv in commands_in(group)] if group.kind == ORDER else commands_in(group)
        if group.kind == PLAIN:
            with suppress(CommandError):  # a damaged RAFT.GROUP is shown as it is
                commands = [sent for argv in commands for sent in as_sent(argv)]
        kept = commands if whole else commands[:COMMANDS_SHOWN]
        shown |= {"count": len(commands), "commands": [_arguments(argv, whole=whole) for argv in kept]}
    return shown


def _readable(argv: list[bytes]) -> list[bytes]:
    """Rewrite an order about shards or the catalog as its name and ``field=value`` words. Leave any other as it is."""
    if len(argv) != 2 or argv[0] not in {SHARDS, CATALOG}:
        return argv
    try:
        fields = msgspec.msgpack.decode(argv[1], type=dict[str, Any])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return argv
    name = str(fields.pop("type", ""))
    if isinstance(fields.get("data"), bytes):
        fields["data"] = f"{len(fields['data'])}B"
    return [argv[0], name.encode(), *(f"{field}={value}".encode() for field, value in fields.items())]


def _arguments(argv: Sequence[bytes], *, whole: bool) -> list[str]:
    if whole:
        return [argument_text(word, None) for word in argv]
    shown = [argument_text(word) for word in argv[:ARGUMENTS_SHOWN]]
    return shown if len(argv) <= ARGUMENTS_SHOWN else [*shown, f"...({len(argv)}words)"]


def _configuration(configuration: Configuration) -> dict[str, Any]:
    return {"entry": "configuration", "members": configuration.describe_members(), **members(configuration)}


def members(configuration: Configuration) -> dict[str, Any]:
    """Return the voters, the learners and the disk ids of removed members in a Raft configuration, as a JSON-ready
    dict.
    """
    return {
        "voters": [_member(configuration, voter) for voter in configuration.voters],
        "learners": [_member(configuration, item) for item in configuration.ids if item not in configuration.voters],
        "removed_disks": list(configuration.removed),
    }


def _member(configuration: Configuration, node_id: str) -> dict[str, str]:
    member = configuration.get(node_id)
    assert member is not None  # node_id comes from this configuration
    return {"id": member.node_id, "address": member.address, "disk": member.disk}


def one_line(found: dict[str, Any]) -> str:
    """Format a result of :func:`explain` as one line."""
    kind = found["entry"]
    if kind == "batch":
        return f"{found['time']} " + "; ".join(f"{_head(item)}{' | '.join(_commands(item))}" for item in _flat(found))
    if kind == "abort":
        return f"abort: entry {found['aborted_index']}, {found['position']}"
    if kind == "configuration":
        return f"configuration: {found['members']}"
    return f"unreadable: {found['unreadable']}" if kind == "unreadable" else str(kind)


def all_lines(found: dict[str, Any]) -> list[str]:
    """Format a result of :func:`explain` with one line per command."""
    if found["entry"] != "batch":
        return [one_line(found)]
    lines = [str(found["time"])]
    for item in _flat(found):
        lines += [_head(item) + text for text in _commands(item) or [""]]
    return lines


def _flat(found: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the items of a decoded log entry as a flat list. A batch that a follower forwarded is one item with others
    nested in it; the batch is listed first, followed by its nested items.
    """
    return [item for group in found["groups"] for item in (group, *group.get("groups", ()))]


def _head(group: dict[str, Any]) -> str:
    kind = group["kind"]
    head = "" if kind == "plain" else f"{kind} "
    if "session" in group:
        head = f"session {group['session'][:8]} #{group['sequence']} {head}"
    if "watched" in group:
        head += "watching " + ",".join(quoted(item["key"]) for item in group["watched"]) + " "
    if kind == "open session":
        return f"{head}for {group['ttl_ms']} ms"
    if kind == "forwarded":
        return f"{head}by {group['origin']} #{group['sequence']} ({len(group['groups'])} groups)"
    if kind == "digest":
        return f"{head}{group['digest']} at {group['index']}"
    return f"{head}db{group['db']} " if "commands" in group else head


def _commands(group: dict[str, Any]) -> list[str]:
    shown = [" ".join(map(quoted, argv)) for argv in group.get("commands", [])]
    left = group.get("count", 0) - len(shown)
    return [*shown, f"and {left:,} more"] if left else shown


def quoted(word: str) -> str:
    """Return ``word`` unchanged, or its repr if it is empty or contains separators or unprintable characters."""
    plain = word.isprintable() and not any(item.isspace() or item in "|;" for item in word)
    return word if word and plain else repr(word)
