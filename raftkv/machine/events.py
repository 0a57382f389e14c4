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

Notify: TypeAlias = Callable[[str, bytes, int, bytes], None]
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
}
_DEFAULT_EVENTS: Final = {
    name.encode(): (kind, event.encode())
    for kind, text in _CLASSES.items()
    for name, event in (part.split(":") for part in text.split())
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
class KeyspaceNotifier:
    """Emits keyspace notifications on one node. Implements :class:`raftkv.machine.runner.Observer`."""

    keyspace: Callable[[], Keyspace]
    notify: Notify
    _changed: dict[Change, None] = field(default_factory=dict)
    _running: bool = False

    def changed(self, database: int, key: bytes) -> None:
        if self._running:
            self._changed[database, key] = None
        else:  # a change between commands is an expiry
            self.notify(EXPIRED, b"expired", database, key)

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
            for kind, event, (database, key) in self._events_for(name, argv, list(self._changed), context.db_index):
                self.notify(kind, event, database, key)

    def _exists(self, db_key: Change) -> bool:
        return self.keyspace().databases[db_key[0]].raw(db_key[1]) is not None

    def _events_for(
        self, name: bytes, argv: Argv, changed: list[Change], db_index: int
    ) -> Iterator[tuple[str, bytes, Change]]:
        special = _SPECIAL.get(name)
        if special is not None:
            yield from special(self, argv, changed, db_index)
            return
        kind, event = _DEFAULT_EVENTS.get(name, (GENERIC, name.lower()))
        for db_key in changed:
            exists = self._exists(db_key)
            if exists or not _only_stores(name):
                yield kind, event, db_key
            if exists and name in {b"SETEX", b"PSETEX"}:
                yield GENERIC, b"expire", db_key
            if not exists and event not in {b"del", b"evicted"}:
                yield GENERIC, b"del", db_key

    def _del_if_missing(self, db_key: Change) -> Iterator[tuple[str, bytes, Change]]:
        if not self._exists(db_key):
            yield GENERIC, b"del", db_key


EventStream: TypeAlias = Iterator[tuple[str, bytes, Change]]


def _only_stores(name: bytes) -> bool:
    """Return whether the command emits only ``del`` when it leaves its key absent, as after an empty result."""
    return name.endswith(b"STORE") or name in _STORES


def _set(_events: KeyspaceNotifier, argv: Argv, changed: list[Change], _db_index: int) -> EventStream:
    options = {word.upper() for word in argv[3:]}
    for db_key in changed:
        yield STRING, b"set", db_key
        if not options.isdisjoint({b"EX", b"PX", b"EXAT", b"PXAT"}):
            yield GENERIC, b"expire", db_key


def _mset(_events: KeyspaceNotifier, argv: Argv, _changed: list[Change], db_index: int) -> EventStream:
    for key in argv[1::2]:  # a key that is listed twice is set twice
        yield STRING, b"set", (db_index, key)


def _getex(events: KeyspaceNotifier, argv: Argv, changed: list[Change], _db_index: int) -> EventStream:
    for db_key in changed:
        event = b"persist" if argv[2].upper() == b"PERSIST" else b"expire" if events._exists(db_key) else b"del"
        yield GENERIC, event, db_key


def _zadd(_events: KeyspaceNotifier, argv: Argv, changed: list[Change], _db_index: int) -> EventStream:
    added = b"zincr" if b"INCR" in {word.upper() for word in argv[2:6]} else b"zadd"
    for db_key in changed:
        yield ZSET, added, db_key


def _rename(_events: KeyspaceNotifier, argv: Argv, _changed: list[Change], db_index: int) -> EventStream:
    yield GENERIC, b"rename_from", (db_index, argv[1])
    yield GENERIC, b"rename_to", (db_index, argv[2])


def _move(_events: KeyspaceNotifier, argv: Argv, _changed: list[Change], db_index: int) -> EventStream:
    yield GENERIC, b"move_from", (db_index, argv[1])
    yield GENERIC, b"move_to", (int(argv[2]), argv[1])


def _lmove(events: KeyspaceNotifier, argv: Argv, _changed: list[Change], db_index: int) -> EventStream:
    ends = [_ENDS[word.upper()] for word in argv[3:5]] if len(argv) > 4 else [b"r", b"l"]
    yield LIST, ends[1] + b"push", (db_index, argv[2])
    yield LIST, ends[0] + b"pop", (db_index, argv[1])
    yield from events._del_if_missing((db_index, argv[1]))


def _xgroup(_events: KeyspaceNotifier, argv: Argv, changed: list[Change], _db_index: int) -> EventStream:
    for db_key in changed:
        yield STREAM, b"xgroup-" + argv[1].lower(), db_key


def _smove(events: KeyspaceNotifier, argv: Argv, changed: list[Change], db_index: int) -> EventStream:
    yield SET, b"srem", (db_index, argv[1])
    yield from events._del_if_missing((db_index, argv[1]))
    if (db_index, argv[2]) in changed:
        yield SET, b"sadd", (db_index, argv[2])


def _pop_of_several(events: KeyspaceNotifier, argv: Argv, changed: list[Change], _db_index: int) -> EventStream:
    options = {word.upper() for word in argv}
    kind, event = next(
        (kind, event)
        for word, kind, event in (
            (b"LEFT", LIST, b"lpop"),
            (b"RIGHT", LIST, b"rpop"),
            (b"MIN", ZSET, b"zpopmin"),
            (b"MAX", ZSET, b"zpopmax"),
        )
        if word in options
    )
    for db_key in changed:
        yield kind, event, db_key
        yield from events._del_if_missing(db_key)


_SPECIAL: Final[dict[bytes, Callable[[KeyspaceNotifier, Argv, list[Change], int], EventStream]]] = {
    b"XGROUP": _xgroup,
    b"SET": _set,
    b"MSET": _mset,
    b"MSETNX": _mset,
    b"GETEX": _getex,
    b"ZADD": _zadd,
    b"RENAME": _rename,
    b"RENAMENX": _rename,
    b"MOVE": _move,
    b"LMOVE": _lmove,
    b"RPOPLPUSH": _lmove,
    b"BLMOVE": _lmove,
    b"BRPOPLPUSH": _lmove,
    b"SMOVE": _smove,
    b"LMPOP": _pop_of_several,
    b"ZMPOP": _pop_of_several,
    b"BLMPOP": _pop_of_several,
    b"BZMPOP": _pop_of_several,
}
