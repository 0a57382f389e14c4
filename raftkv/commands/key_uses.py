"""How each command uses its keys, in the words that Redis has for it.

RO, RW, OW, RM say what happens to the key (it is read, changed, overwritten, removed); ``access`` that the client learns
of its data, ``insert``, ``update`` and ``delete`` what may change in it. See
https://redis.io/docs/latest/develop/reference/key-specs/#logical-operation-flags.
"""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv, Command

_READ, _WRITE = ("RO access",), ("RW access update",)
"""What most do."""

_OTHERS: Final = {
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
"""The use of the first key, and of all others where that is another one."""

SEARCHED: Final[dict[str, list[tuple[str, tuple[str, int] | None]]]] = {
    "SORT": [("RO access", None), ("OW update", None)],
    "SORT_RO": [("RO access", None)],
    "GEORADIUS": [("OW update", ("STORE", 6)), ("OW update", ("STOREDIST", 6))],
    "GEORADIUSBYMEMBER": [("OW update", ("STORE", 5)), ("OW update", ("STOREDIST", 5))],
}
"""Further keys: how they are used, and behind which word they stand, that is looked for from which place on; None: who
wants to know it has to ask COMMAND GETKEYS."""

STREAMS_FROM: Final = {"XREAD": 1, "XREADGROUP": 4}
"""Where the word STREAMS is looked for, behind which keys stand, and then as many ids."""

_BY_NAME: Final = {name: uses for uses, names in _OTHERS.items() for name in names.split()}


def uses_of(one: Command) -> tuple[list[str], ...]:
    """For each of a command's key specifications."""
    return tuple(use.split() for use in _BY_NAME.get(one.parent or one.name, _WRITE if one.write else _READ))


def uses_in(one: Command, words: Argv, keys: int) -> list[list[str]]:
    """For each of the ``keys`` of one call: those of SET and BITFIELD depend on its words."""
    if one.name == "BITFIELD":
        writes = not {b"SET", b"INCRBY"}.isdisjoint(map(bytes.upper, words[2:]))
        return [["RW", "access", "update"] if writes else ["RO", "access"]]
    if one.full_name == "SET":
        return [["RW", "access", "update"] if b"GET" in map(bytes.upper, words[3:]) else ["OW", "update"]]
    uses = uses_of(one)
    return [uses[min(place, len(uses) - 1)] for place in range(keys)]
