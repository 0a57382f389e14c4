"""The calls that :mod:`benchmarks.complexity` measures, and the data that they run on.

A row is a command, optionally followed by ``<-`` and the commands that prepare each call, separated by ``;``. ``#``
stands for the number of a random element, ``%`` for a number that rises with each call, and ``<reply>`` for the reply
to the last preparing command. ``REFILL`` writes the data again.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

Call = Iterable[object]

WORDS: Final = {
    "<script>": "return redis.call('GET', KEYS[1])",
    "<library>": "#!lua name=lib\nredis.register_function{function_name='f', flags={'no-writes'}, callback=function() end}",
    "<phrase>": '"w0 w1"',
    "<knn>": "*=>[KNN 10 @v $v]",
}
"""Arguments that contain spaces."""
EXEMPT: Final = {
    **dict.fromkeys(("CDECR", "CGET", "CINCR", "CINCRBY"), "runs only in eventual databases"),
    **dict.fromkeys(("FUNCTION KILL", "SCRIPT KILL", "OBJECT FREQ", "OBJECT IDLETIME"), "always fails in a log entry"),
    "TS.LOADCHUNK": "takes binary arguments, and only appends them",
    "RAFT.AS": "only wraps a script",
    "RAFT.GROUP": "only wraps a transaction",
    "RAFT.PUTBACK": "only wraps a push",
}
"""The data commands that have no row, with the reason."""


@dataclass(frozen=True, slots=True)
class DataSet:
    """Data of a given size, and the rows that run on it. Rows are separated by newlines or ``|``."""

    fill: Callable[[int], Iterable[Call]]
    constant: str
    """The rows whose declared complexity is at most logarithmic in the size."""
    linear: str = ""
    """The rows whose declared complexity is O(N) or O(N log N) in the size."""
    bulk: str = ""
    """Further rows that work on much of the data, and leave it as it was. Only :mod:`benchmarks.stalls` runs them."""
    element_weight: int = 1
    """That benchmark divides its size by this."""


def _batches(head: str, size: int, element: str) -> Iterator[Call]:
    """Yield commands that start with ``head`` and together have ``size`` elements, in which ``#`` is their number."""
    for start in range(0, size, 500):
        numbers = range(start, min(start + 500, size))
        yield " ".join([head, *(element.replace("#", str(number)) for number in numbers)]).split()


def _keys(size: int) -> Iterator[Call]:
    yield from _batches("MSET", size, "k# 1")
    yield "FUNCTION", "LOAD", "REPLACE", WORDS["<library>"]


def _expiring_keys(size: int) -> Iterator[Call]:
    return (("SET", f"k{number}", 1, "EX", 9000 + number) for number in range(size))


def _versions(size: int) -> Iterator[Call]:
    yield "HISTORY.KEEP", "k", "BYTES", 1 << 30
    yield from _batches("MSET", size, "k# 1")


def _strings(size: int) -> Iterator[Call]:
    yield "MSET", "s", "x" * 100 * size, "t", "xy" * size, "short", "yx"
    yield from _batches("PFADD p", size, "m#")
    yield "PFDEBUG", "TODENSE", "p"


def _hashes(size: int) -> Iterator[Call]:
    yield from _batches("HSET h", size, "m# 1")
    for number in range(size):
        yield "HSETEX", "e", "EX", 9000 + number, "FIELDS", 1, f"m{number}", 1


def _sets(size: int) -> Iterator[Call]:
    yield from _batches("SADD s", size, "m#")
    yield "SADD", "few", "m1", "m2", "other"


def _sorted_sets(size: int) -> Iterator[Call]:
    yield from _batches("ZADD z", size, "# m#")
    yield from _batches("ZADD lex", size, "0 m#")
    yield "ZADD", "few", 1, "m1", 2, "m2", 3, "other"


