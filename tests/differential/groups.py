"""The command templates for differential tests against Redis, by command family.

Deliberately omitted: replies that depend on a random draw, deadlines a few milliseconds away, and OBJECT ENCODING of
values whose Redis encoding depends on their history (a hash that lost its long field stays a hashtable).
"""

from __future__ import annotations

import math
import struct
from hashlib import sha1

from tests.differential.grammar import Group
from tests.differential.harness import LOCK_SCRIPTS
from tests.differential.old_rdb import intset, listpack, many, payload, string, ziplist

_KEYS = (b"a", b"b", b"c", b"d", b"{a}1", b"\x00\xff bin", b"")
_INTEGERS = (
    b"0", b"1", b"-1", b"5", b"10", b"-10", b"100", b"9223372036854775807", b"-9223372036854775808", b"9223372036854775808",
    b"9223372036854775800", b"007", b"+1", b" 1", b"1 ", b"1.5", b"abc", b"", b"-0",
)  # fmt: skip
_FLOATS = (
    b"0", b"1", b"-1", b"0.1", b"0.2", b"1.5", b"-2.25", b"3.0", b"1e3", b"5.0e-3", b"1e17", b"1e-17", b"123456789.123456789",
    b"inf", b"-inf", b"+inf", b"nan", b"1e400", b"1e-400", b"1e5000", b"0x1p3", b"0x10", b".5", b"5.", b".", b"", b" 1", b"1 ", b"abc",
    b"1e", b"infinity", b"-0", b"0.30000000000000004", b"9007199254740993", b"3.14159265358979323846",
)  # fmt: skip
_VALUES = (
    b"", b"x", b"hello", b"hello world", b"10", b"-5", b"3.5", b"9223372036854775807", b"\x00\x01\xff\r\n", b"v" * 44, b"v" * 45,
    b"ohmytext", b"mynewtext", b"0", b"abab" * 5,
)  # fmt: skip
_INDEXES = (b"0", b"1", b"-1", b"2", b"-2", b"3", b"-3", b"5", b"-100", b"100", b"abc", b"9223372036854775807", b"")

_SECONDS = (
    b"100",
    b"1000",
    b"100000",
    b"0",
    b"-1",
    b"abc",
    b"9223372036854775807",
    b"9223372036854776",
    b"9223372036854775",
    b"",
)
_MILLISECONDS = (b"100000", b"10000000", b"0", b"-1", b"1.5", b"9223372036854775807", b"-9223372036854775808")
_UNIX_SECONDS = (b"4102444800", b"4102444900", b"1", b"0", b"-1", b"9223372036854775807", b"9223372036854775", b"x")
_UNIX_MILLISECONDS = (b"4102444800123", b"4102444900500", b"1", b"0", b"-5", b"9223372036854775807", b"x")

_TIMEOUTS = (b"0.001", b"0.001", b"1e-5", b"0x.004", b"-1", b"x", b"nan", b"inf", b"")
"""Timeouts for blocking commands. 0 is excluded, because the only client would block forever."""
_TIME_POOLS = {
    "seconds": _SECONDS, "milliseconds": _MILLISECONDS, "unix": _UNIX_SECONDS, "unix_ms": _UNIX_MILLISECONDS,
}  # fmt: skip
_ANY_TYPE = ("LPUSH <key> <value>+", "SADD <key> <value>+", "HSET <key> <value> <value>", "ZADD <key> 1 <value>")
"""Commands that create keys of other types, to provoke WRONGTYPE errors."""

STRINGS = Group(
    "strings",
    (
        "GET <key>", "GET <key>", "SET <key> <value>", "SET <key> <integer>", "SET <key> <float>",
        "SET <key> <value> [NX | XX] [GET] [EX <seconds> | PX <milliseconds> | EXAT <unix> | PXAT <unix_ms> | KEEPTTL]",
        "SET <key> <value> [EX 1000] [NX] [XX] [GET] [KEEPTTL] [PX 1000000] [PERSIST]",
        "SETNX <key> <value>", "SETEX <key> <seconds> <value>", "PSETEX <key> <milliseconds> <value>",
        "GETSET <key> <value>", "GETDEL <key>",
        "GETEX <key> [EX <seconds> | PX <milliseconds> | EXAT <unix> | PXAT <unix_ms> | PERSIST | NX | KEEPTTL]",
        "GETEX <key> [PERSIST] [EX 1000] [EX 2000]",
        "MGET <key>+", "MSET (<key> <value>)+", "MSETNX (<key> <value>)+", "MSET <key>+", "MSETNX <key>+",
        "APPEND <key> <value>", "STRLEN <key>", "GETRANGE <key> <index> <index>", "SUBSTR <key> <index> <index>",
        "SETRANGE <key> <offset> <value>",
        "INCR <key>", "DECR <key>", "INCRBY <key> <integer>", "DECRBY <key> <integer>", "INCRBYFLOAT <key> <float>",
        "INCRBYFLOAT <key> <float>", "INCRBYFLOAT <key> <float>",
        "LCS <key> <key> [LEN] [IDX] [MINMATCHLEN <index>] [WITHMATCHLEN]", "LCS <key> <key> IDX [WITHMATCHLEN]",
        "TTL <key>", "DEL <key>", "DEL <key>", "EXPIRE <key> 1000", *_ANY_TYPE,
    ),
    {
        "key": _KEYS, "value": _VALUES, "integer": _INTEGERS, "float": _FLOATS, "index": _INDEXES,
        "offset": (b"0", b"1", b"7", b"100", b"-1", b"abc", b"536870912", b"9223372036854775807"),
        **_TIME_POOLS,
    },
)  # fmt: skip

