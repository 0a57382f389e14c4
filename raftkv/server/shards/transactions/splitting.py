"""Splits a command that repeats one operation for several keys into one command for each shard."""

from __future__ import annotations

from random import Random
from typing import Final, NamedTuple

from raftkv.commands import routing
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.commands.scan_cursors import merge_pages
from raftkv.errors import CommandError
from raftkv.protocol.replies import NIL_ARRAY, NamedPairs, Reply
from raftkv.server.shards.transactions.replies import Merge
from raftkv.store.slots import key_slot

_MERGES: Final[dict[object, Merge]] = {
    routing.Merge.ALL_SUCCEEDED: Merge.FIRST,
    routing.Merge.SUM: Merge.SUM,
    routing.Merge.KEY_ORDER: Merge.KEY_ORDER,
}


class Split(NamedTuple):
    """Commands that together do what one command does."""

    pieces: list[tuple[int, Argv]]
    """Each command with its shard."""
    merge: Merge = Merge.FIRST
    order: list[int] = []  # noqa: RUF012 -- never changed
    """For KEY_ORDER, the position in ``pieces`` of each key."""


def split(command: Command, argv: Argv, shards: list[int]) -> Split | None:
    """Split a call whose keys are on ``shards``, or return None if what it does to one key depends on another.

    Raises CommandError if the call is malformed in a way that only some of the pieces would be.
    """
    if command.routing is not None and command.routing.route is routing.Route.MULTI_SHARD:
        return by_shard(command, argv, shards, _MERGES[command.routing.merge])
    if command.wraps is not None:
        inner = command.wraps(argv)
        if (found := split(lookup(inner), inner, shards)) is not None:
            return found._replace(pieces=[(shard, argv[: -len(inner)] + piece) for shard, piece in found.pieces])
    if command.name == "XREAD":
        return by_stream(argv, shards)
    if command.name == "MSETEX" and {b"NX", b"XX"}.isdisjoint(map(bytes.upper, argv[2 + 2 * len(shards) :])):
        return split_msetex(argv, shards)
    return None


def by_shard(command: Command, argv: Argv, shards: list[int], merge: Merge = Merge.FIRST) -> Split:
    """Split a call with the same number of arguments for each key. Raises CommandError."""
    first, _, step = command.keys
    end = first + step * len(shards)
    if end > len(argv):
        raise CommandError(f"wrong number of arguments for '{command.wire_name}' command")
    groups = _grouped(argv[first:end], step, shards)
    pieces = [(shard, [*argv[:first], *words, *argv[end:]]) for shard, words in groups.items()]
    if merge is not Merge.KEY_ORDER:
        return Split(pieces, merge)
    positions = {shard: at for at, shard in enumerate(groups)}
    return Split(pieces, merge, [positions[shard] for shard in shards])


def split_msetex(argv: Argv, shards: list[int]) -> Split:
    """Split MSETEX. Each piece has all of its options."""
    end = 2 + 2 * len(shards)
    groups = _grouped(argv[2:end], 2, shards).items()
    return Split([(shard, [argv[0], b"%d" % (len(words) // 2), *words, *argv[end:]]) for shard, words in groups])


def by_stream(argv: Argv, shards: list[int]) -> Split:
    """Split XREAD or XREADGROUP by stream rather than by shard, because their replies omit streams without entries."""
    count = len(shards)
    options, keys, ids = argv[: -2 * count], argv[-2 * count : -count], argv[-count:]
    pieces = [(shard, [*options, key, after]) for shard, key, after in zip(shards, keys, ids, strict=True)]
    return Split(pieces, Merge.STREAMS)


def merge_values(split: Split, replies: list[Reply]) -> Reply:
    """Return the reply that a script gets, given those to the pieces. :mod:`.replies` does the same in RESP."""
    if errors := [reply for reply in replies if isinstance(reply, CommandError)]:
        return errors[0]
    match split.merge:
        case Merge.SUM:
            return sum(replies)
        case Merge.KEY_ORDER:
            items = [iter(reply or ()) for reply in replies]
            return [next(items[at], None) for at in split.order]
        case Merge.STREAMS:
            return NamedPairs(pair for reply in replies if isinstance(reply, list) for pair in reply) or NIL_ARRAY
    return replies[0]


def merge_listings(argv: Argv, replies: list[Reply], rng: Random) -> Reply:
    """Return the reply to KEYS, SCAN, DBSIZE or RANDOMKEY, given those of all shards. Keys are in the order of slots."""
    match argv[0].upper():
        case b"DBSIZE":
            return sum(replies)
        case b"RANDOMKEY":
            return rng.choice([key for key in replies if key is not None] or [None])
        case b"SCAN":
            return merge_pages(replies)
    return sorted((key for reply in replies for key in reply), key=key_slot)


def _grouped(words: Argv, step: int, shards: list[int]) -> dict[int, Argv]:
    groups: dict[int, Argv] = {}
    for at, shard in enumerate(shards):
        groups.setdefault(shard, []).extend(words[at * step : (at + 1) * step])
    return groups
