"""The commands that depend on keys of several shards, but need only stand-ins (:mod:`.values`) to decide what they do.

Once such a command has succeeded on the coordinator, ordinary commands do the same to the real values.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from raftkv.commands.registry import Argv
from raftkv.commands.streams.reads import group_name
from raftkv.protocol.replies import NIL_ARRAY, Reply
from raftkv.server.shards.transactions.calls import Call
from raftkv.server.shards.transactions.splitting import Split, by_shard, by_stream, split_msetex
from raftkv.server.shards.transactions.values import Detail


class Shortcut(NamedTuple):
    """How one command avoids copying its values."""

    details: Callable[[Call], list[tuple[Detail, bytes]]]
    """Returns what is needed of each key, as in :class:`.values.Need`."""
    effects: Callable[[Call, Reply], Split | None]
    """Given the reply on the coordinator, which is no error, returns the commands for the shards, if any."""
    shards_reply: bool = False
    """Whether the client's reply is that of those commands, because the stand-ins lack the data for it."""


def _each_key(detail: Detail) -> Callable[[Call], list[tuple[Detail, bytes]]]:
    return lambda call: [(detail, b"")] * len(call.keys)


def _list_move(sides: Callable[[Argv], Argv]) -> Shortcut:
    def is_left(call: Call) -> list[bool]:
        return [side.upper() == b"LEFT" for side in sides(call.argv)]

    def details(call: Call) -> list[tuple[Detail, bytes]]:
        return [(Detail.LEFT_END if is_left(call)[0] else Detail.RIGHT_END, b""), (Detail.TYPE, b"")]

    def effects(call: Call, item: bytes | None) -> Split | None:
        if item is None:
            return None
        from_left, to_left = is_left(call)
        pop = [b"LPOP" if from_left else b"RPOP", call.keys[0]]
        push = [b"LPUSH" if to_left else b"RPUSH", call.keys[1], item]
        return Split([*zip(call.shards, (pop, push), strict=True)])

    return Shortcut(details, effects)


def _set_move(call: Call, moved: int) -> Split | None:
    _, source, target, member = call.argv
    commands = [b"SREM", source, member], [b"SADD", target, member]
    return Split([*zip(call.shards, commands, strict=True)]) if moved else None


def _move_back(call: Call, can_undo: int) -> Split | None:
    commands = call.argv[:5], [call.argv[0], *call.argv[5:]]
    return Split([*zip(call.shards, commands, strict=True)]) if can_undo else None


def _pop(call: Call, reply: Reply) -> Split | None:
    """Pop from the first key that has elements, with which the reply begins."""
    if reply is NIL_ARRAY:
        return None
    assert call.command is not None
    argv, key, blocking = call.argv, reply[0], call.command.blocking
    narrowed = [argv[0], b"1", key, *argv[2 + len(call.keys) :]] if blocking is None else blocking.for_key(argv, key)
    return Split([(call.shards[call.keys.index(key)], narrowed)])


def _set_all(call: Call, reply: Reply) -> Split | None:
    assert call.command is not None
    return by_shard(call.command, call.argv, call.shards) if reply else None


def _json_details(call: Call) -> list[tuple[Detail, bytes]]:
    paths = [*call.argv[2::3], b"$"][: len(call.keys)]  # a malformed call may lack the last one
    return [(Detail.TYPE if path in {b"$", b"."} else Detail.WHOLE, b"") for path in paths]


SHORTCUTS: Final = {
    **dict.fromkeys(("LMOVE", "BLMOVE"), _list_move(lambda argv: argv[3:5])),
    **dict.fromkeys(("RPOPLPUSH", "BRPOPLPUSH"), _list_move(lambda _argv: [b"RIGHT", b"LEFT"])),
    **dict.fromkeys(
        ("BLPOP", "BRPOP", "LMPOP", "BLMPOP", "BZPOPMIN", "BZPOPMAX", "ZMPOP", "BZMPOP"),
        Shortcut(_each_key(Detail.TYPE), _pop, shards_reply=True),
    ),
    "SMOVE": Shortcut(lambda call: [(Detail.MEMBER, call.argv[3])] * 2, _set_move),
    "RAFT.PUTBACK": Shortcut(lambda call: [(Detail.MEMBER, call.argv[4]), (Detail.TYPE, b"")], _move_back),
    "MSETNX": Shortcut(_each_key(Detail.EXISTENCE), _set_all),
    "MSETEX": Shortcut(
        _each_key(Detail.EXISTENCE), lambda call, stored: split_msetex(call.argv, call.shards) if stored else None
    ),
    "JSON.MSET": Shortcut(_json_details, _set_all),
    "XREADGROUP": Shortcut(
        lambda call: [(Detail.GROUP, group_name(call.argv))] * len(call.keys),
        lambda call, _reply: by_stream(call.argv, call.shards),
        shards_reply=True,
    ),
}
"""By command name."""