KEYS = Group(
    "keys",
    (
        "SET <key> <value>", "SET <key> <value>", "SET <key> <value> PXAT <future_ms>", *_ANY_TYPE,
        "DEL <key>+", "UNLINK <key>+", "EXISTS <key>+", "TOUCH <key>+", "TYPE <key>",
        "KEYS <pattern>", "SCAN <cursor> COUNT 100000 [MATCH <pattern>] [TYPE <type>]",
        "SCAN (0 | x | 18446744073709551616) COUNT (0 | -1 | x) [MATCH a*] [FOO]", "SCAN 0 FOO",
        "RENAME <key> <key>", "RENAMENX <key> <key>",
        "COPY <key> <key> [DB <db>] [REPLACE]", "COPY <key> <key> [REPLACE]", "MOVE <key> <db>", "SWAPDB <db> <db>",
        "SELECT (0 | 1)",
        "EXPIRE <key> <seconds> [NX] [XX] [GT] [LT]", "PEXPIRE <key> <milliseconds> [NX | XX | GT | LT | FOO]",
        "EXPIREAT <key> <unix> [NX | XX | GT | LT]", "PEXPIREAT <key> <unix_ms> [NX | XX | GT | LT]",
        "PEXPIREAT <key> <unix_ms> [GT | LT | XX GT | XX LT]",
        "EXPIREAT <key> 4102444800", "TTL <key>", "PTTL <key>", "EXPIRETIME <key>", "PEXPIRETIME <key>", "PERSIST <key>",
        "OBJECT ENCODING <key>", "OBJECT FREQ <key>", "OBJECT IDLETIME missing", "OBJECT FOO <key>", "OBJECT",
        "MEMORY USAGE missing [SAMPLES <index>]", "MEMORY FOO",
        "FLUSHDB [ASYNC | SYNC | FOO]", "FLUSHALL [FOO] [ASYNC]", "DBSIZE",
        "EVALSHA 0123456789012345678901234567890123456789 <index> <key>+",
        "EVALSHA c3f8721cbb97f72bc19e972846bd7aaf9190165 <index>", "SCRIPT EXISTS 0123456789012345678901234567890123456789",
        "NOSUCHCOMMAND <type>+", "NOSUCHCOMMAND <cut>+", "OBJECT <cut> <key>", "EXPIRE <key> 10 (wo\x00rd | \x00 | <type>)",
    ),
    {
        "key": _KEYS, "value": _VALUES, "index": _INDEXES, "future_ms": (b"4102444800123",), "cursor": (b"0",), "type": (b"string", b"HASH", b"list", b"nosuch"),
        "db": (b"0", b"1", b"2", b"15", b"16", b"-1", b"x", b"99999999999"),
        "pattern": (b"*", b"?", b"a", b"[a-c]", b"[^a]", b"{a}*", b"*1", b"**", b"", b"[", b"[a", b"\\a", b"\\", b"[]", b"[^]", b"*[a-]*", b"***", b"[\x80-b]", b"[b-\xff]*", b"[^\xff-\x00]*"),
        "cut": (b"", b"word", b"wo\x00rd", b"\x00", b"w" * 127, b"w" * 128, b"w" * 200 + b"\x00", b"two\r\nlines", b"'quoted'"),
        **_TIME_POOLS,
    },
)  # fmt: skip

_LIST_VALUES = (b"a", b"b", b"c", b"", b"x" * 70, b"1")
LISTS = Group(
    "lists",
    (
        "LPUSH <key> <value>+", "RPUSH <key> <value>+", "LPUSH <key> <value>+", "RPUSH <key> <value>+",
        "LPUSHX <key> <value>+", "RPUSHX <key> <value>+", "LPOP <key> [<index>]", "RPOP <key> [<index>]",
        "LLEN <key>", "LRANGE <key> <index> <index>", "LRANGE <key> 0 -1", "LINDEX <key> <index>",
        "LSET <key> <index> <value>", "LTRIM <key> <index> <index>", "LREM <key> <index> <value>",
        "LINSERT <key> (BEFORE | AFTER | FOO) <value> <value>",
        "LPOS <key> <value> [RANK <index>] [COUNT <index>] [MAXLEN <index>]",
        "BLPOP <key>+ <patience>", "BRPOP <key>+ <patience>", "BRPOPLPUSH <key> <key> <patience>",
        "BLMOVE <key> <key> (LEFT | RIGHT | x) (LEFT | RIGHT) <patience>",
        "BLMPOP <patience> <numkeys> <key>+ (LEFT | RIGHT | x) [COUNT <index>]",
        "LMPOP <numkeys> <key>+ (LEFT | RIGHT | x) [COUNT <index>]", "LMPOP 2 <key> <key> (LEFT | RIGHT) [COUNT 2]",
        "LMOVE <key> <key> (LEFT | RIGHT | x) (LEFT | RIGHT)", "RPOPLPUSH <key> <key>",
        "SET <key> <value>", "TYPE <key>", "DEL <key>", "EXISTS <key>", "OBJECT ENCODING <key>", "COPY <key> <key>",
        "RENAME <key> <key>",
    ),
    {"key": (b"k", b"l", b"m", b"n"), "value": _LIST_VALUES, "index": _INDEXES, "numkeys": (b"1", b"2", b"0", b"x", b"-1"), "patience": _TIMEOUTS},
)  # fmt: skip

