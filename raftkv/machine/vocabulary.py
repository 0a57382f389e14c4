"""Which commands a node of an older version can apply.

It would answer an error to one that it does not know, where the others change their state: the replicas would differ
without a word. So an entry says by its version that there is such a command in it, and an older node stops there until it is
upgraded. An entry of known commands keeps the first version: nodes may be upgraded one by one, and go back, for as long as
nobody uses what is new.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftkv.commands.json_versions import CARRIERS, shows_documents
from raftkv.commands.registry import Argv
from raftkv.machine.batch import ORDER, VERSION, WAITING

_FIRST: Final = frozenset(
    b"""
    APPEND CDECR CGET CINCR CINCRBY COPY DBSIZE DECR DECRBY DEL EVALSHA EXISTS EXPIRE EXPIREAT EXPIRETIME FLUSHALL
    FLUSHDB GET GETDEL GETEX GETRANGE GETSET HDEL HEXISTS HGET HGETALL HINCRBY HINCRBYFLOAT HKEYS HLEN HMGET HMSET
    HRANDFIELD HSCAN HSET HSETNX HSTRLEN HVALS INCR INCRBY INCRBYFLOAT KEYS LCS LINDEX LINSERT LLEN LMOVE LMPOP LPOP
    LPOS LPUSH LPUSHX LRANGE LREM LSET LTRIM MDEL MEMORY MGET MOVE MSET MSETNX OBJECT PERSIST PEXPIRE PEXPIREAT
    PEXPIRETIME PSETEX PTTL RANDOMKEY RENAME RENAMENX RPOP RPOPLPUSH RPUSH RPUSHX SADD SCAN SCARD SDIFF
    SDIFFSTORE SELECT SET SETEX SETNX SETRANGE SINTER SINTERCARD SINTERSTORE SISMEMBER SMEMBERS SMISMEMBER SMOVE
    SPOP SRANDMEMBER SREM SSCAN STRLEN SUBSTR SUNION SUNIONSTORE SWAPDB TOUCH TTL TYPE UNLINK ZADD ZCARD ZCOUNT
    ZDIFF ZDIFFSTORE ZINCRBY ZINTER ZINTERCARD ZINTERSTORE ZLEXCOUNT ZMPOP ZMSCORE ZPOPMAX ZPOPMIN ZRANDMEMBER
    ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANGESTORE ZRANK ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE
    ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE ZREVRANK ZSCAN ZSCORE ZUNION ZUNIONSTORE
    """.split()
)
"""What an entry of version 1 may hold."""
_SECOND: Final = _FIRST | frozenset(
    b"""
    BITCOUNT BITFIELD BITFIELD_RO BITOP BITPOS BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH BZMPOP BZPOPMAX BZPOPMIN CLUSTER DUMP
    EVAL EVALSHA_RO EVAL_RO FCALL FCALL_RO FUNCTION GEOADD GEODIST GEOHASH GEOPOS GEORADIUS GEORADIUSBYMEMBER
    GEORADIUSBYMEMBER_RO GEORADIUS_RO GEOSEARCH GEOSEARCHSTORE GETBIT PFADD PFCOUNT PFDEBUG PFMERGE PFSELFTEST RESTORE
    SCRIPT SETBIT SORT SORT_RO XACK XADD XAUTOCLAIM XCLAIM XDEL XGROUP XINFO XLEN XPENDING XRANGE XREAD XREADGROUP
    XREVRANGE XSETID XTRIM
    """.split()
)
"""The same of version 2; whatever came later needs the next."""
UNSEEN: Final = frozenset({b"XADD"})
"""Of version 2, the commands that :mod:`raftkv.fast` does, so that nobody looks into them: only names are known."""
GROUP_VERSIONS: Final = {WAITING: 2, ORDER: 3}
"""Of entries with a group of such a kind."""
_SPELLED: Final = {spelling for name in _FIRST - CARRIERS for spelling in (name, name.lower())}


def version_for(commands: Iterable[Argv]) -> int:
    """Of an entry with these commands."""
    commands = list(commands)
    names = {argv[0] for argv in commands}
    if names <= _SPELLED:
        return 1
    names = {name.upper() for name in names}
    if not names.isdisjoint(CARRIERS) and any(map(shows_documents, commands)):
        return VERSION
    return 1 if names <= _FIRST else 2 if names <= _SECOND else VERSION
