"""Data of Redis's modules for the tests of imports, and the questions whose answers an import must preserve.

``python -m tests.differential.module_data`` has REDIS_STACK_SERVER write the samples in ``tests/unit/migration/samples``.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import redis

from tests.differential.oracles import REDIS_STACK
from tests.differential.test_import import running

SAMPLES = Path(__file__).parents[1] / "unit" / "migration" / "samples"
AGGREGATORS = ["min", "max", "sum", "avg", "count", "first", "last", "range", "std.p", "std.s", "var.p", "var.s", "twa"]
SOURCES = ("whole", "trimmed", "late", "unseen")
"""Series with rules whose open bucket is complete, partly beyond the retention, older than the rule, and not begun."""
SERIES = ["wild", "plain", "empty", "emptied", *(f"{{{name}}}{end}" for name in SOURCES for end in ("", *AGGREGATORS))]
Run = Callable[..., Any]

_INDEXES = [
    (
        "FT.CREATE books PREFIX 2 book: tome: LANGUAGE german SCORE 0.5 SCORE_FIELD rank STOPWORDS 2 der und FILTER @year>1000 "
        "SCHEMA title AS name TEXT WEIGHT 2 SORTABLE UNF code TEXT NOSTEM WITHSUFFIXTRIE tags TAG SEPARATOR ; CASESENSITIVE "
        "INDEXEMPTY INDEXMISSING year NUMERIC SORTABLE pages NUMERIC SORTABLE NOINDEX place GEO area GEOSHAPE FLAT"
    ),
    "FT.SYNUPDATE books young kind junge",
    "FT.SYNUPDATE books small kind zwerg",
    "FT.ALIASADD library books",
    "FT.ALIASADD shelf books",
    "FT.ALIASDEL shelf",
    (
        "FT.CREATE items ON JSON PREFIX 1 item: NOOFFSETS NOFREQS STOPWORDS 0 SCHEMA $.tags[*] AS tags TAG $.a AS flat VECTOR "
        "FLAT 6 TYPE FLOAT64 DIM 2 DISTANCE_METRIC L2 $.a AS graph VECTOR HNSW 12 TYPE FLOAT16 DIM 2 DISTANCE_METRIC COSINE M 7 "
        "EF_CONSTRUCTION 33 EF_RUNTIME 11"
    ),
    "FT.ALTER items SCHEMA ADD $.text AS text TEXT",
    "FT.ALIASUPDATE things books",
    "FT.ALIASUPDATE things items",
    "FT.CREATE gone PREFIX 1 gone: SCHEMA a TEXT",
    "HSET gone:1 a b",
    "FT.DROPINDEX gone DD",
    "HSET book:1 title Kind tags A;b year 1999 place 10,50",
    "HSET tome:2 title Häuser code x year 2005",
    "HSET book:3 title Junge year 1500 tags a",
    "HSET book:4 title Kind year 900",
    "HSET other title Kind year 1999",
    'JSON.SET item:1 $ {"tags":["x","y"],"a":[1,0],"text":"the"}',
    'JSON.SET item:2 $ {"tags":["y"],"a":[0.5,2]}',
]
_SEARCHES = [
    ("books", "*"),
    ("library", "@name:haus"),
    ("books", "zwerg"),
    ("books", "junge"),
    ("books", "@tags:{A}"),
    ("books", "ismissing(@tags)"),
    ("books", "@year:[1600 2000]"),
    ("books", "@place:[10 50 5 km]"),
    ("things", "@tags:{x}"),
    ("items", "the"),
]
_SKETCHES = [
    "BF.RESERVE bloom 0.01 20",
    "BF.MADD bloom " + " ".join(map(str, range(100))),
    "CF.RESERVE cuckoo 16",
    "CF.INSERT cuckoo ITEMS " + " ".join(map(str, range(40))),
    "CF.DEL cuckoo 3",
    "CMS.INITBYDIM sketch 20 3",
    "CMS.INCRBY sketch 1 5 2 7",
    "TOPK.RESERVE top 3 50 4 0.9",
    "TOPK.INCRBY top a 5 b 9 c 2",
    "TDIGEST.CREATE digest",
    "TDIGEST.ADD digest 1 2 3 4 10",
]


@contextmanager
def redis_stack(**settings: str) -> Iterator[tuple[redis.Redis, Path]]:
    """Run the server in a temporary folder."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o777)  # the server may drop its privileges
        with running(Path(name), REDIS_STACK.binary, repl_diskless_sync_delay="0", **settings) as client:
            yield client, Path(name)


def runner(port: int) -> Run:
    """Return a function that sends a command and returns its unparsed RESP2 reply."""
    client = redis.Redis(port=port, protocol=2)
    client.response_callbacks.clear()
    return client.execute_command


