"""Redis key specification flags, which describe how each command uses its keys.

RO, RW, OW and RM mean that the key is read, modified, overwritten or removed. ``access`` means that the reply reveals
the key's data. ``insert``, ``update`` and ``delete`` describe how the data may change. See
https://redis.io/docs/latest/develop/reference/key-specs/#logical-operation-flags.
"""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv, Command

_READ, _WRITE = ("RO access",), ("RW access update",)
"""The default flags for read commands and for write commands."""

_COMMANDS_BY_FLAGS: Final = {
    ("RO",): "EXISTS HEXISTS HLEN HSTRLEN LLEN MEMORY OBJECT SCARD SISMEMBER STRLEN TOUCH TYPE WATCH XLEN ZCARD",
    ("RW insert",): "APPEND HSETNX LINSERT LPUSH LPUSHX PFADD RPUSH RPUSHX SADD",
    (
        "RW update",
    ): "EXPIRE EXPIREAT GEOADD HMSET HSET LSET PERSIST PEXPIRE PEXPIREAT SETRANGE XACK XADD XCLAIM XGROUP XSETID ZADD",
    ("RW delete",): "HDEL LREM LTRIM SREM XAUTOCLAIM XDEL XTRIM ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE",
    (
        "RW access delete",
    ): "BLMPOP BLPOP BRPOP BZMPOP BZPOPMAX BZPOPMIN GETDEL LMPOP LPOP MIGRATE RPOP SPOP ZMPOP ZPOPMAX ZPOPMIN",
    ("RM delete",): "DEL DELETE MDEL UNLINK",
    ("OW update",): "MSET PSETEX RESTORE SETEX",
    ("OW insert",): "MSETNX SETNX",
    ("RO access", "OW update"): "COPY GEORADIUS GEORADIUSBYMEMBER SORT",
    ("RW access delete", "RW insert"): "BLMOVE BRPOPLPUSH LMOVE RPOPLPUSH SMOVE",
    ("RW access delete", "OW update"): "RENAME",
    ("RW access delete", "OW insert"): "RENAMENX",
    (
        "OW update",
        "RO access",
    ): "BITOP GEOSEARCHSTORE SDIFFSTORE SUNIONSTORE ZDIFFSTORE ZINTERSTORE ZRANGESTORE ZUNIONSTORE",
    ("RW update", "RO access"): "SINTERSTORE",
    ("not_key",): "SPUBLISH SSUBSCRIBE SUNSUBSCRIBE",
    ("RW access insert", "RO access"): "PFMERGE",
    ("RW access",): "PFCOUNT PFDEBUG",
    ("RW access update variable_flags",): "BITFIELD SET",
}
"""Commands with non-default flags, grouped by the flags of the first key and, if different, of the remaining keys."""

KEYWORD_KEY_SPECS: Final[dict[str, list[tuple[str, tuple[str, int] | None]]]] = {
    "SORT": [("RO access", None), ("OW update", None)],
    "SORT_RO": [("RO access", None)],
    "GEORADIUS": [("OW update", ("STORE", 6)), ("OW update", ("STOREDIST", 6))],
    "GEORADIUSBYMEMBER": [("OW update", ("STORE", 5)), ("OW update", ("STOREDIST", 5))],
}
"""Additional key specifications, as (flags, (keyword, index)). The key follows the keyword, which is searched for from
that argument index on. None means that clients must use COMMAND GETKEYS to find the key.
"""

STREAMS_FROM: Final = {"XREAD": 1, "XREADGROUP": 4}
"""The argument index at which the search for STREAMS starts. The keys follow STREAMS, and then one ID per key."""

_BY_NAME: Final = {name: uses for uses, names in _COMMANDS_BY_FLAGS.items() for name in names.split()}


def key_spec_flags(spec: Command) -> tuple[list[str], ...]:
    """Return the flags of each of a command's key specifications."""
    return tuple(use.split() for use in _BY_NAME.get(spec.parent or spec.name, _WRITE if spec.write else _READ))


def key_flags_for_call(spec: Command, argv: Argv, key_count: int) -> list[list[str]]:
    """Return the flags of each key in one invocation. For SET and BITFIELD they depend on the arguments."""
    if spec.name == "BITFIELD":
        writes = not {b"SET", b"INCRBY"}.isdisjoint(map(bytes.upper, argv[2:]))
        return [["RW", "access", "update"] if writes else ["RO", "access"]]
    if spec.full_name == "SET":
        return [["RW", "access", "update"] if b"GET" in map(bytes.upper, argv[3:]) else ["OW", "update"]]
    uses = key_spec_flags(spec)
    return [uses[min(i, len(uses) - 1)] for i in range(key_count)]
