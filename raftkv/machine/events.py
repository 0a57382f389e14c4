"""Redis keyspace notifications, derived from the commands in the log.

Each node notifies its own clients while it applies the log, so nothing is sent between nodes. The events of a command
follow from its name and from the keys that it changed. While notifications are unused, they cost nothing.

Source: https://redis.io/docs/latest/develop/use/keyspace-notifications/
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from raftkv.commands.registry import Argv, Context
from raftkv.store.keyspace import Keyspace

Tell: TypeAlias = Callable[[str, bytes, int, bytes], None]
"""Called with (class, event, database, key)."""
Change: TypeAlias = tuple[int, bytes]
"""A changed key: (database, key)."""

GENERIC, STRING, LIST, SET, HASH, ZSET, STREAM, MODULE, EXPIRED, EVICTED = "g$lshztdxe"

_CLASSES: Final = {
    STRING: "APPEND:append GETSET:set INCRBYFLOAT:incrbyfloat SET:set SETNX:set SETRANGE:setrange "
    "INCR:incrby INCRBY:incrby DECR:incrby DECRBY:incrby SETEX:set PSETEX:set SETBIT:setbit BITFIELD:setbit BITOP:set "
    "PFADD:pfadd PFMERGE:pfadd",
    GENERIC: "DEL:del DELETE:del UNLINK:del GETDEL:del MDEL:del PERSIST:persist COPY:copy_to RESTORE:restore EXPIRE:expire "
    "PEXPIRE:expire EXPIREAT:expire PEXPIREAT:expire GETEX:expire",
    LIST: "LPUSH:lpush LPUSHX:lpush RPUSH:rpush RPUSHX:rpush LINSERT:linsert LSET:lset LREM:lrem LTRIM:ltrim LPOP:lpop "
    "RPOP:rpop BLPOP:lpop BRPOP:rpop SORT:sortstore",
    SET: "SADD:sadd SREM:srem SPOP:spop SDIFFSTORE:sdiffstore SINTERSTORE:sinterstore SUNIONSTORE:sunionstore",
    HASH: "HSET:hset HMSET:hset HSETNX:hset HDEL:hdel HINCRBY:hincrby HINCRBYFLOAT:hincrbyfloat",
    ZSET: "ZADD:zadd ZINCRBY:zincr ZREM:zrem ZREMRANGEBYSCORE:zremrangebyscore ZREMRANGEBYRANK:zremrangebyrank "
    "ZREMRANGEBYLEX:zremrangebylex ZPOPMIN:zpopmin ZPOPMAX:zpopmax BZPOPMIN:zpopmin BZPOPMAX:zpopmax "
    "ZDIFFSTORE:zdiffstore ZINTERSTORE:zinterstore ZUNIONSTORE:zunionstore ZRANGESTORE:zrangestore GEOADD:zadd "
    "GEOSEARCHSTORE:geosearchstore GEORADIUS:georadiusstore GEORADIUSBYMEMBER:georadiusstore",
    EVICTED: "EVICTED:evicted",
    STREAM: "XADD:xadd XDEL:xdel XTRIM:xtrim XSETID:xsetid",
    MODULE: "JSON.SET:json.set JSON.MSET:json.mset JSON.MERGE:json.merge JSON.DEL:json.del JSON.FORGET:json.del "
    "JSON.CLEAR:json.clear JSON.NUMINCRBY:json.numincrby JSON.NUMMULTBY:json.nummultby JSON.STRAPPEND:json.strappend "
    "JSON.TOGGLE:json.toggle JSON.ARRAPPEND:json.arrappend JSON.ARRINSERT:json.arrinsert JSON.ARRPOP:json.arrpop "
    "JSON.ARRTRIM:json.arrtrim",
}  # fmt: skip
_USUAL: Final = {
    name.encode(): (kind, event.encode())
    for kind, text in _CLASSES.items()
    for name, event in (one.split(":") for one in text.split())
}
_SILENT: Final = frozenset(
    b"CLEAR EVAL EVALSHA FCALL FLUSHALL FLUSHDB PFDEBUG RAFT.AS SWAPDB XACK XAUTOCLAIM XCLAIM XREADGROUP".split()
)
"""Commands that emit no event of their own. In a script, each inner command emits its events.