SETS = Group(
    "sets",
    (
        "SADD <key> <value>+", "SADD <key> <value>+", "SADD <key> <value>+", "SREM <key> <value>+",
        "SISMEMBER <key> <value>", "SMISMEMBER <key> <value>+", "SMEMBERS <key>", "SCARD <key>",
        "SPOP <key> (0 | 1000 | -1 | abc)", "SRANDMEMBER <key> (0 | 1000 | abc | 9223372036854775808)",
        "SRANDMEMBER missing [5]", "SPOP missing [5]", "SRANDMEMBER <key> (1 | abc) (2 | WITHSCORES)",
        "SMOVE <key> <key> <value>", "SINTER <key>+", "SUNION <key>+", "SDIFF <key>+",
        "SINTERSTORE <key> <key>+", "SUNIONSTORE <key> <key>+", "SDIFFSTORE <key> <key>+",
        "SINTERCARD (1 <key> | 2 <key> <key> | 0 <key> | x <key> | 3 <key> <key>) [LIMIT <index>]",
        "SSCAN <key> 0 COUNT 100000 [MATCH <pattern>]", "SSCAN <key> (x | 0) [COUNT (0 | x)] [MATCH]",
        "SET <key> <value>", "TYPE <key>", "DEL <key>", "EXISTS <key>", "COPY <key> <key>", "RENAME <key> <key>",
    ),
    {
        "key": (b"s", b"t", b"u", b"w"), "value": (b"a", b"b", b"c", b"d", b"1", b"2", b"03", b"", b"x" * 70),
        "index": _INDEXES, "pattern": (b"*", b"a*", b"[ab]", b"?", b"x*"),
    },
)  # fmt: skip

HASHES = Group(
    "hashes",
    (
        "HSET <key> (<field> <value>)+", "HSET <key> (<field> <value>)+", "HMSET <key> (<field> <value>)+",
        "HSET <key> <field>+", "HMSET <key> <field>+", "HSETNX <key> <field> <value>",
        "HGET <key> <field>", "HMGET <key> <field>+", "HGETALL <key>", "HDEL <key> <field>+", "HLEN <key>",
        "HEXISTS <key> <field>", "HKEYS <key>", "HVALS <key>", "HSTRLEN <key> <field>",
        "HINCRBY <key> <field> <integer>", "HINCRBYFLOAT <key> <field> <float>", "HINCRBYFLOAT <key> <field> <float>",
        "HRANDFIELD <key> (0 | 1000 | abc) [WITHVALUES | FOO]", "HRANDFIELD missing [5] [WITHVALUES]",
        "HRANDFIELD <key> (-9223372036854775808 | 9223372036854775807) [WITHVALUES]",
        "HSCAN <key> 0 COUNT 100000 [MATCH <pattern>]", "HSCAN <key> (x | 0) [COUNT (0 | x)] [MATCH]",
        "SET <key> <value>", "TYPE <key>", "DEL <key>", "COPY <key> <key>", "RENAME <key> <key>",
    ),
    {
        "key": (b"h", b"i", b"j"), "field": (b"f", b"g", b"1", b"", b"n"), "value": _VALUES + _INTEGERS + _FLOATS,
        "integer": _INTEGERS, "float": _FLOATS, "pattern": (b"*", b"f", b"[fg]", b"?"),
    },
)  # fmt: skip