def series_commands() -> Iterator[str]:
    rng, timestamp = Random(0), 0
    yield "TS.CREATE wild CHUNK_SIZE 128 DUPLICATE_POLICY sum LABELS room kitchen unit C"
    yield "TS.CREATE plain ENCODING UNCOMPRESSED CHUNK_SIZE 48 DUPLICATE_POLICY last IGNORE 2 0.5 LABELS room hall"
    for _ in range(120):
        timestamp += rng.choice([1, 1, 1, 9, 100, 900, 9000, 10**6, 10**11])
        value = rng.choice([1, 1, 1.5, -0.1, 5e-324, 1e300, rng.random()])
        yield f"TS.MADD wild {timestamp} {value} plain {timestamp} {value}"
    yield from ("TS.ADD wild 5 3", "TS.ADD wild 5 4", "TS.DEL plain 0 1000000", "TS.CREATE empty RETENTION 5")
    yield from ("TS.ADD emptied 1 1", "TS.DEL emptied 0 9")
    for name in SOURCES:
        yield f"TS.CREATE {{{name}}} CHUNK_SIZE 48 ENCODING UNCOMPRESSED" + " RETENTION 30" * (name == "trimmed")
        samples = [f"TS.ADD {{{name}}} {at} {rng.randrange(-20, 90) / 4}" for at in range(10, 190, 11)]
        before = {"late": 12, "unseen": len(samples)}.get(name, 0)
        yield from samples[:before]
        for aggregator in AGGREGATORS:
            yield f"TS.CREATE {{{name}}}{aggregator}"
            yield f"TS.CREATERULE {{{name}}} {{{name}}}{aggregator} AGGREGATION {aggregator} 100 3"
        yield from samples[before:]


def closing_commands() -> list[str]:
    """Return the writes that fill and close the buckets that :func:`series_commands` leaves open."""
    return [f"TS.ADD {{{name}}} {at} {at % 7}" for name in SOURCES for at in (193, 199, 230, 250, 320)]


def commands() -> list[str]:
    return [*series_commands(), *_INDEXES, *_SKETCHES]


def plain(reply: Any) -> Any:
    """Convert a reply to JSON's types, with numbers rounded so that the order of additions does not matter."""
    if isinstance(reply, list | tuple):
        return [*map(plain, reply)]
    text = reply.decode() if isinstance(reply, bytes) else reply
    try:
        return float(f"{float(text):.11g}") if not isinstance(text, int) else text
    except (TypeError, ValueError):
        return text


def _pairs(reply: list[Any], *names: str) -> dict[str, Any]:
    found = plain(reply)
    return {name: value for name, value in zip(found[::2], found[1::2], strict=True) if name in names}


def series_answers(run: Run, keys: list[str] = SERIES) -> dict[str, Any]:
    found = {}
    for key in keys:
        info = _pairs(run("TS.INFO", key), "retentionTime", "chunkSize", "chunkType", "labels", "sourceKey", "rules")
        found[key] = [info, plain(run("TS.RANGE", key, "-", "+"))]
        if key.rpartition("}")[2] in AGGREGATORS and not key.startswith("{unseen}"):
            found[key].append(plain(run("TS.GET", key, "LATEST")))
        elif key in {"wild", "plain"}:
            found[key].append(_pairs(run("TS.INFO", key), "duplicatePolicy", "ignoreMaxTimeDiff", "ignoreMaxValDiff"))
    return found


def other_answers(run: Run) -> dict[str, Any]:
    found = {"indexes": sorted(plain(run("FT._LIST"))), "gone": run("EXISTS", "gone:1")}
    for index, query in _SEARCHES:
        found[f"{index} {query}"] = sorted(plain(run("FT.SEARCH", index, query, "NOCONTENT", "DIALECT", 2))[1:])
    numbers = " ".join(map(str, range(0, 300, 3)))
    for line in (
        "JSON.GET item:2",
        f"BF.MEXISTS bloom {numbers}",
        "BF.CARD bloom",
        f"CF.MEXISTS cuckoo {numbers}",
        "CMS.QUERY sketch 1 2 3",
        "TOPK.LIST top WITHCOUNT",
        "TDIGEST.QUANTILE digest 0 0.5 1",
    ):
        found[line[:24]] = plain(run(*line.split()))
    return found


def answers(run: Run) -> dict[str, Any]:
    return series_answers(run) | other_answers(run)


def write_samples() -> None:
    with redis_stack() as (client, folder):
        run = runner(client.connection_pool.connection_kwargs["port"])
        for line in commands():
            run(*line.split())
        run("SAVE")
        shutil.copyfile(folder / "dump.rdb", SAMPLES / "redis-stack-7.4.rdb")
        confirmed = {"saved": answers(run)}
        for line in closing_commands():
            run(*line.split())
        confirmed["closed"] = series_answers(run, [key for key in SERIES if key.endswith(tuple(AGGREGATORS))])
    rows = (f'"{stage} {key}": {json.dumps(item)}' for stage, found in confirmed.items() for key, item in found.items())
    (SAMPLES / "redis-stack-7.4.json").write_text("{\n" + ",\n".join(rows) + "\n}\n")


if __name__ == "__main__":
    write_samples()
