"""Classifies commands as reads, writes, or commands that a pooled connection must not send.

The client does not import the server's command table; a test checks these sets against it. A command that is neither a
known read nor a known write is sent at most once.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from raftkv.client.policy import RequestKind
from raftkv.errors import CommandError


def _names(text: str) -> frozenset[bytes]:
    return frozenset(text.encode().split())


WRITES: Final = _names("""
    APPEND BITFIELD BITOP BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH BZMPOP BZPOPMAX BZPOPMIN CDECR CINCR CINCRBY CLEAR COPY
    DECR DECRBY DEL DELETE EVAL EVALSHA EXPIRE EXPIREAT FCALL FLUSHALL FLUSHDB FUNCTION GEOADD GEORADIUS
    GEORADIUSBYMEMBER GEOSEARCHSTORE GETDEL GETEX GETSET HDEL HINCRBY HINCRBYFLOAT HMSET HSET HSETNX INCR INCRBY
    INCRBYFLOAT LINSERT LMOVE LMPOP LPOP LPUSH LPUSHX LREM LSET LTRIM MDEL MOVE MSET MSETNX PERSIST PEXPIRE
    PEXPIREAT PFADD PFDEBUG PFMERGE PSETEX RAFT.AS RENAME RENAMENX RESTORE RPOP RPOPLPUSH RPUSH RPUSHX SADD SCRIPT
    SDIFFSTORE SET SETBIT SETEX SETNX SETRANGE SINTERSTORE SMOVE SORT SPOP SREM SUNIONSTORE SWAPDB UNLINK XACK
    XADD XAUTOCLAIM XCLAIM XDEL XGROUP XREADGROUP XSETID XTRIM ZADD ZDIFFSTORE ZINCRBY ZINTERSTORE ZMPOP ZPOPMAX
    ZPOPMIN ZRANGESTORE ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE ZUNIONSTORE
    JSON.ARRAPPEND JSON.ARRINSERT JSON.ARRPOP JSON.ARRTRIM JSON.CLEAR JSON.DEL JSON.FORGET JSON.INDEX JSON.MERGE
    JSON.MSET JSON.NUMINCRBY JSON.NUMMULTBY JSON.SET JSON.STRAPPEND JSON.TOGGLE
""")
READS: Final = _names("""
    ANALYZE ANOMALIES HEALTH HOTKEYS STATS SUGGEST-TTL
    BITCOUNT BITFIELD_RO BITPOS CGET CLUSTER COMMAND DBSIZE DUMP ECHO EVALSHA_RO EVAL_RO EXISTS EXPIRETIME
    FCALL_RO GEODIST GEOHASH GEOPOS GEORADIUSBYMEMBER_RO GEORADIUS_RO GEOSEARCH GET GETBIT GETRANGE HEXISTS HGET
    HGETALL HKEYS HLEN HMGET HRANDFIELD HSCAN HSTRLEN HVALS INFO KEYS LCS LINDEX LLEN LOLWUT LPOS LRANGE MEMORY
    MGET OBJECT PEXPIRETIME PFCOUNT PFSELFTEST PING PTTL RAFT.MEMBERS RAFT.NODES RAFT.STATUS RAFT.TOKEN
    RANDOMKEY ROLE SCAN SCARD SDIFF SINTER SINTERCARD SISMEMBER SMEMBERS SMISMEMBER SORT_RO SRANDMEMBER SSCAN
    STRLEN SUBSTR SUNION TIME TOUCH TTL TYPE XINFO XLEN XPENDING XRANGE XREAD XREVRANGE ZCARD ZCOUNT ZDIFF
    ZINTER ZINTERCARD ZLEXCOUNT ZMSCORE ZRANDMEMBER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANK ZREVRANGE
    ZREVRANGEBYLEX ZREVRANGEBYSCORE ZREVRANK ZSCAN ZSCORE ZUNION
    JSON.ARRINDEX JSON.ARRLEN JSON.DEBUG JSON.FIND JSON.GET JSON.MGET JSON.OBJKEYS JSON.OBJLEN JSON.RESP JSON.STRLEN
    JSON.TYPE
""")
BOUND_TO_CONNECTION: Final = _names("""
    ASKING AUTH DISCARD EXEC HELLO MONITOR MULTI PSUBSCRIBE QUIT RAFT.SESSION READ READONLY READWRITE RESET SELECT SUBSCRIBE
    RAFT.ONCE RAFT.UNWATCH RAFT.WATCH SSUBSCRIBE UNSUBSCRIBE UNWATCH WATCH
""")
"""Commands that change the connection's state, which would leak to the next user of a pooled connection."""
_TIMEOUT_AT: Final = dict.fromkeys(_names("BLMOVE BLPOP BRPOP BRPOPLPUSH BZPOPMAX BZPOPMIN"), -1) | {
    b"BLMPOP": 1,
    b"BZMPOP": 1,
}
_STREAM_OPTIONS: Final = {b"COUNT": 2, b"GROUP": 3, b"NOACK": 1}


def kind_of(argv: Sequence[bytes]) -> RequestKind:
    """Return the request kind of ``argv``, which determines whether it may be retried.

    Raises CommandError for a command that would change the state of a pooled connection.
    """
    name = argv[0].upper()
    if name in READS:
        return RequestKind.READ
    if name in WRITES:
        return RequestKind.WRITE
    if name in BOUND_TO_CONNECTION or (name == b"CLIENT" and argv[1:2] and argv[1].upper() in {b"REPLY", b"SETNAME"}):
        raise CommandError(
            f"{name.decode('ascii', 'replace')} belongs to one connection, and this client has a pool of them; use the "
            "client's arguments (username, password, db, client_name), pipeline(transaction=True), transaction(), "
            "changes() or subscribe()"
        )
    return RequestKind.OTHER


def blocking_timeout_s(argv: Sequence[bytes]) -> float:
    """Return how many seconds ``argv`` asks the server to block: 0 if it does not block, infinity for no timeout."""
    name, seconds = argv[0].upper(), -1.0
    if name not in _TIMEOUT_AT and not name.startswith(b"XREAD"):
        return 0.0
    with suppress(IndexError, ValueError):  # the server reports the syntax error
        if name in _TIMEOUT_AT:
            seconds = float(argv[_TIMEOUT_AT[name]])
        else:
            at = 1
            while argv[at].upper() in _STREAM_OPTIONS:
                at += _STREAM_OPTIONS[argv[at].upper()]
            if argv[at].upper() == b"BLOCK":
                seconds = int(argv[at + 1]) / 1000
    return (seconds or math.inf) if seconds >= 0 else 0.0