_SCORES = (
    b"0",
    b"1",
    b"2",
    b"3",
    b"-1",
    b"1.5",
    b"0.1",
    b"1e3",
    b"inf",
    b"-inf",
    b"+inf",
    b"nan",
    b"abc",
    b"",
    b"1e400",
    b"-0",
    b"3.3",
    b"1e17",
)
ZSETS = Group(
    "zsets",
    (
        "ZADD <key> (<score> <member>)+", "ZADD <key> (<plain> <member>)+", "ZADD <key> (<plain> <member>)+",
        "ZADD <key> (<plain> <member>)+", "ZADD <key> [NX | XX] [GT | LT] [CH] [INCR] <score> <member>",
        "ZADD <key> [XX] [GT | LT] [CH] (<plain> <member>)+", "ZINCRBY <key> <score> <member>",
        "ZREM <key> <member>+", "ZCARD <key>", "ZSCORE <key> <member>", "ZMSCORE <key> <member>+",
        "ZRANK <key> <member>", "ZREVRANK <key> <member>", "ZCOUNT <key> <bound> <bound>", "ZLEXCOUNT <key> <lex> <lex>",
        "ZRANGE <key> <index> <index> [REV] [WITHSCORES]", "ZRANGE <key> 0 -1 WITHSCORES",
        "ZRANGE <key> <bound> <bound> BYSCORE [REV] [LIMIT <index> <index>] [WITHSCORES]",
        "ZRANGE <key> <lex> <lex> BYLEX [REV] [LIMIT <index> <index>] [WITHSCORES]",
        "ZRANGESTORE <key> <key> <index> <index> [REV]", "ZRANGESTORE <key> <key> <bound> <bound> BYSCORE [LIMIT 0 2]",
        "ZREVRANGE <key> <index> <index> [WITHSCORES]",
        "ZRANGEBYSCORE <key> <bound> <bound> [WITHSCORES] [LIMIT <index> <index>]",
        "ZREVRANGEBYSCORE <key> <bound> <bound> [WITHSCORES] [LIMIT <index> <index>]",
        "ZRANGEBYLEX <key> <lex> <lex> [LIMIT <index> <index>]", "ZREVRANGEBYLEX <key> <lex> <lex> [LIMIT <index> <index>]",
        "ZREMRANGEBYRANK <key> <index> <index>", "ZREMRANGEBYSCORE <key> <bound> <bound>", "ZREMRANGEBYLEX <key> <lex> <lex>",
        "BZPOPMIN <key>+ <patience>", "BZPOPMAX <key>+ <patience>",
        "BZMPOP <patience> <numkeys> <key>+ (MIN | MAX | x) [COUNT <index>]",
        "ZPOPMIN <key> [<index>]", "ZPOPMAX <key> [<index>]", "ZMPOP <numkeys> <key>+ (MIN | MAX | x) [COUNT <index>]",
        "ZRANDMEMBER <key> (0 | 1000 | abc) [WITHSCORES | FOO]", "ZRANDMEMBER missing [5] [WITHSCORES]",
        "ZUNION <numkeys> <key>+ [WEIGHTS <score>+] [AGGREGATE (SUM | MIN | MAX | x)] [WITHSCORES]",
        "ZINTER <numkeys> <key>+ [WEIGHTS <score>+] [AGGREGATE (SUM | MIN | MAX)] [WITHSCORES]",
        "ZUNION 2 <key> <key> WEIGHTS <plain> <plain> [AGGREGATE (SUM | MIN | MAX)] WITHSCORES",
        "ZINTER 2 <key> <key> WEIGHTS <plain> <plain> [AGGREGATE (SUM | MIN | MAX)] WITHSCORES",
        "ZDIFF <numkeys> <key>+ [WITHSCORES]", "ZUNIONSTORE <key> <numkeys> <key>+ [WEIGHTS <score>+]",
        "ZINTERSTORE <key> <numkeys> <key>+ [AGGREGATE (SUM | MIN | MAX)]", "ZDIFFSTORE <key> <numkeys> <key>+",
        "ZINTERCARD <numkeys> <key>+ [LIMIT <index>]",
        "ZSCAN <key> 0 COUNT 100000 [MATCH <pattern>]", "ZSCAN <key> (x | 0) [COUNT (0 | x)] [MATCH]",
        "SET <key> <member>", "SADD <key> <member>+", "TYPE <key>", "DEL <key>", "COPY <key> <key>",
        "RENAME <key> <key>",
    ),
    {
        "key": (b"y", b"z", b"zz", b"zzz"), "member": (b"a", b"b", b"c", b"d", b"e", b""), "score": _SCORES,
        "plain": (b"0", b"1", b"2", b"3", b"-1", b"1.5", b"0.1", b"1e3"), "index": _INDEXES, "numkeys": (b"1", b"2", b"3", b"0", b"x"),
        "bound": (b"-inf", b"+inf", b"(1", b"1", b"2", b"(2", b"(inf", b"abc", b"(", b"0", b"nan", b"(-inf"),
        "patience": _TIMEOUTS, "lex": (b"-", b"+", b"[a", b"(a", b"[c", b"(c", b"a", b"", b"[", b"(d"), "pattern": (b"*", b"a", b"[ab]", b"?"),
    },
)  # fmt: skip

# Redis has loaded only the scripts of the installed redis-py. `make lowest` compares those from before 8.2.
_RELEASE, _EXTEND, _REACQUIRE = (sha1(text.encode()).hexdigest() for text in LOCK_SCRIPTS)
LOCKS = Group(
    "locks",
    (
        "SET <key> <token> PX 100000 [NX]", "SET <key> <token>", "SADD <key> <token>", "DEL <key>", "GET <key>", "TTL <key>",
        f"EVALSHA {_RELEASE} 1 <key> <token>", f"EVALSHA {_EXTEND} 1 <key> <token> <milliseconds> (0 | 1)",
        f"EVALSHA {_REACQUIRE} 1 <key> <token> <milliseconds>", f"EVALSHA {_RELEASE} <count> <key>+",
        f"SCRIPT EXISTS {_RELEASE} {_EXTEND} {_REACQUIRE} x",
    ),
    {
        "key": (b"lock", b"other"), "token": (b"t1", b"t2"), "count": (b"x", b"-1", b"9"),
        "milliseconds": (b"50000", b"200000", b"0", b"-1000000", b"abc"),
    },
)  # fmt: skip

