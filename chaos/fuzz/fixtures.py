"""Commands that populate the fuzzer's keys, so that generated commands have data to work on."""

from __future__ import annotations

from functools import cache
from typing import Final

from chaos.fuzz import lua
from chaos.fuzz.arguments import HISTORY_PREFIXES, HOOK_NAMES, NUMBER_SCHEMA, RECORD_SCHEMA, START_MS
from chaos.fuzz.payloads import compact_payloads
from raftkv.commands.registry import Argv, Context, lookup
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb import writer


def _commands(text: str) -> list[Argv]:
    return [command.encode().split() for command in text.split(";")]


_DOCUMENT: Final = '{"n":1,"a":[1,2.5,"s",true,null],"s":"t","b":false,"o":{"n":1}}'
SMALL: Final = (
    _commands("MSET string hello int 41 float 3.25 bits \x7f\x01"),
    _commands("DEL sketch; PFADD sketch a b c"),
    _commands("DEL list; RPUSH list 2 1 a b a"),
    _commands("DEL set; SADD set a b 1 2"),
    _commands("DEL hash; HSET hash a 1 b 1.5 c text d inf"),
    _commands("DEL {t}hash; HSETEX {t}hash PX 100000 FIELDS 2 a 1 b 2; HSETEX {t}hash PX 50 FIELDS 1 c 3"),
    _commands("HSET place a 2 t runs,texts,run,text w abcd g 13.36,38.11 l english"),
    [[b"HSET", b"place", b"s", b"POLYGON((1 1,2 1,2 2,1 1))"]],
    _commands("DEL zset lex; ZADD zset 1 a -inf b inf c 2.5 d; ZADD lex 0 a 0 b 0 c 0 d"),
    _commands('DEL vset; VADD vset VALUES 2 1 2 a SETATTR {"n":1}; VADD vset VALUES 2 2 4 b; VADD vset VALUES 2 0 0 c'),
    _commands("DEL geo; GEOADD geo 13.36 38.11 a 15.08 37.5 b 0 0 c"),
    _commands(
        "DEL stream; XADD stream 1-1 f v; XADD stream 2-0 f 1; XADD stream 3-0 a b c d; XGROUP CREATE stream g 0; "
        "XREADGROUP GROUP g c COUNT 2 STREAMS stream >"
    ),
    _commands(f'JSON.SET j2 $ {_DOCUMENT}; JSON.SET j2 $.long "{"x" * 1100}"'),  # long documents are stored parsed
    _commands(f'DEL json j2; JSON.SET json $ {_DOCUMENT}; JSON.SET j2 $ {{"n":2}}'),
)
TIME_SERIES: Final = _commands(
    "DEL {t}series {t}rollup; TS.ADD {t}series 5 1 DUPLICATE_POLICY SUM LABELS a x; TS.CREATE {t}rollup LABELS a x b y; "
    "TS.CREATERULE {t}series {t}rollup AGGREGATION twa 10; TS.MADD {t}series 8 2 {t}series 12 3"
)
"""A compaction rule, for entries of version 8 and later."""
PROBABILISTIC: Final = _commands(
    "DEL bloom cuckoo cms {t}cms topk digest {t}digest; BF.INSERT bloom CAPACITY 2 ITEMS 0 1 2; "
    "CF.INSERT cuckoo CAPACITY 4 ITEMS a a a a a b; CMS.INITBYDIM cms 2 2; CMS.INITBYDIM {t}cms 2 2; "
    "CMS.INCRBY {t}cms a 3 b 1; TOPK.RESERVE topk 2 2 2 0.9; TOPK.ADD topk a a b c; TDIGEST.CREATE {t}digest; "
    "TDIGEST.CREATE digest COMPRESSION 1; TDIGEST.ADD digest 3 1 4 1 5 9 2 6 5 3 5 8 9 7"
)
"""A value of each probabilistic type, for entries of version 10 and later."""
DEFINITIONS: Final = [
    *_commands("JSON.INDEX ADD c $.n PREFIX j"),
    *_commands(
        "FT.CREATE idx SCHEMA a NUMERIC SORTABLE b TAG INDEXMISSING c TEXT SORTABLE "
        "c AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2; "
        "FT.CREATE jdx ON JSON SCHEMA $.n AS a NUMERIC $.b AS b TAG INDEXMISSING $.s AS c TEXT; "
        "FT.CREATE full FILTER @a!=7 LANGUAGE_FIELD l SCORE_FIELD b PAYLOAD_FIELD d SCHEMA a NUMERIC b TAG INDEXMISSING "
        "c TEXT WEIGHT 2 t TEXT g GEO s GEOSHAPE FLAT w AS v VECTOR HNSW 6 TYPE FLOAT16 DIM 2 DISTANCE_METRIC COSINE; "
        "FT.SYNUPDATE full g running text; "
        "FT.ALIASUPDATE a full"
    ),
    *([b"FUNCTION", b"LOAD", b"REPLACE", text] for text in lua.LIBRARIES[:2]),
    *([b"SCRIPT", b"LOAD", text] for text in lua.SCRIPTS[:3]),
]
HISTORY: Final = (
    [[b"HISTORY.KEEP", prefix] for prefix in (b"s", b"j", b"h", b"l", b"{t}")],
    [[b"HISTORY.KEEP", prefix, b"AGE", b"1", b"BYTES", b"8000"] for prefix in (b"s", b"i", b"z", b"v")],
)
_LOAD_HOOKS: Final = [b"FUNCTION", b"LOAD", lua.HOOK_LIBRARY]
_REMOVE_HOOKS: Final = [[remove, name] for remove in (b"HOOK.DEL", b"SCHEMA.DEL") for name in HOOK_NAMES]
HOOKS: Final = (
    _REMOVE_HOOKS,
    [_LOAD_HOOKS, *_commands("HOOK.ADD a *stream* AFTER tally REPLACE ON XADD; HOOK.ADD b s* BEFORE rewrite REPLACE")],
    [_LOAD_HOOKS, *_commands("HOOK.ADD c s* CHECK is_small REPLACE; HOOK.ADD d *list* CHECK is_small REPLACE")],
    [
        [b"SCHEMA.SET", b"a", b"i*", NUMBER_SCHEMA],
        [b"SCHEMA.SET", b"b", b"j*", RECORD_SCHEMA],
        [b"SCHEMA.SET", b"c", b"*hash*", RECORD_SCHEMA],
    ],
)
EXTENSIONS: Final = (*HISTORY, *HOOKS, _commands("BRANCH.MERGE c THEIRS; BRANCH.MERGE b THEIRS"))
"""Commands that put the extensions to use."""
_VACATE: Final = [*([b"HISTORY.DROP", prefix] for prefix in HISTORY_PREFIXES), *_REMOVE_HOOKS, [b"FLUSHDB"]]
BRANCHES: Final = (
    (0, _commands("BRANCH.DROP d; BRANCH.DROP c; BRANCH.DROP b")),
    (15, _VACATE),
    (14, _VACATE),
    (0, _commands("BRANCH.CREATE b DB 15")),
    (15, _commands("BRANCH.CREATE c DB 14")),
)
"""Pipelines, with their databases, that replace any branches by a branch of database 0 and a branch of that branch."""
_MANY: Final = " ".join(map(str, range(270)))
LARGE: Final = (
    *(_commands(f"{start} {_MANY}") for start in ("RPUSH list", "SADD set", "HSET hash", "PFADD sketch")),
    _commands("ZADD zset " + " ".join(f"{number % 7} {number}" for number in range(1100))),
    _commands("XADD stream * f v;" * 270 + "XREADGROUP GROUP g d STREAMS stream >"),
)
"""Values beyond the sizes at which encodings change and stream blocks end."""


@cache
def payloads() -> tuple[bytes, ...]:
    """Return a valid RESTORE payload of every type and encoding."""
    context = Context(Keyspace())
    context.keyspace.now_ms = START_MS
    for commands in SMALL:
        for argv in commands:
            lookup(argv).function(context, argv)
    streams = [writer.payload(context.db.get(b"stream"))] * 6  # the format with the most fields
    return (*(writer.payload(value) for _, value in context.db.items()), *streams, *compact_payloads())