def _places(size: int) -> Iterator[Call]:
    return (("GEOADD", "g", number % 30 / 100, number // 30 / 1000, f"m{number}") for number in range(size))


def _streams(size: int) -> Iterator[Call]:
    for key in ("x", "read"):
        yield from (("XADD", key, f"{number}-1", "a", "b") for number in range(size))
        yield "XGROUP", "CREATE", key, "g", 0
    yield "XREADGROUP", "GROUP", "g", "c", "STREAMS", "read", ">"


def _document(size: int) -> Iterator[Call]:
    parts = {"array": [{"id": number} for number in range(size)], "object": dict.fromkeys(map(str, range(size)), 1)}
    yield "JSON.SET", "j", "$", json.dumps({"n": 1, "on": True, "s": "", "few": [], **parts})


def _indexed(size: int) -> Iterator[Call]:
    yield ["JSON.INDEX", "ADD", "j", "$.id"]
    vector = ["v", "VECTOR", "FLAT", 6, "TYPE", "FLOAT32", "DIM", 1, "DISTANCE_METRIC", "L2"]
    yield ["FT.CREATE", "i", "ON", "HASH", "PREFIX", "1", "h:", "SCHEMA", "id", "NUMERIC", "tag", "TAG", *vector]
    for number in range(size):
        yield "JSON.SET", f"j:{number}", "$", f'{{"id":{number}}}'
        yield "HSET", f"h:{number}", "id", number, "tag", f"t{number}", "v", f"{number % 10_000:04}"


def _texts(size: int) -> Iterator[Call]:
    yield ["FT.CREATE", "i", "SCHEMA", "text", "TEXT", "city", "TAG", "SORTABLE", "price", "NUMERIC", "SORTABLE"]
    for number in range(size):
        text = " ".join(f"w{number * 7919 % (place * place + 1)}" for place in range(30))
        yield "HSET", f"d{number}", "text", text, "city", f"c{number % 50}", "price", number


def _series(size: int) -> Iterator[Call]:
    yield ["TS.CREATE", "t", "DUPLICATE_POLICY", "LAST", "LABELS", "a", "b"]
    yield "TS.CREATE", "sum"
    yield from _batches("TS.MADD", size, "t # 1")


def _vectors(size: int) -> Iterator[Call]:
    return (("VADD", "v", "VALUES", 2, number, 1, f"m{number}") for number in range(size))


def _sketches(size: int) -> Iterator[Call]:
    yield "BF.RESERVE", "b", 0.01, 100 * size
    yield "CF.RESERVE", "c", 100 * size
    yield "CMS.INITBYDIM", "s", 100 * size, 4
    yield "TOPK.RESERVE", "k", size, 10 * size, 4, 0.9
    yield "TDIGEST.CREATE", "d"
    for head, element in (("BF.MADD b", "m#"), ("CF.INSERT c ITEMS", "m#"), ("TOPK.ADD k", "m#")):
        yield from _batches(head, size, element)
    yield from _batches("TDIGEST.ADD d", size, "#")
    yield "TDIGEST.MERGE", "few", 1, "d"


DATA_SETS: Final = (
    DataSet(
        _keys,
        constant="""
        GET k# | SET k# 1 | SETNX k# 1 | GETSET k# 1 | STRLEN k# | MGET k# k1 | MSET k# 1 k1 1 | MSETNX n% 1
        INCR k# | DECR k# | INCRBY k# 2 | DECRBY k# 2 | INCRBYFLOAT f 0.5 | INCREX k# | DIGEST k#
        GETDEL n <- SET n 1 | DEL n <- SET n 1 | DELETE n <- SET n 1 | MDEL n <- SET n 1 | UNLINK n <- SET n 1
        DELEX n IFEQ 1 <- SET n 1 | DELIFEQ n 1 <- SET n 1 | MOVE n% 1 <- SET n% 1 | COPY k# n REPLACE
        RENAME n k# <- SET n 1 | RENAMENX n r% <- SET n 1 | EXISTS k# | TOUCH k# | TYPE k# | DBSIZE | KEYS k#
        SCAN 0 COUNT 100 | OBJECT REFCOUNT k# | OBJECT HELP | PFSELFTEST
        EVAL <script> 1 k# | EVAL_RO <script> 1 k# | SCRIPT LOAD <script> | SCRIPT EXISTS a | SCRIPT FLUSH
        EVALSHA <reply> 1 k# <- SCRIPT LOAD <script> | EVALSHA_RO <reply> 1 k# <- SCRIPT LOAD <script>
        SCRIPT DEBUG NO | SCRIPT HELP | FCALL f 0 | FCALL_RO f 0 | FUNCTION LIST | FUNCTION STATS | FUNCTION HELP
        HOOK.ADD a n* BEFORE f REPLACE | HOOK.LIST | HOOK.ERRORS | HOOK.DEL a <- HOOK.ADD a n* BEFORE f REPLACE
        FUNCTION DUMP | FUNCTION RESTORE <reply> REPLACE <- FUNCTION DUMP | FUNCTION LOAD REPLACE <library>
        FUNCTION DELETE lib <- FUNCTION LOAD REPLACE <library> | FUNCTION FLUSH
        SCHEMA.SET a k* {} | SCHEMA.GET a | SCHEMA.LIST | SCHEMA.SCAN a 0 COUNT 100 | SCHEMA.DEL a <- SCHEMA.SET a k* {}
        CLUSTER COUNTKEYSINSLOT 1 | CLUSTER GETKEYSINSLOT 1 5 | SWAPDB 0 1 <- SWAPDB 0 1
        BRANCH.DROP b <- BRANCH.CREATE b | BRANCH.CREATE b <- BRANCH.DROP b | BRANCH.LIST | BRANCH.DIFF b
        BRANCH.MERGE b <- BRANCH.CREATE b | BRANCH.RESTORE out 0 <reply> REPLACE <- DUMP k#
        """,
        linear="KEYS * | RANDOMKEY <- BRANCH.DROP b | FLUSHDB <- REFILL | FLUSHALL <- REFILL | CLEAR <- REFILL",
        bulk="SCAN 0 COUNT 999999 | KEYS *77*",
    ),
    DataSet(
        lambda size: _batches("MSET", size, "{a}# 1"),
        constant="EXISTS {a}#",
        bulk="SCAN 15495 COUNT 100 | CLUSTER COUNTKEYSINSLOT 15495 | CLUSTER GETKEYSINSLOT 15495 100",
    ),
    DataSet(
        _expiring_keys,
        constant="""
        TTL k# | PTTL k# | EXPIRETIME k# | PEXPIRETIME k# | EXPIRE k# % | PEXPIRE k# %000 | EXPIREAT k# 9%000
        PEXPIREAT k# 9%000000 | PERSIST k# <- EXPIRE k# % | SETEX k# % 1 | PSETEX k# %000 1 | GETEX k# EX %
        MSETEX 1 k# 1 EX %
        """,
    ),
    DataSet(
        _versions,
        constant="""
        SET k# 2 | HISTORY.LIST k# | HISTORY.INFO | HISTORY.AT INDEX <index> GET k# | HISTORY.REVERT INDEX <index> KEY k#
        """,
        linear="HISTORY.DROP k <- REFILL | HISTORY.KEEP k <- HISTORY.DROP k",
        element_weight=6,
    ),
    DataSet(
        _strings,
        constant="""
        APPEND s x | SETRANGE s # x | GETRANGE s # # | SUBSTR s # # | STRLEN s | SETBIT s # 1 | GETBIT s #
        BITFIELD s INCRBY u8 # 1 | BITFIELD_RO s GET u8 # | BITCOUNT s # # | BITPOS s 1 #
        PFADD p m% | PFCOUNT p <- PFADD p m% | PFCOUNT p p | PFMERGE q p | PFDEBUG ENCODING p
        """,
        linear="BITCOUNT s | BITOP NOT out s | LCS t short LEN | DIGEST s",
        bulk="""
        GET s | GETRANGE s 1 -1 | SUBSTR s 1 -1 | BITOP AND out s s | BITPOS zeros 1 <- BITOP XOR zeros s s | DUMP s
        SETRANGE c 0 y <- COPY s c REPLACE | DELEX c IFDEQ 0000000000000000 <- COPY s c REPLACE
        """,
        element_weight=2,
    ),
    DataSet(
        _hashes,
        constant="""
        HGET h m# | HMGET h m# m1 | HEXISTS h m# | HSTRLEN h m# | HLEN h | HSET h m# 1 | HMSET h m# 1 | HSETNX h m# 1
        HINCRBY h m# 1 | HINCRBYFLOAT h f 0.5 | HDEL h m# <- HSET h m# 1 | HGETDEL h FIELDS 1 m# <- HSET h m# 1
        HRANDFIELD h | HRANDFIELD h 5 | HRANDFIELD e | HSCAN h 0 | HSCAN e 0 | OBJECT ENCODING h | MEMORY USAGE h
        HEXPIRE e 900 FIELDS 1 m# | HPEXPIRE e 900000 FIELDS 1 m# | HEXPIREAT e 9% FIELDS 1 m#
        HPEXPIREAT e 9%000 FIELDS 1 m# | HPERSIST e FIELDS 1 m# <- HEXPIRE e 900 FIELDS 1 m#
        HTTL e FIELDS 1 m# | HPTTL e FIELDS 1 m# | HEXPIRETIME e FIELDS 1 m# | HPEXPIRETIME e FIELDS 1 m#
        HGETEX e EX 900 FIELDS 1 m# | HSETEX e EX 900 FIELDS 1 m# 1 | MEMORY USAGE e
        RENAME other h <- RENAME h other
        """,
        linear="HGETALL h | HKEYS h | HVALS h | COPY h out REPLACE | DUMP h | RESTORE out 0 <reply> REPLACE <- DUMP h",
        bulk="""
        HGETALL e | HRANDFIELD h # WITHVALUES | HSCAN h 0 COUNT 999999 | MEMORY USAGE h SAMPLES 0 | COPY e c REPLACE
        DEL c <- COPY h c REPLACE
        """,
    ),
    DataSet(
        lambda size: _batches("RPUSH l", size, "#"),
        constant="""
        LPUSH l 1 | RPUSH l 1 | LPUSHX l 1 | RPUSHX l 1 | LPOP l | RPOP l | BLPOP l 1 | BRPOP l 1 | LLEN l
        LMPOP 1 l LEFT <- LPUSH l 1 | BLMPOP 1 1 l RIGHT <- RPUSH l 1 | LMOVE l l LEFT RIGHT | BLMOVE l l LEFT RIGHT 1
        RPOPLPUSH l l | BRPOPLPUSH l l 1 | LRANGE l 0 9 | LRANGE l -10 -1 | LINDEX l -2 | LSET l -2 1
        LTRIM l 0 -2 <- LPUSH l 1 | LREM l 1 x <- LPUSH l x | LREM l -1 x <- RPUSH l x | LPOS l x MAXLEN 10
        LPOS l 0 RANK -1 <- RPUSH l 0 | LINSERT l AFTER 0 1 <- LPUSH l 0 | OBJECT ENCODING l | MEMORY USAGE l
        """,
        linear="LRANGE l 0 -1 | LINDEX l # | LPOS l x | LREM l 0 x | LINSERT l AFTER x 1 | SORT l | SORT_RO l ALPHA",
        bulk="""
        SORT_RO l LIMIT 0 10 | SORT l STORE out | LSET l # 1 | DUMP l | LPOP c # <- COPY l c REPLACE
        RPOP c # <- COPY l c REPLACE | LMPOP 1 c LEFT COUNT # <- COPY l c REPLACE
        BLMPOP 1 1 c LEFT COUNT # <- COPY l c REPLACE | LTRIM c 0 9 <- COPY l c REPLACE
        """,
    ),
    DataSet(
        _sets,
        constant="""
        SADD s n% | SREM s m# <- SADD s m# | SISMEMBER s m# | SMISMEMBER s m# m1 | SCARD s | SPOP s <- SADD s n%
        SPOP s 2 <- SADD s n% o% | SRANDMEMBER s | SRANDMEMBER s 5 | SMOVE s other m# <- SADD s m# | SSCAN s 0
        SINTER s few | SINTERCARD 2 s few | SINTERCARD 2 s s LIMIT 5 | SINTERSTORE out s few | SDIFF few s
        SDIFFSTORE out few s | OBJECT ENCODING s | MEMORY USAGE s
        """,
        linear="SMEMBERS s | SUNION s few | SUNIONSTORE out s few | SDIFF s few",
        bulk="""
        SSCAN s 0 COUNT 999999 | SRANDMEMBER s # | SDIFFSTORE out s few | DUMP s | SINTER s c <- COPY s c REPLACE
        SINTERCARD 2 s c <- COPY s c REPLACE | SINTERSTORE out s c <- COPY s c REPLACE | SPOP c # <- COPY s c REPLACE
        """,
    ),
    DataSet(
        _sorted_sets,
        constant="""
        ZADD z # m# | ZINCRBY z 1 m# | ZREM z m# <- ZADD z # m# | ZSCORE z m# | ZMSCORE z m# m1 | ZCARD z | ZRANK z m#
        ZREVRANK z m# | ZCOUNT z # +inf | ZLEXCOUNT lex [m# + | ZRANGE z # # | ZREVRANGE z # # | ZRANGESTORE out z 0 9
        ZRANGEBYSCORE z # +inf LIMIT 0 5 | ZREVRANGEBYSCORE z # -inf LIMIT 0 5 | ZRANGEBYLEX lex [m# + LIMIT 0 5
        ZREVRANGEBYLEX lex [m# - LIMIT 0 5 | ZRANDMEMBER z | ZRANDMEMBER z 5 | ZSCAN z 0
        ZPOPMIN z <- ZADD z # n% | ZPOPMAX z <- ZADD z # n% | BZPOPMIN z 1 <- ZADD z # n% | BZPOPMAX z 1 <- ZADD z # n%
        ZMPOP 1 z MIN <- ZADD z # n% | BZMPOP 1 1 z MAX <- ZADD z # n% | ZREMRANGEBYRANK z # # <- ZADD z # n%
        ZREMRANGEBYSCORE z #.5 #.5 <- ZADD z #.5 n | ZREMRANGEBYLEX lex [m# [m# <- ZADD lex 0 m#
        ZINTER 2 z few | ZINTERCARD 2 z few | ZINTERCARD 2 z z LIMIT 5 | ZINTERSTORE out 2 z few | ZDIFF 2 few z
        ZDIFFSTORE out 2 few z | OBJECT ENCODING z | MEMORY USAGE z
        """,
        linear="ZRANGE z 0 -1 | ZUNION 2 z few | ZUNIONSTORE out 2 z few",
        bulk="""
        ZREVRANGE z 0 -1 WITHSCORES | ZRANGEBYSCORE z 0 +inf | ZREVRANGEBYSCORE z +inf 0 | ZRANGEBYLEX lex - +
        ZREVRANGEBYLEX lex + - | ZRANGESTORE out z 0 -1 | ZRANDMEMBER z # | ZSCAN z 0 COUNT 999999 | ZINTER 2 z lex
        ZINTERCARD 2 z lex | ZINTERSTORE out 2 z lex | ZDIFF 2 z few | ZDIFFSTORE out 2 z few | DUMP z
        ZREMRANGEBYLEX c - [m2 <- COPY lex c REPLACE | ZPOPMIN c # <- COPY z c REPLACE
        ZPOPMAX c # <- COPY z c REPLACE | ZMPOP 1 c MIN COUNT # <- COPY z c REPLACE
        BZMPOP 1 1 c MIN COUNT # <- COPY z c REPLACE | ZREMRANGEBYRANK c 0 # <- COPY z c REPLACE
        ZREMRANGEBYSCORE c 0 # <- COPY z c REPLACE
        """,
    ),
    DataSet(
        _places,
        constant="""
        GEOADD g 50 50 n% | GEOPOS g m# | GEOHASH g m# | GEODIST g m# m1 | GEOSEARCH g FROMMEMBER m# BYRADIUS 300 m
        GEOSEARCH g FROMMEMBER m# BYRADIUS 900 km COUNT 1 ANY | GEOSEARCHSTORE out g FROMMEMBER m# BYBOX 300 300 m
        GEORADIUS g 0 0 300 m | GEORADIUS_RO g 0 0 300 m | GEORADIUSBYMEMBER g m# 300 m | GEORADIUSBYMEMBER_RO g m# 300 m
        """,
        linear="GEOSEARCH g FROMMEMBER m# BYRADIUS 900 km",
        bulk="""
        GEOSEARCH g FROMLONLAT 0 0 BYRADIUS 900 km ASC COUNT 10 | GEOSEARCHSTORE out g FROMMEMBER m# BYRADIUS 900 km
        GEORADIUS g 0 0 900 km | GEORADIUS_RO g 0 0 900 km | GEORADIUSBYMEMBER g m# 900 km
        GEORADIUSBYMEMBER_RO g m# 900 km | GEOSEARCHSTORE out g FROMMEMBER m# BYRADIUS 900 km STOREDIST
        """,
    ),
    DataSet(
        _streams,
        constant="""
        XLEN x | XRANGE x # + COUNT 1 | XREVRANGE x # - COUNT 1 | XREAD COUNT 1 STREAMS x # | XADD x * a b
        XADD x ACKED MAXLEN 10 * a b | XREADGROUP GROUP g c COUNT 1 STREAMS x > | XTRIM x MAXLEN ~ 10 LIMIT 1
        XREADGROUP GROUP g c COUNT 1 STREAMS read # | XREADGROUP GROUP g d COUNT 1 CLAIM 0 STREAMS read >
        XPENDING read g | XPENDING read g # + 1 | XCLAIM read g d 0 #-1 | XAUTOCLAIM read g d 0 # COUNT 1
        XNACK read g FAIL IDS 1 #-1 | XACK read g #-1 | XACKDEL read g IDS 1 #-1 | XDELEX read DELREF IDS 1 #-1
        XDEL x #-1 | XSETID x 9%000000 | XGROUP CREATECONSUMER x g n% | XGROUP SETID x g # | XGROUP HELP
        XGROUP DELCONSUMER x g n <- XGROUP CREATECONSUMER x g n | XGROUP DESTROY x n <- XGROUP CREATE x n 0
        XGROUP CREATE x n% 0 | XINFO STREAM read | XINFO GROUPS read | XINFO CONSUMERS read g | XINFO HELP
        MEMORY USAGE read
        """,
        linear="""
        XRANGE x - + | XADD read ACKED MAXLEN 10 * a b <- REFILL | XTRIM read MAXLEN 0 DELREF <- REFILL
        XGROUP DELCONSUMER read g c <- REFILL
        """,
        bulk="""
        XREVRANGE x + - | XREAD STREAMS x 0 | XPENDING read g - + # | XINFO STREAM read FULL COUNT 0 | DUMP read
        COPY read c REPLACE | XAUTOCLAIM c g d 0 0 COUNT # <- COPY read c REPLACE
        XGROUP DESTROY c g <- COPY read c REPLACE | XREADGROUP GROUP g c STREAMS c > <- COPY x c REPLACE
        XTRIM c MAXLEN 10 <- COPY x c REPLACE | UNLINK c <- COPY x c REPLACE
        """,
    ),
    DataSet(
        _document,
        constant="""
        JSON.GET j $.array[#] | JSON.MGET j $.array[#] | JSON.SET j $.array[#].id 1 | JSON.MSET j $.array[#].id 1
        JSON.MERGE j $.object {"#":2} | JSON.DEL j $.object.a <- JSON.SET j $.object.a 1 | JSON.TYPE j $.array
        JSON.FORGET j $.object.a <- JSON.SET j $.object.a 1 | JSON.ARRAPPEND j $.array 1 | JSON.ARRPOP j $.array
        JSON.ARRLEN j $.array | JSON.OBJLEN j $.object | JSON.NUMINCRBY j $.n 1 | JSON.NUMMULTBY j $.n 1
        JSON.NUMPOWBY j $.n 1 | JSON.TOGGLE j $.on | JSON.STRAPPEND j $.s "a" | JSON.STRLEN j $.s
        JSON.CLEAR j $.few <- JSON.ARRAPPEND j $.few 1 | JSON.DEBUG MEMORY j | JSON.DEBUG HELP | MEMORY USAGE j
        """,
        linear="""
        JSON.GET j | JSON.SET j $ <reply> <- JSON.GET j | JSON.RESP j | JSON.OBJKEYS j $.object
        JSON.ARRINDEX j $.array 2 | JSON.ARRINSERT j $.array 0 1 | JSON.ARRTRIM j $.array 1 -1
        """,
        bulk="""
        JSON.GET j $.array[?(@.id>#)] | JSON.MGET j $..id | JSON.DEBUG MEMORY j $.array | DUMP j | COPY j c REPLACE
        JSON.MSET c $ <reply> <- JSON.GET j | JSON.MERGE c $ <reply> <- JSON.GET j
        JSON.CLEAR c $.array <- COPY j c REPLACE | JSON.DEL c $.array <- COPY j c REPLACE
        JSON.FORGET c $.object <- COPY j c REPLACE | JSON.ARRPOP c $.array 0 <- COPY j c REPLACE
        JSON.NUMINCRBY c $..id 1 <- COPY j c REPLACE
        """,
        element_weight=6,
    ),
    DataSet(
        _indexed,
        constant="""
        JSON.FIND j $.id==# | JSON.FIND j $.id>1 LIMIT 5 | JSON.SET j:# $.id # | JSON.INDEX LIST | JSON.INDEX HELP
        FT.SEARCH i @tag:{t#} | HSET h:# id # | FT.INFO i | FT._LIST | FT.EXPLAIN i @tag:{t#} | FT.GET i h:#
        FT.EXPLAINCLI i @tag:{t#} | FT.AGGREGATE i @tag:{t#} GROUPBY 1 @id | FT.PROFILE i SEARCH QUERY @tag:{t#}
        FT.MGET i h:# | FT.DEL i h:x <- HSET h:x id 1 | FT.ALIASADD a i <- FT.ALIASUPDATE a i; FT.ALIASDEL a
        FT.ALIASUPDATE a i | FT.ALIASDEL a <- FT.ALIASUPDATE a i | FT.SYNUPDATE i g a b | FT.SYNDUMP i
        FT.HYBRID i SEARCH @tag:{t#} VSIM @v $v FILTER @tag:{t#} PARAMS 2 v aaaa
        """,
        linear="""
        FT.TAGVALS i tag
        JSON.INDEX DEL j <- JSON.INDEX ADD j $.id | JSON.INDEX ADD j $.id <- JSON.INDEX DEL j
        FT.DROPINDEX i <- FT.CREATE i SCHEMA id NUMERIC | FT.CREATE i SCHEMA id NUMERIC <- FT.DROPINDEX i
        FT.DROP k KEEPDOCS <- FT.CREATE k SCHEMA id NUMERIC
        FT.ALTER i SCHEMA ADD tag TAG <- FT.DROPINDEX i; FT.CREATE i SCHEMA id NUMERIC
        """,
        bulk="""
        JSON.FIND j $.other==1 | FT.SEARCH i <knn> PARAMS 2 v aaaa DIALECT 2
        FT.HYBRID i SEARCH * VSIM @v $v PARAMS 2 v aaaa
        """,
        element_weight=6,
    ),
    DataSet(
        _texts,
        constant="FT.SEARCH i absent",
        bulk="""
        FT.SEARCH i <phrase> | FT.SEARCH i w0 | FT.SEARCH i w1* SORTBY price | FT.SEARCH i * LIMIT 0 10000 HIGHLIGHT
        FT.AGGREGATE i * GROUPBY 1 @city REDUCE AVG 1 @price | FT.AGGREGATE i * LOAD 1 @text WITHCURSOR
        FT.PROFILE i SEARCH QUERY <phrase>
        """,
        element_weight=6,
    ),
    DataSet(
        _series,
        constant="""
        TS.ADD t # 2 | TS.MADD t # 2 t % 2 | TS.INCRBY t 1 TIMESTAMP % | TS.DECRBY t 1 TIMESTAMP % | TS.GET t | TS.INFO t
        TS.DEL t # # <- TS.ADD t # 1 | TS.RANGE t # + COUNT 5 | TS.REVRANGE t - # COUNT 5 | TS.ALTER t RETENTION 0
        TS.MGET FILTER a=b | TS.MRANGE # # FILTER a=b | TS.MREVRANGE # # FILTER a=b | TS.QUERYINDEX a=b | TS.CREATE n%
        TS.DELETERULE t sum <- TS.CREATERULE t sum AGGREGATION sum 10
        TS.CREATERULE t sum AGGREGATION sum 10 <- TS.DELETERULE t sum | TS.GET sum LATEST | MEMORY USAGE t
        """,
        linear="TS.RANGE t - +",
        bulk="""
        TS.REVRANGE t - + AGGREGATION avg 60 | TS.MRANGE - + FILTER a=b | TS.MREVRANGE - + FILTER a=b
        TS.DEL c 0 # <- COPY t c REPLACE
        """,
        element_weight=2,
    ),
    DataSet(
        _vectors,
        constant="""
        VADD v VALUES 2 # 2 n% | VCARD v | VDIM v | VEMB v m# | VSETATTR v m# {} | VGETATTR v m# | VINFO v
        VISMEMBER v m# | VRANDMEMBER v | VRANGE v [m# + 1 | VREM v m# <- VADD v VALUES 2 # 2 m# | MEMORY USAGE v
        """,
        linear="VSIM v ELE m1 <- VADD v VALUES 2 1 2 m1",
        bulk="VRANDMEMBER v # | VRANGE v - + -1",
        element_weight=6,
    ),
    DataSet(
        _sketches,
        constant="""
        BF.RESERVE b% 0.01 100 | BF.ADD b n% | BF.MADD b n% m# | BF.INSERT b ITEMS n% | BF.EXISTS b m# | BF.CARD b
        BF.MEXISTS b m# n# | BF.INFO b | BF.DEBUG b | BF.SCANDUMP b 0 | BF.LOADCHUNK b 5 data | MEMORY USAGE b
        CF.RESERVE c% 100 | CF.ADD c n% | CF.ADDNX c m# | CF.INSERT c ITEMS n% | CF.INSERTNX c ITEMS m#
        CF.EXISTS c m# | CF.MEXISTS c m# n# | CF.COUNT c m# | CF.DEL c other <- CF.ADD c other | CF.INFO c | CF.DEBUG c
        CF.SCANDUMP c 0 | CF.LOADCHUNK c 5 data | CMS.INITBYDIM s% 10 2 | CMS.INITBYPROB p% 0.1 0.1 | CMS.INFO s
        CMS.INCRBY s m# 1 | CMS.QUERY s m# | TOPK.RESERVE k% 3 | TOPK.ADD k m# | TOPK.INCRBY k m# 5 | TOPK.QUERY k m#
        TOPK.COUNT k m# | TOPK.INFO k | TDIGEST.CREATE d% | TDIGEST.ADD d # | TDIGEST.MIN d | TDIGEST.MAX d
        TDIGEST.QUANTILE d 0.5 | TDIGEST.CDF d # | TDIGEST.RANK d # | TDIGEST.REVRANK d # | TDIGEST.BYRANK d #
        TDIGEST.BYREVRANK d # | TDIGEST.TRIMMED_MEAN d 0.1 0.9 | TDIGEST.INFO d | TDIGEST.MERGE e 1 few OVERRIDE
        TDIGEST.RESET few
        """,
        linear="CF.COMPACT c | CMS.MERGE s 1 s | TOPK.LIST k",
        element_weight=6,
    ),
)