BITMAPS = Group(
    "bitmaps",
    (
        "SETBIT <key> <bit> (0 | 1)", "SETBIT <key> <bit> (0 | 1)", "SETBIT <key> <bit> (0 | 1)", "SETBIT <key> <offset> <integer>",
        "GETBIT <key> <bit>", "GETBIT <key> <offset>", "GET <key>", "SET <key> <value>", "SETRANGE <key> (0 | 1 | 9) <value>",
        "BITCOUNT <key>", "BITCOUNT <key> <index> <index> [BIT | BYTE | FOO]", "BITCOUNT <key> <near> <near> [BIT | BYTE]",
        "BITCOUNT <key> <index>", "BITPOS <key> (0 | 1)", "BITPOS <key> (0 | 1 | 2 | x) [<index>]",
        "BITPOS <key> (0 | 1) <near> <near> [BIT | BYTE]", "BITPOS <key> (0 | 1) <index> <index> [BIT | BYTE | FOO]",
        "BITPOS <key> (0 | 1) <near>",
        "BITOP (AND | OR | XOR | NOT | FOO) <key> <key>+", "BITOP (AND | OR | XOR) <key> <key>+", "BITOP NOT <key> <key>",
        "BITFIELD <key> ([OVERFLOW (WRAP | SAT | FAIL)] (SET <width> <bit> <number> | INCRBY <width> <bit> <number> | GET <width> <bit>))+",
        "BITFIELD <key> ([OVERFLOW (WRAP | SAT | FAIL)] (SET <width> <bit> <number> | INCRBY <width> <bit> <number> | GET <width> <bit>))+",
        "BITFIELD <key> (GET <width> <offset> | OVERFLOW FOO | SET <width> <bit> <integer> | SET <width> <bit> | INCRBY x 0 1)+",
        "BITFIELD <key>", "BITFIELD_RO <key> (GET <width> <bit>)+", "BITFIELD_RO <key> [GET u8 0] [SET u8 0 1]",
        "STRLEN <key>", "DEL <key>", "TTL <key>", "EXPIRE <key> 1000", "OBJECT ENCODING <missing>", *_ANY_TYPE,
    ),
    {
        "key": (b"a", b"b", b"c", b"d"), "missing": (b"none",),
        "value": (b"", b"\xff" * 3, b"\x00" * 3, b"foobar", b"\x00\x0f\xff", b"10", b"\xff\xf0\x00" * 9, b"\x00" * 70000 + b"\x10", b"\xff" * 70001),
        "bit": (b"0", b"1", b"2", b"7", b"8", b"13", b"30", b"64", b"100", b"#0", b"#1", b"#3"),
        "offset": (b"4294967296", b"-1", b"abc", b"", b"#-1", b"#x", b"9223372036854775807", b"#9223372036854775807", b"#", b"007"),
        "near": (b"0", b"1", b"3", b"5", b"9", b"17", b"-1", b"-2", b"-7", b"-9", b"-20", b"23"),
        "width": (b"u1", b"u8", b"i8", b"u4", b"i5", b"u16", b"i32", b"u63", b"i64", b"i1", b"u64", b"i65", b"u0", b"x8", b"U8", b"u", b"i08"),
        "number": (b"0", b"1", b"-1", b"2", b"-5", b"100", b"127", b"128", b"255", b"256", b"-129", b"9223372036854775807", b"-9223372036854775808"),
        "index": _INDEXES, "integer": _INTEGERS,
    },
)  # fmt: skip

_SPARSE_HLL_HEADER = b"HYLL\x01" + bytes(10) + b"\x80"
HYPERLOGLOGS = Group(
    "hyperloglogs",
    (
        "PFADD <key> <element>+", "PFADD <key> <element>+", "PFADD <key> <element>+", "PFADD <key>", "PFCOUNT <key>", "PFCOUNT <key>+",
        "PFMERGE <key> <key>+", "PFMERGE <key>", "PFDEBUG (DECODE | ENCODING | GETREG | TODENSE | FOO) <key>", "PFDEBUG DECODE <key>",
        "GET <key>", "GET <key>", "STRLEN <key>", "SET <key> <value>", "DEL <key>", "COPY <key> <key> REPLACE", "TTL <key>",
        "EXPIRE <key> 1000", *_ANY_TYPE,
    ),
    {
        "key": (b"a", b"b", b"c", b"d"), "element": (b"", *(b"%d" % number for number in range(60)), b"long" * 50),
        "value": (
            b"", b"10", b"HYLL", _SPARSE_HLL_HEADER, _SPARSE_HLL_HEADER + b"\x7f\xff", _SPARSE_HLL_HEADER + b"\x7f\xfe", _SPARSE_HLL_HEADER + b"\x7f\xff\x00",
            b"HYLL\x00" + bytes(10) + b"\x80" + bytes(12288), b"HYLL\x00" + bytes(10) + b"\x80" + b"\xff" * 12288, b"HYLL\x00" + bytes(12000),
            b"HYLL\x02" + bytes(12299), b"HYLL\x01" + bytes(3) + b"\x07" + bytes(7) + b"\x7f\xff",
        ),
    },
)  # fmt: skip