Redis also reports the consumers that XAUTOCLAIM, XCLAIM and XREADGROUP create, and trimming by XADD. Those events
cannot be derived from the command alone.
"""
_STORES: Final = frozenset(b"BITOP EXPIRE EXPIREAT GEORADIUS GEORADIUSBYMEMBER PEXPIRE PEXPIREAT RESTORE SORT".split())
"""Commands that, like the ``*STORE`` commands, emit only ``del`` if they leave the key absent."""
_ENDS: Final = {b"LEFT": b"l", b"RIGHT": b"r"}


@dataclass
class Events:
    """Emits keyspace notifications on one node. Implements :class:`raftkv.machine.runner.Observer`."""

    keyspace: Callable[[], Keyspace]
    tell: Tell
    _changed: dict[Change, None] = field(default_factory=dict)
    _running: bool = False

    def changed(self, database: int, key: bytes) -> None:
        if self._running:
            self._changed[database, key] = None
        else:  # a change between commands is an expiry
            self.tell(EXPIRED, b"expired", database, key)

    def replaced(self) -> None:
        """Do nothing: installing a snapshot emits no events."""

    def concerns(self, _raw: object) -> bool:
        return True

    def begin(self) -> None:
        """Start collecting the keys that the next command changes."""
        self._running = True
        self._changed.clear()

    def end(self, context: Context, argv: Argv) -> None:
        """Emit the events for the command that has just run."""
        self._running = False
        name = argv[0].upper()
        if self._changed and name not in _SILENT:
            for kind, event, (database, key) in self._happened(name, argv, list(self._changed), context.db_index):
                self.tell(kind, event, database, key)

    def _is_there(self, place: Change) -> bool:
        return self.keyspace().databases[place[0]].raw(place[1]) is not None

    def _happened(
        self, name: bytes, argv: Argv, changed: list[Change], here: int
    ) -> Iterator[tuple[str, bytes, Change]]:
        special = _SPECIAL.get(name)
        if special is not None:
            yield from special(self, argv, changed, here)
            return
        kind, event = _USUAL.get(name, (GENERIC, name.lower()))
        for place in changed:
            there = self._is_there(place)
            if there or not _only_stores(name):
                yield kind, event, place
            if there and name in {b"SETEX", b"PSETEX"}:
                yield GENERIC, b"expire", place
            if not there and event not in {b"del", b"evicted"}:
                yield GENERIC, b"del", place

    def _gone(self, place: Change) -> Iterator[tuple[str, bytes, Change]]:
        if not self._is_there(place):
            yield GENERIC, b"del", place


Happened: TypeAlias = Iterator[tuple[str, bytes, Change]]


def _only_stores(name: bytes) -> bool:
    """Return whether the command emits only ``del`` when it leaves its key absent, as after an empty result."""
    return name.endswith(b"STORE") or name in _STORES


def _set(_events: Events, argv: Argv, changed: list[Change], _here: int) -> Happened:
    words = {word.upper() for word in argv[3:]}
    for place in changed:
        yield STRING, b"set", place
        if not words.isdisjoint({b"EX", b"PX", b"EXAT", b"PXAT"}):
            yield GENERIC, b"expire", place


def _mset(_events: Events, argv: Argv, _changed: list[Change], here: int) -> Happened:
    for key in argv[1::2]:  # a key that is listed twice is set twice
        yield STRING, b"set", (here, key)


def _getex(events: Events, argv: Argv, changed: list[Change], _here: int) -> Happened:
    for place in changed:
        event = b"persist" if argv[2].upper() == b"PERSIST" else b"expire" if events._is_there(place) else b"del"
        yield GENERIC, event, place


def _zadd(_events: Events, argv: Argv, changed: list[Change], _here: int) -> Happened:
    added = b"zincr" if b"INCR" in {word.upper() for word in argv[2:6]} else b"zadd"
    for place in changed:
        yield ZSET, added, place


def _rename(_events: Events, argv: Argv, _changed: list[Change], here: int) -> Happened:
    yield GENERIC, b"rename_from", (here, argv[1])
    yield GENERIC, b"rename_to", (here, argv[2])


def _move(_events: Events, argv: Argv, _changed: list[Change], here: int) -> Happened:
    yield GENERIC, b"move_from", (here, argv[1])
    yield GENERIC, b"move_to", (int(argv[2]), argv[1])


def _lmove(events: Events, argv: Argv, _changed: list[Change], here: int) -> Happened:
    ends = [_ENDS[word.upper()] for word in argv[3:5]] if len(argv) > 4 else [b"r", b"l"]
    yield LIST, ends[1] + b"push", (here, argv[2])
    yield LIST, ends[0] + b"pop", (here, argv[1])
    yield from events._gone((here, argv[1]))


def _xgroup(_events: Events, argv: Argv, changed: list[Change], _here: int) -> Happened:
    for place in changed:
        yield STREAM, b"xgroup-" + argv[1].lower(), place


def _smove(events: Events, argv: Argv, changed: list[Change], here: int) -> Happened:
    yield SET, b"srem", (here, argv[1])
    yield from events._gone((here, argv[1]))
    if (here, argv[2]) in changed:
        yield SET, b"sadd", (here, argv[2])


def _pop_of_several(events: Events, argv: Argv, changed: list[Change], _here: int) -> Happened:
    words = {word.upper() for word in argv}
    kind, event = next(
        (kind, event)
        for word, kind, event in (
            (b"LEFT", LIST, b"lpop"), (b"RIGHT", LIST, b"rpop"), (b"MIN", ZSET, b"zpopmin"), (b"MAX", ZSET, b"zpopmax"),
        )
        if word in words
    )  # fmt: skip
    for place in changed:
        yield kind, event, place
        yield from events._gone(place)


_SPECIAL: Final[dict[bytes, Callable[[Events, Argv, list[Change], int], Happened]]] = {
    b"XGROUP": _xgroup, b"SET": _set, b"MSET": _mset, b"MSETNX": _mset, b"GETEX": _getex, b"ZADD": _zadd,
    b"RENAME": _rename, b"RENAMENX": _rename, b"MOVE": _move, b"LMOVE": _lmove,
    b"RPOPLPUSH": _lmove, b"BLMOVE": _lmove, b"BRPOPLPUSH": _lmove, b"SMOVE": _smove, b"LMPOP": _pop_of_several,
    b"ZMPOP": _pop_of_several, b"BLMPOP": _pop_of_several, b"BZMPOP": _pop_of_several,
}  # fmt: skip
