"""The cost of each command against a script's step limit, in steps of about 10 ns.

The interpreter charges a fixed amount per command, plus the size of the arguments and the reply. This module adds work
that those sizes do not reflect, such as the keys that SCAN skips. A cost may depend only on replicated state. The
numbers are part of cluster version 4, because they determine where a script is stopped. ``python -m
benchmarks.scripts`` compares them with CPU time.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftkv.commands.registry import TABLE, Argv
from raftkv.documents.document import Document
from raftkv.protocol.replies import Reply
from raftkv.store.keyspace import Database
from raftkv.store.slots import SLOTS


@dataclass(slots=True)
class ExecutedCommand:
    """A command that has just run."""

    db: Database
    argv: Argv
    reply: Reply
    size_before: int
    """The :func:`size_of` the key in the first argument, before the command ran."""
    examined: int
    """The value that the command reported in :attr:`Context.examined`."""


Cost = Callable[[ExecutedCommand], int]
PUBLISH_STEPS: Final = 500
JSON_WORK_STEPS: Final = 150
"""The script steps charged per unit of work of a JSON command (:mod:`raftkv.documents.budget`)."""


def size_of(db: Database, key: bytes) -> int:
    """Return the length of a string or collection. A document counts as 0, because its size differs between nodes."""
    value = db.raw(key)
    return 0 if value is None or isinstance(value, Document) else len(value)


def _number(argv: Argv, at: int, default: int = 0) -> int:
    word = argv[at] if at < len(argv) else b""
    return int(word) if len(word) < 20 and word.removeprefix(b"-").isdigit() else default


def _option(argv: Argv, name: bytes, default: int) -> int:
    args = [word.upper() for word in argv[2:] if len(word) < 20]
    return max(_number(args, args.index(name) + 1, default), 0) if name in args else default


def _items(reply: Reply) -> int:
    return len(reply) if isinstance(reply, list | dict) else 0


def _fixed(steps: int, *, per_arg: int = 0, per_item: int = 0) -> Cost:
    return lambda run: steps + per_arg * len(run.argv) + per_item * _items(run.reply)


def _first_key(steps: int, per_unit: float) -> Cost:
    return lambda run: steps + int(per_unit * run.size_before)


def _all_keys(steps: int, per_unit: float) -> Cost:
    return lambda run: steps + int(per_unit * sum(size_of(run.db, key) for key in _keys(run.argv)))


def _keys(argv: Argv) -> list[bytes]:
    return TABLE[argv[0].upper()].keys_of(argv)


def _resized(steps: int, per_unit: float) -> Cost:
    """Return a cost function proportional to how much the command grew or shrank its key."""
    return lambda run: steps + int(per_unit * abs(size_of(run.db, run.argv[1]) - run.size_before))


def _whole_database(run: ExecutedCommand) -> int:
    return SLOTS * 6 + run.db.size * 160


def _scan(run: ExecutedCommand) -> int:
    if not isinstance(run.reply, list) or not run.db.size:
        return 500
    slots = max((int(run.reply[0]) or SLOTS) - _number(run.argv, 1), 0)
    return 500 + slots * 30 + min(_option(run.argv, b"COUNT", 10) + run.db.size // SLOTS, run.db.size) * 150


def _scan_set(run: ExecutedCommand) -> int:
    return 500 + min(_option(run.argv, b"COUNT", 10), run.size_before) * 20


def _string_write(run: ExecutedCommand) -> int:
    """Return the cost of a string write, which is done in place but copies the string when it grows."""
    size = size_of(run.db, run.argv[1])
    grown = size // 80 + (size - run.size_before) // 8 if size > run.size_before else 0
    return 100 * len(run.argv) + grown


def _difference(run: ExecutedCommand) -> int:
    name = run.argv[0].upper()
    sizes = [size_of(run.db, key) for key in _keys(run.argv)[name.endswith(b"STORE") :]] or [0]
    return 1000 + sum(min(size, sizes[0]) for size in sizes) * (80 if name.startswith(b"Z") else 15)


def _list_edit(run: ExecutedCommand) -> int:
    return 200 + run.examined * 4


def _memory_usage(run: ExecutedCommand) -> int:
    size = size_of(run.db, run.argv[2]) if len(run.argv) > 2 else 0
    is_string = len(run.argv) > 2 and isinstance(run.db.raw(run.argv[2]), bytes)
    return 2000 + (0 if is_string else min(_option(run.argv, b"SAMPLES", 5) or size, size) * 30)


def _bit_search(run: ExecutedCommand) -> int:
    """Return the cost of BITPOS, which stops at the first matching bit."""
    found = isinstance(run.reply, int) and run.reply >= 0
    return min(_bit_range(run), 300 + run.reply // 32) if found else _bit_range(run)


def _intersection(run: ExecutedCommand) -> int:
    sizes = [size_of(run.db, key) for key in _keys(run.argv)[run.argv[0].upper().endswith(b"STORE") :]]
    return 1000 + min(sizes, default=0) * len(sizes) * (100 if run.argv[0][:1] in b"zZ" else 20)


def _list_search(run: ExecutedCommand) -> int:
    """Return the cost of LPOS, which stops at the first match unless options are given."""
    found = len(run.argv) == 3 and isinstance(run.reply, int)
    return 200 + (run.reply if found else run.size_before) * 5


def _list_range(run: ExecutedCommand) -> int:
    """Return the cost of reaching a list index from the nearer end."""
    start = abs(_number(run.argv, 2))
    return 100 + max(min(start, run.size_before - start), 0) // (1 if run.argv[0].upper() == b"LRANGE" else 16)


def _bit_range(run: ExecutedCommand) -> int:
    """Return the cost of scanning a string, or the requested range of it, in BITCOUNT or BITPOS."""
    at = 2 if run.argv[0].upper() == b"BITCOUNT" else 3
    first, last = _number(run.argv, at), _number(run.argv, at + 1, -1)
    length = last - first + 1 if (first < 0) == (last < 0) else run.size_before
    return 300 + max(min(length, run.size_before), 0) // 4


def _sort(run: ExecutedCommand) -> int:
    patterns = sum(word.upper() in {b"BY", b"GET"} for word in run.argv[2:])
    return 1000 + run.size_before * (180 + 150 * patterns)


def _lcs(run: ExecutedCommand) -> int:
    return 1000 + run.size_before * (size_of(run.db, run.argv[2]) // 64 + 100)


def _stored(run: ExecutedCommand) -> int:
    return 1500 + (run.reply if isinstance(run.reply, int) else 0) * 150


def _geo_search(run: ExecutedCommand) -> int:
    found = run.reply if isinstance(run.reply, int) else _items(run.reply)
    return 30_000 + found * 300 + run.examined * (3000 if isinstance(run.reply, int) else 600)


def _copy(run: ExecutedCommand) -> int:
    if isinstance(run.db.raw(run.argv[1]), bytes):
        return 1000 + run.size_before // 8
    return 1000 + run.size_before * (60 if run.argv[0].upper() == b"DUMP" else 4)


_COSTS: Final[dict[str, Cost | None]] = {
    """GET SET SETNX SETEX PSETEX GETSET GETDEL GETEX STRLEN GETRANGE SUBSTR INCR DECR INCRBY DECRBY GETBIT
    EXPIRE PEXPIRE EXPIREAT PEXPIREAT TTL PTTL EXPIRETIME PEXPIRETIME PERSIST TYPE EXISTS TOUCH DEL UNLINK MDEL DBSIZE
    LPUSH RPUSH LPUSHX RPUSHX LPOP RPOP LLEN HSET HMSET HSETNX HDEL HINCRBY HGET HMGET HGETALL HKEYS HVALS HLEN HEXISTS
    HSTRLEN SADD SREM SISMEMBER SMISMEMBER SMEMBERS SCARD ZSCORE ZMSCORE ZCARD XLEN""": None,
    "MGET MSET MSETNX RENAME RENAMENX MOVE LMOVE RPOPLPUSH LMPOP BLMPOP SMOVE OBJECT": _fixed(300, per_arg=50),
    "CINCR CDECR CINCRBY CGET": _fixed(500),
    "INCRBYFLOAT HINCRBYFLOAT ZCOUNT ZLEXCOUNT XSETID XGROUP SCRIPT FUNCTION": _fixed(800),
    "ZADD ZINCRBY ZREM ZRANK ZREVRANK XACK XDEL": _fixed(100, per_arg=100),
    "SPOP SRANDMEMBER ZRANDMEMBER ZPOPMIN ZPOPMAX ZMPOP BZMPOP": _fixed(400, per_item=200),
    "ZRANGE ZREVRANGE ZRANGEBYSCORE ZREVRANGEBYSCORE ZRANGEBYLEX ZREVRANGEBYLEX": _fixed(1500, per_item=10),
    "XRANGE XREVRANGE XREAD XREADGROUP XPENDING XCLAIM XAUTOCLAIM XINFO": _fixed(2500, per_item=100),
    "GEOADD GEOPOS GEODIST GEOHASH": _fixed(1000, per_arg=500),
    "GEOSEARCH GEOSEARCHSTORE GEORADIUS GEORADIUS_RO GEORADIUSBYMEMBER GEORADIUSBYMEMBER_RO": _geo_search,
    "PFADD": _fixed(1000, per_arg=500),
    "PFCOUNT PFDEBUG": _fixed(0, per_arg=70_000),
    "PFMERGE": _fixed(0, per_arg=200_000),
    "PFSELFTEST": _fixed(50_000_000),
    "FLUSHDB FLUSHALL SWAPDB": _fixed(300_000),
    "APPEND SETRANGE SETBIT BITFIELD BITFIELD_RO": _string_write,
    "LTRIM": _resized(400, 5),
    "ZREMRANGEBYRANK ZREMRANGEBYSCORE ZREMRANGEBYLEX XTRIM": _resized(1200, 40),
    "XADD": _resized(800, 20),
    "LINDEX LSET LRANGE": _list_range,
    "LPOS": _list_search,
    "LREM LINSERT": _list_edit,
    "HRANDFIELD": _first_key(500, 1),
    "BITCOUNT": _bit_range,
    "BITPOS": _bit_search,
    "MEMORY": _memory_usage,
    "BITOP": _all_keys(500, 0.25),
    "SDIFF SDIFFSTORE ZDIFF ZDIFFSTORE": _difference,
    "SUNION SUNIONSTORE": _all_keys(500, 15),
    "ZUNION ZUNIONSTORE": _all_keys(1000, 80),
    "SINTER SINTERSTORE SINTERCARD ZINTER ZINTERSTORE ZINTERCARD": _intersection,
    "ZRANGESTORE": _stored,
    "KEYS RANDOMKEY": _whole_database,
    "SCAN": _scan,
    "SSCAN": _scan_set,
    "HSCAN ZSCAN": _first_key(500, 12),
    "SORT SORT_RO": _sort,
    "LCS": _lcs,
    "COPY DUMP": _copy,
    "RESTORE": lambda run: 2000 + sum(map(len, run.argv)) * 15,
}
COSTS: Final = {name.encode(): cost for names, cost in _COSTS.items() for name in names.split()}
"""Cost functions by upper-case command name. None means no cost beyond the interpreter's own charge."""
DEFAULT_COST: Final = _fixed(1500)
"""The base cost of a JSON command. The work that the command meters is added to it."""