# Out-of-range numbers are omitted: after one, Redis 7.0 also rejects the next SORT.
SORTING = Group(
    "sorting",
    (
        "RPUSH <key> <number>+", "SADD <key> <number>+", "ZADD <key> (<score> <number>)+", "RPUSH <key> <element>+", "SADD <key> <element>",
        "SET <weight> <number>", "SET <weight> <element>", "HSET <hash> f <number> g <element>", "DEL <key>", "DEL <weight>",
        "SORT <key> [LIMIT <index> <index>] [ALPHA] [ASC | DESC]", "SORT <key> [ALPHA] [STORE <key>] [DESC]",
        "SORT <key> [BY <pattern>] [GET <pattern>]+ [DESC]", "SORT <key> BY <pattern> [LIMIT <index> <index>] [ALPHA] [DESC] [GET <pattern>]",
        "SORT <key> BY w_* [STORE <key>] [LIMIT 1 3] [GET <pattern>] [GET #]", "SORT <key> BY none STORE <key> [LIMIT 0 2]",
        "SORT <key> (BY | LIMIT 1 | LIMIT x 1 | GET | STORE | FOO | LIMIT 0 2 DESC ASC)", "SORT_RO <key> [ALPHA] [DESC]", "SORT_RO <key> STORE <key>",
        "LRANGE <key> 0 -1", "TYPE <key>", "TTL <key>", "SET <key> x",
    ),
    {
        "key": (b"a", b"b", b"c", b"d"), "number": (b"1", b"2", b"3", b"10", b"-5", b"2.5", b"007", b"1e2"), "score": (b"1", b"2", b"3"),
        "element": (b"x", b"", b" 7", b"1 ", b"0x10", b"inf", b"nan", b"\xff", b"B", b"a", b"9223372036854775807", b"1\x00b"),
        "weight": (b"w_1", b"w_2", b"w_3", b"w_10", b"w_-5", b"w_x", b"w_"), "hash": (b"h_1", b"h_2", b"h_3", b"h_x"),
        "pattern": (b"w_*", b"w_*", b"h_*->f", b"h_*->g", b"h_*->", b"*", b"#", b"nokey", b"h_*", b"w_*->f", b"*->", b"w_\x00*", b"->*", b"h_*->f\x00"),
        "index": _INDEXES,
    },
)  # fmt: skip

_PAYLOADS = (
    payload(0, string(b"text")), payload(0, b"\xc0\x05"), payload(0, b"\xc3\x05\x0c" + b"\x00a\xe0\x02\x00"), payload(0, string(b"old"), version=6),
    payload(1, many(string(b"a"), string(b"b"), string(b"a"))), payload(2, many(string(b"a"), string(b"1"))),
    payload(4, many(string(b"f") + string(b"v"))), payload(5, many(string(b"m") + struct.pack("<d", 1.5))),
    payload(3, many(string(b"m") + b"\x031.5")), payload(10, string(ziplist([b"1", b"x"]))), payload(11, string(intset([1, 2, 1 << 40]))),
    payload(13, string(ziplist([b"f", b"v"]))), payload(14, many(string(ziplist([b"1", b"2"])))), payload(16, string(listpack([b"f", b"v"]))),
    payload(17, string(listpack([b"m", b"2"]))), payload(18, many(b"\x02" + string(listpack([b"1", b"y"])))), payload(18, many(b"\x01" + string(b"w" * 9))),
)  # fmt: skip
_INVALID_PAYLOADS = (
    b"", b"x", b"x" * 30, payload(0, string(b"of tomorrow"), version=99), payload(0, string(b"damaged"))[:-1] + b"x", payload(99, b""),
    payload(1, b"\x00"), payload(2, b"\x00"), payload(2, many(string(b"a"), string(b"a"))),
    payload(5, many(string(b"m") + struct.pack("<d", math.nan))),
)  # fmt: skip
DUMPS = Group(
    "dumps",
    (
        "RESTORE <key> 0 <payload>", "RESTORE <key> 0 <payload> REPLACE", "RESTORE <key> 0 <payload> REPLACE", "RESTORE <key> <ttl> <payload> [REPLACE]",
        "RESTORE <key> <ttl> <payload> [REPLACE] [ABSTTL] [IDLETIME <index>] [FREQ <index>]", "RESTORE <key> 0 <broken> [REPLACE]",
        "RESTORE <key> <at> <payload> REPLACE ABSTTL", "RESTORE <key> 0 <payload> (FOO | FREQ | FREQ 1 FREQ 2 | IDLETIME 5 IDLETIME 7 | FREQ 1 IDLETIME 1)",
        "DUMP <key>", "DUMP <key>", "TYPE <key>", "TTL <key>", "DEL <key>", "SET <key> <value>", "RPUSH <key> <value>+", "SADD <key> <value>+",
        "HSET <key> <value> <value>", "ZADD <key> <score> <value>",
    ),
    {
        "key": (b"a", b"b", b"c"), "payload": _PAYLOADS, "broken": _INVALID_PAYLOADS, "value": (*_VALUES, b"ab" * 100), "score": (b"1", b"-inf", b"0.1"),
        "ttl": (b"100000", b"-1", b"x"), "at": (b"4102444800123", b"1"), "index": _INDEXES,
    },
)  # fmt: skip

