"""The values that the fuzzer uses for the placeholders in a command's syntax, such as ``count``: ordinary values and
boundary values.

A placeholder that is not listed here gets :data:`ANY`, so a new command is fuzzed without any change to this file. List
a placeholder only if its command would otherwise never succeed. A test detects such commands.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple, TypeAlias

from xxhash import xxh3_64_hexdigest

Values: TypeAlias = tuple[bytes, ...]

START_MS: Final = 1_700_000_000_000
"""The start time of every case."""
_I64: Final = 2**63 - 1
_U64: Final = 2**64 - 1


class Pool(NamedTuple):
    """The values, ordinary and boundary, that the fuzzer may use for one placeholder in a command's syntax, such as
    ``count``.
    """

    ordinary: Values
    boundary: Values


def _split(text: str, separator: str | None = None) -> Values:
    return tuple(word.encode() for word in text.split(separator))


def _numbers(*numbers: int) -> Values:
    return tuple(b"%d" % number for number in numbers)


# ------------------------------------------------------------------ keys
KEYS_BY_GROUP: Final[dict[str, Values]] = {
    "string": _split("string string int int int float sketch"),
    "bitmap": _split("string bits bits sketch"),
    "hyperloglog": _split("sketch sketch {t}sketch"),
    "list": _split("list list {t}list"),
    "set": _split("set set {t}set"),
    "hash": _split("hash hash {t}hash"),
    "sorted-set": _split("zset zset lex geo"),
    "vectorset": _split("vset vset vset {t}vset"),
    "geo": _split("geo geo geo zset"),
    "stream": _split("stream stream stream {t}stream"),
    "json": _split("json json j2 {t}json"),
    "timeseries": _split("series series {t}series {t}rollup"),
    "bloom": _split("bloom bloom {t}bloom"),
    "cuckoo": _split("cuckoo cuckoo {t}cuckoo"),
    "cms": _split("cms {t}cms {t}cms"),
    "topk": _split("topk topk {t}topk"),
    "tdigest": _split("digest {t}digest {t}digest"),
    "search": _split("hash hash {t}hash json"),
    "eventual": _split("int counter"),
}
"""The keys that usually hold each group's type. Those with a hash tag share a slot."""
KEYS: Final = (*dict.fromkeys(key for keys in KEYS_BY_GROUP.values() for key in keys), b"", b"\xff\x00{")
KEY_NAMES: Final = frozenset(
    ["key", "key1", "key2", "source", "destination", "destkey", "sourcekey", "newkey", "src", "dst"]
)
HISTORY_PREFIXES: Final = (b"", *_split("s st j h l i z v {t}"))