GEO = Group(
    "geo",
    (
        "GEOADD <key> [NX | XX] [CH] (<longitude> <latitude> <member>)+", "GEOADD <key> (<longitude> <latitude> <member>)+", "GEOADD <key> (<longitude> <latitude> <member>)+",
        "GEOADD <key> (<strange> <latitude> <member> | <longitude> <strange> <member> | NX XX 1 1 <member> | 1 1 | CH 1 1)", "GEOPOS <key> <member>+", "GEOPOS <key>",
        "GEODIST <key> <member> <member> [<unit>]", "GEODIST <key> <member> <member> m m", "GEOHASH <key> <member>+", "GEOHASH <key>",
        "GEOSEARCH <key> (FROMMEMBER <member> | FROMLONLAT <longitude> <latitude>) (BYRADIUS <length> <unit> | BYBOX <length> <length> <unit>) [ASC | DESC] [COUNT <count> [ANY]] [WITHDIST] [WITHCOORD] [WITHHASH]",
        "GEOSEARCH <key> FROMLONLAT <longitude> <latitude> (BYRADIUS <length> <unit> | BYBOX <length> <length> <unit>) [WITHDIST]",
        "GEOSEARCH <key> (FROMMEMBER <member> | FROMLONLAT <longitude> <latitude> | BYRADIUS <length> km | BYBOX 5 <length> m | ANY | COUNT <index> | FOO | STOREDIST)+ ASC",
        "GEOSEARCHSTORE <key> <key> FROMMEMBER <member> (BYRADIUS <length> <unit> | BYBOX <length> <length> <unit>) [COUNT <count>] [WITHDIST]",
        "GEORADIUS <key> <longitude> <latitude> <length> <unit> [WITHDIST] [WITHCOORD] [WITHHASH] [COUNT <count> [ANY]] [ASC | DESC]",
        "GEORADIUS <key> <longitude> <latitude> <length> <unit> [WITHDIST] [STORE <key>] [COUNT <count>]",
        "GEORADIUS_RO <key> <longitude> <latitude> <length> <unit> [STORE <key>] [COUNT <count>]",
        "GEORADIUSBYMEMBER <key> <member> <length> <unit> [WITHDIST] [COUNT <count> [ANY]] [ASC | DESC] [STORE <key>]",
        "GEORADIUSBYMEMBER_RO <key> <member> <length> <unit> [WITHDIST] [COUNT <count> [ANY]]",
        "ZRANGE <key> 0 -1 WITHSCORES", "ZADD <key> 5 <member>", "ZREM <key> <member>", "SET <key> x", "DEL <key>",
    ),
    {
        "key": (b"p", b"q", b"r"), "member": tuple(b"%c" % letter for letter in b"abcdefghij"),
        "longitude": (b"13.361389", b"15.087269", b"-73.97", b"0.0001", b"179.9999", b"-179.9", b"2.3522", b"100.5", b"-180", b"180"),
        "latitude": (b"38.115556", b"37.502669", b"40.71", b"0.0002", b"-33.9", b"85.05", b"-85.0511", b"48.8566", b"67.3", b"-81.5"),
        "strange": (b"181", b"-90", b"x", b"nan", b"inf", b"85.05112879"), "unit": (b"m", b"km", b"ft", b"mi", b"M", b"Km", b"yd"),
        "length": (b"0", b"1", b"150", b"200.5", b"5000", b"1e4", b"30000", b"1e9", b"0.001", b"-1", b"x", b"inf"), "count": (b"1", b"2", b"5"), "index": _INDEXES,
    },
)  # fmt: skip


# No template uses clock-generated IDs. tests/differential/test_streams.py covers those.
_GROUPED = "XREADGROUP GROUP <group> <consumer>"
STREAMS = Group(
    "streams",
    (
        *("XADD <key> <new> (<field> <value>)+",) * 6, "XADD <key> [NOMKSTREAM] [MAXLEN <count>] <new> <field> <value>",
        "XADD <key> [NOMKSTREAM] [(MAXLEN | MINID)] [(= | ~)] [<id>] [LIMIT <count>] <new> <field>+", "XLEN <key>",
        "XRANGE <key> - +", "XRANGE <key> <edge> <edge> [COUNT <count>]", "XREVRANGE <key> <edge> <edge> [COUNT <count>]",
        "XREVRANGE <key> + - COUNT 2 [COUNT]", "XDEL <key> <id>+", "XDEL <key> <id>+",
        "XTRIM <key> (MAXLEN | MINID | x) [(= | ~)] <count> [LIMIT <count>]", "XTRIM <key> MINID [(= | ~)] <edge>",
        "XTRIM <key> MAXLEN 2 [MINID 1]", "XTRIM <key> LIMIT <count>",
        "XSETID <key> <id> [ENTRIESADDED <count>] [MAXDELETEDID <id>]", "XREAD STREAMS <key> <id>",
        "XREAD [COUNT <count>] [BLOCK 1] STREAMS (<key> | <key> <key>) (<id> | $ <id> | > | <id> <edge>)",
        "XREAD [NOACK] [GROUP <group> <consumer>] [FOO] STREAMS <key> 0", "XREAD BLOCK (1 | -1 | x) STREAMS <key> 99-99",
        "XGROUP CREATE <key> <group> (0 | $ | <edge>) [MKSTREAM] [ENTRIESREAD <count>] [FOO]",
        "XGROUP CREATE <key> <group> (0 | $) MKSTREAM", "XGROUP SETID <key> <group> (0 | $ | <edge>) [ENTRIESREAD <count>]",
        "XGROUP DESTROY <key> <group>", "XGROUP CREATECONSUMER <key> <group> <consumer>",
        "XGROUP DELCONSUMER <key> <group> <consumer>",
        "XGROUP (CREATECONSUMER | FOO) <key> <group> [<consumer>]",
        *(f"{_GROUPED} STREAMS <key> >", f"{_GROUPED} [COUNT <count>] STREAMS <key> (> | > | <id>)") * 3,
        f"{_GROUPED} [COUNT <count>] [NOACK] [BLOCK 1] [FOO] STREAMS (<key> | <key> <key>) (> | <id> | > > | $ <id>)",
        "XREADGROUP NOACK COUNT 1 BLOCK 1 STREAMS <key> >", "XACK <key> <group> <id>+", "XACK <key> <group> <id>+",
        "XPENDING <key> <group>", "XPENDING <key> <group> - + 10 [<consumer>]",
        "XPENDING <key> <group> [IDLE <idle>] <edge> <edge> <count> [<consumer>]", "XPENDING <key> <group> [IDLE] <edge>+",
        "XCLAIM <key> <group> <consumer> <idle> <id>+ [IDLE <idle> | TIME 1000] [RETRYCOUNT <count>] [FORCE] [JUSTID] [LASTID <id>]",
        "XCLAIM <key> <group> <consumer> 0 <id>+ [FORCE] [JUSTID]", "XCLAIM <key> <group> <consumer> 0 <id> (IDLE x | TIME | FOO)",
        "XAUTOCLAIM <key> <group> <consumer> <idle> <edge> [COUNT <count>] [JUSTID]",
        "XAUTOCLAIM <key> <group> <consumer> 0 0 [COUNT <count>] [FOO]",
        "XINFO STREAM <key> [FULL] [COUNT <count>]", "XINFO STREAM <key> FULL", "XINFO GROUPS <key>", "XINFO CONSUMERS <key> <group>",
        "SET <key> <value>", "TYPE <key>", "DEL <key>", "COPY <key> <key>", "RENAME <key> <key>", "OBJECT ENCODING <key>",
    ),
    {
        "key": (b"x", b"x", b"x", b"xx", b"xxx"), "group": (b"g", b"g", b"gg", b""), "consumer": (b"c", b"b", b"cc", b""),
        "field": (b"f", b"f", b"g", b"", b"7"), "value": (b"v", b"", b"-5", b"1234567", b"w" * 70, b"99999999999999999999"),
        "new": (
            *(b"%d-*" % ms for ms in range(1, 9)), *(b"%d-%d" % (ms, ms) for ms in range(1, 9)), b"0-0", b"0-*", b"3", b"7-1-*", b"-*", b"x", b"+",
        ),
        "id": (*(b"%d-%d" % (ms, at) for ms in range(1, 9) for at in (0, 1, ms)), b"0", b"4", b"0-0", b"9", b"-", b"007-1", b"+3--0", b"1-x", b""),
        "edge": (b"-", b"+", b"-", b"+", b"0", b"(2", b"(2-1", b"3", b"5-5", b"(5-5", b"(0-0", b"(-", b"(", b"(18446744073709551615-18446744073709551615", b"18446744073709551616", b"2-18446744073709551615", b"x"),
        "count": (b"0", b"1", b"2", b"3", b"5", b"100", b"-1", b"-2", b"x"), "idle": (b"0", b"0", b"0", b"100000", b"50000", b"-1", b"x"),
    },
)  # fmt: skip

GROUPS = (STRINGS, KEYS, LISTS, SETS, HASHES, ZSETS, STREAMS, LOCKS, BITMAPS, HYPERLOGLOGS, SORTING, DUMPS, GEO)