# ------------------------------------------------------------------ boundary values
INTEGERS: Final = _numbers(
    *(0, -1, 100, -100, 127, 128, 255, 256, 1000, 4095, 4096, 65536, 2**31 - 1, -(2**31) - 1, 2**32, 2**53 + 1),
    *(
        10**18 - 1,
        1 - 10**18,
        _I64,
        _I64,
        _I64,
        _I64 - 1,
        _I64 + 1,
        -_I64,
        -_I64 - 1,
        -_I64 - 2,
        _U64,
        _U64 + 1,
        10**40,
    ),
    *(_I64 // 1000, _I64 // 1000 + 1, _I64 - START_MS, _I64 - START_MS - 10**6, (_I64 - START_MS) // 1000 - 1000),
)
FLOATS: Final = (
    *_split("-0 -0.0 .5 5. 1e2 1e17 1e308 -1e308 1e400 1e-400 1e5000 12e4567 1e-99999999999 5e-324 1.1e4932 0.1"),
    *_split("1.7976931348623157e308 -1.7976931348623157e308 inf -inf +inf Infinity nan -nan 0x1p3 0x.8p-70 0x1p99999"),
    b"0." + b"3" * 40,
    *INTEGERS[-16:-4],
)
NEARLY_NUMBERS: Final = (
    *_split("+1 007 1_000 1,5 0x10 0b1 . - --1 1e e1 INF nan(1) 0xp1 1.0x \u0661 \u00b2 (1 ( ((1 (inf (-inf (nan (1_0"),
    *(b" 1", b"1 ", b"1\n", b"\t1", b"1\x00", b"\x001", b"( 1", b"(0x1p3", b"-" + b"1" * 19),
    *(b"9" * 5000, b"0." + b"0" * 4500 + b"1", b"1e-" + b"0" * 5000, b"0x" + b"f" * 5000),
)
TEXTS: Final = (
    *_split("%s%n%d { } {} * ? [ [^ [a- \\ [a (a ( + - \U0001f600"),
    *(b"", b"\x00", b"\xff\xfe", b"\xed\xa0\x80", b"a\r\nb", b"[\xff-\x01]", b"[\xff\xff\xff", b"(\x00", b"f" * 40),
    *(b"*" * 60 + b"b", b"*a" * 60, b"?" * 300, b"[a-z]" * 100, b"y" * 70, b"y" * 513, b"ab" * 2100, b"[" * 5000),
)
ANY: Final = (*KEYS, *_numbers(0, 1, 2, 3, 7, -3) * 3, *INTEGERS, *FLOATS, *NEARLY_NUMBERS, *TEXTS)
COSTLY: Final = (
    *(b"-70000", b"9" * 100_000, b"\x80" * 65536, b"a*" * 3000, b"w" * 70_000),
    *(unit * ((1 << 20) // len(unit)) for unit in (b"v", b"\xff", b"1", b"*", b"?", b"[a", b"inf")),
)
"""Arguments that take milliseconds to process, and so are generated rarely."""

# ------------------------------------------------------------------ by placeholder
_ELEMENT: Final = Pool(_split("a b c d 0 1 2 -7 2.5"), (*TEXTS, *INTEGERS, *FLOATS))
_COUNT: Final = Pool(_numbers(0, 1, 1, 1, 2, 2, 3, 10), INTEGERS)
_INDEX: Final = Pool(_numbers(0, 0, 1, 2, 5, -1, -1, -2), INTEGERS)
_FLOAT: Final = Pool(_split("0 1 1 2 3 -1 2.5 0.1"), FLOATS)
_SCORE_OR_LEX: Final = Pool(_split("-inf +inf -inf +inf 0 1 2 (1 -1 - + - + [a [c (b"), (*FLOATS, *NEARLY_NUMBERS))
_DISTANCE: Final = Pool(_split("1 200 5000"), FLOATS)
_DATABASE: Final = Pool(_numbers(0, 1), _numbers(15, 16, -1, 2**32, _I64))
_ID_EDGES: Final = _split(
    f"0-0 0-1 0-* {_U64} {_U64}-{_U64} {_U64}-{_U64 - 1} {_U64}-* {_U64 + 1} {_I64}-{_I64} {_I64 + 1}-0 {_I64 + 9}-* "
    f"5-{_U64} {START_MS + 10**6}-{_U64} {START_MS + 10**6}-{_I64 + 1} (0-0 ({_U64}-{_U64} -07 1- -1 1-1-1 $ > + -"
)
_ID: Final = Pool(_split(f"0 0 1-1 1-1 2-0 3-0 4-* {START_MS}-0 {START_MS + 10**6}-*"), _ID_EDGES)
_PATH: Final = Pool(
    _split("$ $ . $.n $.n $.a $.a $.s $.o $.b $.a[0] $.a[*] $..n $.* $.o.n .a .n .s .o $.new"),
    (
        *_split("$..* $..[0] $.a[-1] $.a[::-1] $.a[1:3] $.a[0,0,1] $.a[::0] $['n','n'] $.. $[ a.b $.\u00e9 $..a..*"),
        *_split(
            f"$.a[{_I64}] $.a[{-_I64}:{_I64}:{_I64}] $.a[{10**40}] $['\\ud800'] $.a[?@>1] $..[?@.n==1] $[?@<1e999]"
        ),
        *_split(
            "$[?length(@)>1] $..[?match(@,'a.*')] $[?search(@,'(')] $[?count(@.*)==1] $..[?!@.n] $[?value(@..n)==1]"
        ),
        *(b"$" + b".a" * 200, b"$[?" + b"(" * 90 + b"@" + b")" * 90 + b"]", b"$.\xff", b"$[?@==" + b"9" * 400 + b"]"),
    ),
)
_JSON: Final = Pool(
    _split(
        '1 2 -3 2.5 "x" "x" true null [] [1,2] {} {"n":2} {"n":null} {"n":1,"a":[1,"a"],"s":"t","b":true,"o":{"n":3}}'
    ),
    (
        *_numbers(_I64, -_I64 - 1, -_I64 - 2, _U64, _U64 + 1, 2**53 + 1, 10**400),
        *_split(
            '-0 -0.0 1.0 1e308 -1e308 1e999 5e-324 NaN Infinity "\\ud800" "\\u0000" "\u00e9" {"":1} {"n":1,"n":2} [1,'
        ),
        *(b"[" * depth + b"]" * depth for depth in (126, 128, 129, 5000)),
        *(b'{"n":' * 127 + b"1" + b"}" * 127, b'{"n":3,"a":[null],"s":"%b"}' % (b"x" * 1100), b'"\xff"'),
    ),
)
_QUERY: Final = Pool(
    _split("@.n==1 @.n>=1 @.n<3 @.o.n>0 @.s=='t' @.n>0&&@.n<=2 @.n==1||@.b==true"),
    (*_split(f"@.n==null @.n>{_U64} @.n<1e999 @.n>'a' !@.n @.a[*]==1 @.n==@.o.n 1==1 @.s=='\\ud800'"), *_PATH.boundary),
)
_DIMENSION: Final = Pool(_numbers(2, 2, 2, 3), _numbers(0, -1, 1, 255, 256, 2**31 - 1, 2**32, _I64, _U64))
"""A factor of a probabilistic value's size. It is either small or refused, because a large value would slow the case."""
_FRACTION: Final = Pool(_split("0.01 0.1 0.5 0.9"), (b"1e-30", b"0.99999999999", b"1", *FLOATS))
_FILTER_HEADERS: Final = (
    struct.pack("<QIIIQQQddIQB", 1, 1, 5, 2, 8, 64, 1, 0.125, 4.3, 3, 2, 0),
    struct.pack("<QQQQHHH", 1, 2, 0, 2, 2, 20, 1),
)
HOOK_NAMES: Final = _split("a b c d")
HOOK_PATTERNS: Final = _split("s* st* *stream* {t}* j* *hash* i* *list* *set* z* b* *")
NUMBER_SCHEMA: Final = b'{"type":"number","maximum":50}'
RECORD_SCHEMA: Final = b'{"type":"object","maxProperties":5,"properties":{"n":{"type":"number","maximum":2}}}'
_UNUSUAL_SCHEMAS: Final = (
    *_split('true false {} {"$ref":"#"} {"items":{"$ref":"#/$defs/a"},"$defs":{"a":{"not":{}}}} {"type":"none"}'),
    *_split('{"pattern":"(a*)*b"} {"pattern":"("} {"multipleOf":0.1} {"uniqueItems":true} {"enum":[1,"a",{"n":2}]}'),
    *_split('{"additionalProperties":{"type":["integer","array"]}} {"oneOf":[{"required":["a"]},{"minimum":1e308}]}'),
    *_JSON.boundary,
)
_BY_NAMES: Final = {
    "value element member member1 member2 field pivot indent newline space caller": _ELEMENT,
    "count limit len num-matches min-match-len threshold entries-read entries-added frequency": _COUNT,
    "start stop end index offset rank increment decrement": _INDEX,
    "score weight": _FLOAT,
    "lower": Pool(_numbers(-5, 0, 3), FLOATS),
    "upper": Pool(_numbers(3, 10, 100), FLOATS),
    "digest": Pool((xxh3_64_hexdigest(b"a").encode(), b"0" * 16), TEXTS),
    "num-vertices": Pool(_numbers(3, 3, 4), INTEGERS),
    "min max": _SCORE_OR_LEX,
    "radius width height": _DISTANCE,
    "db destination-db index1 index2": _DATABASE,
    "id last-id max-deleted-id": _ID,
    "seconds": Pool(_numbers(1, 2, 100), INTEGERS),
    "milliseconds ms": Pool(_numbers(1, 50, 1500, 100_000), INTEGERS),
    "ttl min-idle-time": Pool(_numbers(0, 0, 0, 50), INTEGERS),
    "unix-time-seconds": Pool(_numbers(START_MS // 1000 + 5, START_MS // 1000 + 1000), INTEGERS),
    "unix-time-milliseconds": Pool(_numbers(START_MS + 5000, START_MS + 10**6), INTEGERS),
    "timeout": Pool(_split("0 0.05 1"), (*FLOATS, *INTEGERS)),
    "longitude": Pool(_split("13.36 15.08 0"), (*_split("180 -180 180.0001"), *FLOATS)),
    "latitude": Pool(_split("38.11 37.5 0"), (*_split("85.05112878 -85.05112878 90"), *FLOATS)),
    "slot": Pool(_numbers(0, 15891, 16383), (b"16384", *INTEGERS)),  # 15891 is that of {t}
    "bit": Pool(_numbers(0, 1), INTEGERS),
    "encoding": Pool(_split("u8 i8 u1 i5 i64 u63"), _split("u64 i65 i0 u i1 I16 x8")),
    "cursor": Pool(_numbers(0, 0, 1, 9000), INTEGERS),
    "pattern library-name-pattern": Pool(_split("* * s* ? [a-c]* # nosort hash->* {t}*"), TEXTS),
    "type": Pool(_split("string list zset stream ReJSON-RL"), TEXTS),
    "group": Pool(_split("g g g h"), TEXTS),
    "consumer": Pool(_split("c d"), TEXTS),
    "path": _PATH,
    "query": _QUERY,
    "collection": Pool(_split("c c d"), TEXTS),
    "prefix last": Pool((b"j", b"j", b"", b"{t}"), TEXTS),
    "rules": Pool(_split("~* +@all;~s* ~kept +@all -@dangerous;%R~* +@read\n~json +@json", ";"), (b"no rule", *TEXTS)),
}
POOLS: Final[dict[str, Pool]] = {
    **{name: pool for names, pool in _BY_NAMES.items() for name in names.split()},
    "json value": _JSON,
    "search index": Pool(_split("idx idx jdx full new"), TEXTS),
    "FT.CREATE index": Pool(_split("idx jdx new new"), TEXTS),
    "FT.CREATE score": Pool(_split("1 0.5"), FLOATS),
    "FT.CREATE prefix": Pool((b"j", b"h", b"", b"{t}"), TEXTS),
    "search field": Pool(_split("a b c d n $.n $.s $.a[*]"), _PATH.boundary),
    "search expression": Pool(
        _split("@a>0 exists(@b) @c=='text'"), (*TEXTS, b"(" * 999, b"1/0", b"substr(@c,-9,1e99)")
    ),
    "search scorer": Pool(_split("BM25STD TFIDF"), TEXTS),
    "search language": Pool(_split("english german"), (b"chinese", *TEXTS)),
    **dict.fromkeys(("search alias", "search stopword", "search group", "search term"), _ELEMENT),
    "search option": Pool(_split("SORTABLE INDEXMISSING UNF"), _split("INDEXEMPTY CASESENSITIVE SEPARATOR WEIGHT")),
    "search query": Pool(
        _split("*,*,@a:[0 5],-@b:{a|b*},a|t* ~b,@c:(*a* -b),@a>1,ismissing(@b),*=>[KNN 2 @v $a]", ","),
        (*TEXTS, *_split('(,@a:[nan 1],@b:{,"a,%a%,a=>{$weight:1e308},@v:[VECTOR_RANGE 1 $a],*=>[KNN -1 @v $a]', ",")),
    ),
    "search count": Pool(_numbers(1, 1, 1, 2), INTEGERS),
    "search offset": _COUNT,
    "search dialect": Pool(_numbers(1, 2, 2, 3), INTEGERS),
    "search name": Pool((b"a",), TEXTS),
    "search value": Pool((b"\0\0\x80?",), (b"\xff" * 4, *TEXTS)),
    **dict.fromkeys(("search attribute", "search identifier"), Pool(_split("a a b c"), _PATH.boundary)),
    "stream start": Pool(_split("- - 0 (1-1 2"), _ID_EDGES),
    "stream end": Pool(_split("+ + 3 (3-0"), _ID_EDGES),
    "stream threshold": Pool(_numbers(0, 1, 2, 3, 50, 120), (*INTEGERS, *_ID_EDGES)),
    "vectorset vector": Pool((b"\0\0\x80?\0\0\0@", b"\0\0\x80\xbf\0\0\0\0"), (b"\xff" * 8, b"\1\0\0\0" * 2, *TEXTS)),
    "vectorset num": Pool(_numbers(2, 2, 1), INTEGERS),
    "vectorset component": _FLOAT,
    "vectorset delta": Pool(_split("0.1 0.5 1"), FLOATS),
    "vectorset effort": Pool(_numbers(1, 3, 200), INTEGERS),
    "vectorset links": Pool(_numbers(16, 16, 4), INTEGERS),
    "vectorset attributes": _JSON,
    "vectorset expression": Pool(
        _split(".n==1 .n>=2||!.b .n**.n%3 .s+1/0 1in.a 't'in.s (.n)in[1,'2']"), (b"(" * 5000, b"1e", *TEXTS, *FLOATS)
    ),
    "VRANGE start": Pool(_split("- - [a (b"), TEXTS),
    "VRANGE end": Pool(_split("+ + [c (d"), TEXTS),
    "timeseries value": _FLOAT,
    "timeseries timestamp": Pool(_split("* 0 1 5 9 10 11 25 40"), INTEGERS),
    "timeseries from": Pool(_split("- - 0 5 10"), INTEGERS),
    "timeseries to": Pool(_split("+ + 9 30"), INTEGERS),
    "timeseries size": Pool(_numbers(128), INTEGERS),
    "timeseries label": Pool(_split("a b c d"), TEXTS),
    "timeseries text": Pool(_split("x x y"), TEXTS),
    "timeseries filter": Pool(_split("a=x a=x b=(x,y) b=x a!=y c= c!="), TEXTS),
    **{
        f"timeseries {name}": Pool(_numbers(1, 5, 10, 20), INTEGERS)
        for name in ("retention", "duration", "align", "alignment", "ts", "max-time-diff", "max-value-diff")
    },
    **{
        f"timeseries {name}": Pool(
            _split("avg sum min range count std.s var.p twa last countnan"), (b"min,twa", *TEXTS)
        )
        for name in ("aggregator", "aggregators", "reducer")
    },
    "TS.LOADCHUNK timestamps": Pool((struct.pack("<q", 2**41),), (struct.pack("<2q", _I64, -1), *TEXTS)),
    "TS.LOADCHUNK values": Pool((struct.pack("<d", 1.5),), (b"\xff" * 8, b"\xff" * 16, *TEXTS)),
    "item": _ELEMENT,
    "capacity": Pool(_numbers(4, 6, 100), INTEGERS),
    **dict.fromkeys(("expansion", "bucket_size", "topk", "depth", "cms width", "topk width"), _DIMENSION),
    "iterations": Pool(_numbers(1, 20), INTEGERS),
    "compression": Pool(_numbers(1, 2, 100), INTEGERS),
    **dict.fromkeys(("error_rate", "cms error", "probability", "decay"), _FRACTION),
    **dict.fromkeys(("quantile", "low_quantile", "high_quantile"), _FRACTION),
    "iterator": Pool(_numbers(0, 1, 1, 3, 5), INTEGERS),
    "bloom data": Pool((_FILTER_HEADERS[0], b"\xff\1"), (*_FILTER_HEADERS, b"\xff" * 69, *TEXTS)),
    "cuckoo data": Pool((_FILTER_HEADERS[1], b"\xff\1"), (*_FILTER_HEADERS, b"\xff" * 38, *TEXTS)),
    **dict.fromkeys(("cms increment", "cms weight", "topk increment", "tdigest rank"), _COUNT),
    "tdigest value": _FLOAT,
    "history prefix": Pool(HISTORY_PREFIXES, TEXTS),
    **dict.fromkeys(("hooks name", "schemas name"), Pool(HOOK_NAMES, TEXTS)),
    **dict.fromkeys(("hooks pattern", "schemas pattern"), Pool(HOOK_PATTERNS, TEXTS)),
    "hooks command": Pool(_split("SET XADD XADD DEL RPUSH hset MSET RENAME"), _split("GET EVAL FLUSHDB XGROUP no")),
    "schema": Pool((NUMBER_SCHEMA, RECORD_SCHEMA), _UNUSUAL_SCHEMAS),
    "branches name": Pool(_split("b b c d"), TEXTS),
    "branches number": Pool(_numbers(1, 13, 14, 15), _DATABASE.boundary),
    "history limit": Pool(_numbers(2000, 8000, 1 << 20), INTEGERS),
    "bitmap value": Pool(_numbers(0, 1), INTEGERS),
    "bitmap offset": Pool(_split("0 1 7 8 100 135 #1"), (*INTEGERS, b"#%d" % _I64, b"#-1")),
    "XREADGROUP id": Pool(_split("> > > 0"), _ID_EDGES),
    "XREAD id": Pool(_split("$ $ 0 1-1 +"), _ID_EDGES),
    **dict.fromkeys(("INCRBYFLOAT increment", "HINCRBYFLOAT increment", "ZINCRBY increment"), _FLOAT),
    **dict.fromkeys(("JSON.NUMINCRBY value", "JSON.NUMMULTBY value"), Pool(_FLOAT.ordinary, _JSON.boundary[:13])),
    "JSON.NUMPOWBY value": Pool(_split("0 1 2 0.5 -1"), _JSON.boundary[:13]),
}
"""The pools by placeholder name. A name that is qualified by a command or a group takes precedence."""
