"""Imports files written by a real Redis, and loads a snapshot's commands into a real Redis.

The type, value and expiry time of every key are compared with what Redis reports.
"""

from __future__ import annotations

import shutil
import struct
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest
import redis

from raftkv.machine.batch import header, plain
from raftkv.machine.machine import StateMachine
from raftkv.migration.aof import Truncated
from raftkv.migration.aof_loader import AofLoader
from raftkv.migration.file_source import Event, ImportSource
from raftkv.offline.snapshot import as_resp
from raftkv.protocol.encoder import encode_commands
from raftkv.store.keyspace import Keyspace, type_name
from raftkv.store.rdb.reader import ImportedFileError, Library, Skipped
from raftkv.store.rdb.rebuild import Piece, commands, elements_of, live_items
from raftkv.store.stream import Stream, id_text
from tests.differential import old_rdb
from tests.differential.harness import START_TIMEOUT_S
from tests.ports import free_ports
from tests.repetition import scaled, soak_after

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")

Contents = dict[tuple[int, bytes], tuple[str, Any, int]]
"""Maps (database, key) to the type, value and expiry time in ms (-1 for none)."""
DATABASES = (0, 3, 15)
INTEGERS = [
    0,
    1,
    12,
    13,
    127,
    128,
    -1,
    4095,
    -4096,
    32767,
    -32769,
    1 << 22,
    -(1 << 23),
    1 << 31,
    -(1 << 40),
    (1 << 63) - 1,
]


@contextmanager
def running(folder: Path, program: str = "redis-server", **settings: str) -> Iterator[redis.Redis]:
    (port,) = free_ports(1)
    words = ["--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder), "--save", ""]
    words += ["--appendfsync", "no"]  # by default, a slow sync postpones writes to the AOF, which the kill would lose
    words += [word for name, value in settings.items() for word in (f"--{name.replace('_', '-')}", value)]
    with (folder / "redis.log").open("ab") as log:
        process = subprocess.Popen([program, *words], stdout=log, stderr=subprocess.STDOUT)
    client = redis.Redis(port=port)
    deadline = time.monotonic() + START_TIMEOUT_S
    try:
        while True:
            try:
                client.ping()
                break
            except (redis.ConnectionError, redis.exceptions.BusyLoadingError):
                assert process.poll() is None, (folder / "redis.log").read_text()
                assert time.monotonic() < deadline
                time.sleep(0.02)
        yield client
    finally:
        client.close()
        process.kill()
        process.wait()


def random_commands(rng: Random, now_ms: int) -> Iterator[tuple[int, list[bytes]]]:
    """Yield commands that create keys of all types and sizes, covering both compact and regular Redis encodings."""

    def word() -> bytes:
        return rng.choice(
            [
                b"%d" % rng.choice(INTEGERS),
                b"",
                b"\x00\xff\r\n",
                b"w%d" % rng.randrange(1000),
                b"ab" * rng.randrange(400),
                rng.randbytes(rng.randrange(90)),
                b"0%d" % rng.randrange(9),
                b"x" * 5000,
            ]
        )

    for number in range(120):
        key = b"k%d:" % number + rng.randbytes(3)
        count = rng.choice([1, 3, 30, 200])
        kind = rng.randrange(6)
        database = rng.choice(DATABASES)
        words = [word() for _ in range(count)]
        if kind == 0:
            yield database, [b"SET", key, word()]
        elif kind == 1:
            yield database, [b"RPUSH", key, *words]
        elif kind == 2:
            yield database, [b"SADD", key, *words]
        elif kind == 3:
            yield database, [b"SADD", key, *(b"%d" % rng.choice(INTEGERS) for _ in range(count))]
        elif kind == 4:
            yield database, [b"HSET", key, *(item for value in words for item in (word(), value))]
        else:
            scores = [b"inf", b"-inf", b"0.1", b"-3", b"1e17", b"3.0000000000000004", b"0"]
            yield database, [b"ZADD", key, *(item for value in words for item in (rng.choice(scores), value))]
        if rng.random() < 0.3:
            yield database, [b"PEXPIREAT", key, b"%d" % (now_ms + rng.randrange(10**6, 10**9))]


def fill(client: redis.Redis, rows: Iterable[tuple[int, list[bytes]]]) -> None:
    pipeline = client.pipeline(transaction=False)
    for database, words in rows:
        pipeline.execute_command("SELECT", database)
        pipeline.execute_command(*words)
    pipeline.execute()


def contents_of_redis(client: redis.Redis) -> Contents:
    found: Contents = {}
    for database in range(16):
        one = redis.Redis(port=client.connection_pool.connection_kwargs["port"], db=database)
        for key in one.scan_iter(count=1000):
            kind = one.type(key).decode()
            if kind != "none":  # expired since the scan
                found[database, key] = kind, value_in_redis(one, key, kind), one.pexpiretime(key)
        one.close()
    return found


def value_in_redis(client: redis.Redis, key: bytes, kind: str) -> Any:
    match kind:
        case "string":
            return client.get(key)
        case "list":
            return client.lrange(key, 0, -1)
        case "set":
            return client.smembers(key)
        case "hash":
            return client.hgetall(key)
        case "zset":
            return dict(client.zrange(key, 0, -1, withscores=True))
        case "stream":
            groups = {
                (group["name"], group["last-delivered-id"]): [
                    (item["message_id"], item["consumer"], item["times_delivered"])
                    for item in client.xpending_range(key, group["name"], "-", "+", 1 << 30)
                ]
                for group in client.xinfo_groups(key)
            }
            return client.xrange(key), client.xinfo_stream(key)["last-generated-id"], groups
    raise AssertionError(kind)


def stream_contents(stream: Stream) -> Any:
    groups = {
        (name, id_text(group.last_id)): [
            (id_text(entry.entry_id), entry.owner, entry.delivery_count) for entry in group.pending()
        ]
        for name, group in stream.groups.items()
    }
    entries = [(id_text(entry_id), dict(zip(words[::2], words[1::2], strict=True))) for entry_id, words in stream]
    return entries, id_text(stream.last_id), groups


def contents_of(keyspace: Keyspace) -> Contents:
    found: Contents = {}
    for number, database in enumerate(keyspace.databases):
        for key, value, expire_at_ms in live_items(database):
            kind, elements = type_name(value), elements_of(value)
            shown = (
                elements[0]
                if kind == "string"
                else elements
                if kind == "list"
                else set(elements)
                if kind == "set"
                else stream_contents(value)
                if kind == "stream"
                else dict(elements)
            )
            found[number, key] = kind, shown, -1 if expire_at_ms is None else expire_at_ms
    return found


def imported(events: Iterable[Event], now_ms: int) -> tuple[StateMachine, list[Skipped | Truncated]]:
    """Apply all import events to a new state machine, asserting that no command fails. Also return the
    skipped items.
    """
    machine, rest, loaded = StateMachine(), [], AofLoader(now_ms)
    for event in events:
        if isinstance(event, Skipped | Truncated):
            rest.append(event)
        else:
            loaded.apply(event)
    for piece in loaded.content():
        batch = list(commands(piece))
        entry = header(now_ms) + b"".join(plain(piece.database, len(batch), [encode_commands(batch)]))
        (replies,) = machine.apply(machine.index + 1, entry)
        assert not [reply for reply in replies if isinstance(reply, Exception)], (piece, replies)
    return machine, rest


def differences(ours: Contents, expected: Contents) -> str:
    return "\n".join(
        f"{at}: {str(ours.get(at))[:300]} not {str(expected.get(at))[:300]}"
        for at in sorted({*ours, *expected})
        if ours.get(at) != expected.get(at)
    )


@pytest.mark.parametrize(
    ("seed", "settings"),
    [
        (1, {}),
        (2, {"rdbcompression": "no", "rdbchecksum": "no"}),
        (3, {"hash_max_listpack_entries": "0", "zset_max_listpack_entries": "0", "set_max_intset_entries": "0"}),
        (
            4,
            {
                "list_max_listpack_size": "2",
                "list_compress_depth": "1",
                "maxmemory": "1gb",
                "maxmemory_policy": "allkeys-lfu",
            },
        ),
        (5, {"maxmemory": "1gb", "maxmemory_policy": "allkeys-lru"}),
    ],
)
def test_rdb_import_matches_redis(tmp_path: Path, seed: int, settings: dict[str, str]) -> None:
    now_ms = time.time_ns() // 1_000_000
    with running(tmp_path, **settings) as client:
        fill(client, random_commands(Random(seed), now_ms))
        client.save()
        expected = contents_of_redis(client)
    source = ImportSource.of(tmp_path / "dump.rdb")
    machine, rest = imported(source, now_ms)
    assert not rest
    assert len(expected) > 100
    assert not differences(contents_of(machine.keyspace), expected)
    assert source.aux_fields["redis-ver"].startswith("7.")
    assert source.read_bytes == source.total_bytes


def test_databases_can_be_selected_and_remapped(tmp_path: Path) -> None:
    with running(tmp_path, databases="300") as client:
        for number in (0, 3, 17, 299):
            client.execute_command("SELECT", number)
            client.set("in", number)
        client.save()
    file = tmp_path / "dump.rdb"
    with pytest.raises(ImportedFileError, match=r"keys for database 299, but .* 0 to 255: map .*--database 299:0"):
        list(ImportSource.of(file))
    found = [(item.database, item.elements) for item in ImportSource.of(file, databases={17: 3, 0: 0})]
    assert found == [(0, [b"0"]), (3, [b"17"])]


def test_large_container_is_read_in_pieces(tmp_path: Path) -> None:
    with running(tmp_path) as client:
        client.zadd("z", {b"member %d" % number: number for number in range(20_000)})
        client.rpush("l", *(b"x" * 1000 for _ in range(5000)))
        client.pexpireat("z", 1 << 42)
        client.save()
        expected = contents_of_redis(client)
    pieces = [item for item in ImportSource.of(tmp_path / "dump.rdb") if isinstance(item, Piece)]
    assert max(len(piece.elements) for piece in pieces) <= 512
    assert sum(piece.first for piece in pieces) == sum(piece.last for piece in pieces) == 2
    machine, _ = imported(pieces, 1)
    assert not differences(contents_of(machine.keyspace), expected)


def append(client: redis.Redis, rng: Random, now_ms: int) -> None:
    fill(client, random_commands(rng, now_ms))
    for number in range(3):
        with client.pipeline(transaction=True) as pipeline:
            pipeline.execute_command("SELECT", 5)
            pipeline.incrby("counter", number).rpush("both", number)
            pipeline.execute_command("SELECT", 6)
            pipeline.set("other", number, ex=10_000)
            pipeline.execute()
    client.set("gone", 1)
    client.delete("gone")
    client.set("later", 1, ex=5000)
    client.hincrbyfloat("h", "f", 0.25)
    client.spop("missing")


@pytest.mark.parametrize("preamble", ["yes", "no"])
def test_aof_import_matches_redis(tmp_path: Path, preamble: str) -> None:
    now_ms = time.time_ns() // 1_000_000
    settings = {"appendonly": "yes", "aof_use_rdb_preamble": preamble, "aof_timestamp_enabled": "yes"}
    with running(tmp_path, **settings) as client:
        append(client, Random(7), now_ms)
        client.bgrewriteaof()
        deadline = time.monotonic() + 20
        while (
            client.info("persistence")["aof_rewrite_in_progress"] or client.info("persistence")["aof_rewrite_scheduled"]
        ):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        append(client, Random(8), now_ms)
        expected = contents_of_redis(client)
    folder = tmp_path / "appendonlydir"
    whole = ImportSource.of(folder)
    assert len(whole.paths) == 2
    machine, rest = imported(whole, now_ms)
    assert not rest
    assert whole.has_commands
    assert not differences(contents_of(machine.keyspace), expected)
    # The format before Redis 7: a single file with an RDB preamble followed by commands.
    single = tmp_path / "single.aof"
    single.write_bytes(b"".join(path.read_bytes() for path in whole.paths))
    machine, rest = imported(ImportSource.of(single), now_ms)
    assert not differences(contents_of(machine.keyspace), expected)


def write_incremental(folder: Path, commands_: Iterable[list[bytes]]) -> None:
    """Write a multi-part AOF directory that has an incremental file but no base file."""
    folder = folder / "appendonlydir"
    folder.mkdir()
    (folder / "appendonly.aof.1.incr.aof").write_bytes(encode_commands(list(commands_)))
    (folder / "appendonly.aof.manifest").write_text("file appendonly.aof.1.incr.aof seq 1 type i\n")


PAST, LATER = b"1600000000000", b"4102444800000"
AOF_SCENARIOS: dict[str, list[str]] = {
    "ttl extended": ["SET k v PXAT past", "PEXPIREAT k later"],
    "ttl removed": ["RPUSH k a b", "PEXPIREAT k past", "RPUSH k c", "PERSIST k"],
    "expired then changed": ["SET k 41 PXAT past", "INCR k"],
    "expired then renamed": ["SET k v PXAT past", "RENAME k other", "PERSIST other"],
    "expired then copied": ["SADD k a b", "PEXPIREAT k past", "SUNIONSTORE other k", "HSET h f v"],
    "ttl relative to load time": ["SET k v", "EXPIRE k 1000", "SET other v EX 1000", "SETEX third 1000 v"],
    "a condition": ["SET k v PXAT past", "SET k w NX", "SET k x XX KEEPTTL", "PEXPIREAT k later GT"],
    "a command that fails": ["SET k v", "LPUSH k a", "SET other v"],
    "scripts": ["SET k v", "SCRIPT LOAD return~1", "SCRIPT FLUSH", "SET other v"],
    "several databases": ["SET k v PXAT past", "SELECT 3", "SET k w", "SWAPDB 0 3", "MOVE k 5", "PEXPIREAT k later"],
    "hyperloglogs and bitmaps": [
        "PFADD k a b c",
        "PFADD other c d",
        "PFMERGE k other",
        "SETBIT b 77 1",
        "BITFIELD b INCRBY u8 #2 200",
    ],
    "geospatial": [
        "GEOADD k 13.361389 38.115556 Palermo 15.087269 37.502669 Catania",
        "SORT k BY none STORE names",
        "GEOSEARCHSTORE near k FROMMEMBER Palermo BYRADIUS 200 km STOREDIST",
        "GEORADIUS k 15 37 200 km STORE other",
    ],
    "a transaction": ["MULTI", "SET k 1 PXAT past", "INCR k", "SELECT 2", "SET k 2", "EXEC", "PERSIST k"],
}


@pytest.mark.parametrize("lives", AOF_SCENARIOS)
def test_aof_commands_replay_as_in_redis(tmp_path: Path, lives: str) -> None:
    times = {b"past": PAST, b"later": LATER}
    lines = [
        [times.get(word, word).replace(b"~", b" ") for word in line.encode().split()]
        for line in ["SELECT 0", *AOF_SCENARIOS[lives]]
    ]
    write_incremental(tmp_path, lines)
    now_ms = time.time_ns() // 1_000_000
    machine, rest = imported(ImportSource.of(tmp_path / "appendonlydir"), now_ms)
    with running(tmp_path, appendonly="yes") as client:
        expected = contents_of_redis(client)
    ours = contents_of(machine.keyspace)
    for at, (kind, value, expire_at_ms) in expected.items():
        if at in ours and 0 < abs(ours[at][2] - expire_at_ms) < 20_000:  # TTLs relative to load time
            ours[at] = kind, value, expire_at_ms
    assert not rest
    assert not differences(ours, expected)


HISTORY = (
    "SET <k> <v>", "SET <k> <v> PX <ms>", "SET <k> <v> KEEPTTL", "GETEX <k> PX <ms>", "GETEX <k> PERSIST", "APPEND <k> <v>",
    "INCR <n>", "PEXPIRE <any> <ms>", "EXPIRE <any> 1000", "PERSIST <any>", "DEL <any>", "RPUSH <l> <v> <v>", "LPOP <l>",
    "LMOVE <l> <l> LEFT RIGHT", "SADD <s> <v> <v>", "SPOP <s>", "SUNIONSTORE <s> <s> <s>", "HSET <h> <v> <v>", "HDEL <h> <v>",
    "ZADD <z> 1 <v> 2 <v>", "ZPOPMIN <z>", "ZUNIONSTORE <z> 2 <z> <s>", "RENAME <any> <any>", "COPY <any> <any> REPLACE",
    "MOVE <any> 3", "SWAPDB 0 3", "SELECT 3", "SELECT 0", "INCRBYFLOAT <n> 0.25",
)  # fmt: skip
"""Templates for a random history. TTLs are a few milliseconds, so keys expire partway through it."""
SCRIPT = "redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2]); redis.call('INCR', KEYS[2]); return redis.call('PTTL', KEYS[1])"


def run_random_history(client: redis.Redis, rng: Random) -> None:
    """Run random commands, some in transactions and scripts. Many of them fail, as in real traffic."""
    names = {letter: [b"%s%d" % (letter.encode(), number) for number in range(4)] for letter in "knlshz"}
    names["any"] = [key for keys in names.values() for key in keys]

    def words(line: str) -> list[bytes]:
        drawn = {"<v>": lambda: b"%d" % rng.randrange(30), "<ms>": lambda: b"%d" % rng.choice((1, 5, 30, 200, 10**7))}
        return [
            drawn[word]() if word in drawn else rng.choice(names[word[1:-1]]) if word.startswith("<") else word.encode()
            for word in line.split()
        ]

    client.function_load(
        "#!lua name=lib\nredis.register_function('set', function(keys) return redis.call('SET', keys[1], 'f') end)"
    )
    for number in range(400):
        dice = rng.random()
        pipeline = client.pipeline(transaction=dice < 0.3)
        for _ in range(rng.randint(1, 6)):
            pipeline.execute_command(*words(rng.choice(HISTORY)))
        if dice > 0.8:
            pipeline.eval(SCRIPT, 2, *words("<k> <n>"), *words("<v> <ms>"))
            pipeline.fcall("set", 1, *words("<k>"))
        pipeline.execute(raise_on_error=False)
        if number == 200 and rng.random() < 0.7:
            client.bgrewriteaof()


@pytest.mark.parametrize("seed", soak_after(1, range(scaled(8))))
def test_random_aof_history_imports_as_redis_loads_it(tmp_path: Path, seed: int) -> None:
    """Import the append-only files, with or without an RDB preamble, after many of their keys have expired."""
    rng = Random(seed)
    settings = {"appendonly": "yes", "aof_use_rdb_preamble": rng.choice(("yes", "no")), "aof_timestamp_enabled": "yes"}
    with running(tmp_path, **settings) as client:
        run_random_history(client, rng)
        while client.info("persistence")["aof_rewrite_in_progress"]:
            time.sleep(0.01)
    source = ImportSource.of(tmp_path / "appendonlydir", skip_unsupported=True)
    now_ms = time.time_ns() // 1_000_000
    machine, rest = imported(source, now_ms)
    with running(tmp_path, **settings) as client:
        expected = contents_of_redis(client)
    assert {item.kind for item in rest if isinstance(item, Skipped)} <= {"function", "FUNCTION"}
    assert len(expected) > 10
    ours = {at: item for at, item in contents_of(machine.keyspace).items() if item[2] < 0 or item[2] > now_ms + 5000}
    assert not differences(ours, {at: item for at, item in expected.items() if item[2] < 0 or item[2] > now_ms + 5000})


def test_torn_aof_tail_is_dropped_as_in_redis(tmp_path: Path) -> None:
    with running(tmp_path, appendonly="yes") as client:
        client.set("a", 1)
        with client.pipeline(transaction=True) as pipeline:
            pipeline.set("b", 2).set("c", 3).execute()
    (increment,) = (tmp_path / "appendonlydir").glob("*.incr.aof")
    content = increment.read_bytes()
    transaction = content.index(b"*1\r\n$5\r\nMULTI")
    for cut in range(1, len(content), 3):
        increment.write_bytes(content[:cut])
        machine, rest = imported(ImportSource.of(tmp_path / "appendonlydir"), 1)
        keys = {key for _, key in contents_of(machine.keyspace)}
        assert keys == ({b"a"} if cut >= transaction else set()), cut
        assert cut == transaction or not keys or rest == [Truncated(str(increment), transaction)]
    for cut in (transaction - 3, transaction + 30):
        increment.write_bytes(content[:cut])
        machine, _ = imported(ImportSource.of(tmp_path / "appendonlydir"), 1)
        with running(tmp_path, appendonly="yes") as client:
            assert set(client.scan_iter()) == {key for _, key in contents_of(machine.keyspace)}


def test_bytes_after_the_end_of_an_rdb_are_ignored(tmp_path: Path) -> None:
    """Redis ignores them too. ``redis-cli --rdb -`` writes its end-of-transfer marker there."""
    with running(tmp_path) as client:
        client.set("k", "v")
        client.save()
    file = tmp_path / "dump.rdb"
    file.write_bytes(file.read_bytes() + b"0f" * 20)
    machine, rest = imported(ImportSource.of(file), 1)
    assert not rest
    assert contents_of(machine.keyspace) == {(0, b"k"): ("string", b"v", -1)}


def test_release_candidate_functions_are_reported_as_skipped(tmp_path: Path) -> None:
    o = old_rdb
    parts = [o.string(b"mylib"), o.string(b"LUA"), o.length(1), o.string(b"what it is for"), o.string(b"return 1")]
    (tmp_path / "dump.rdb").write_bytes(o.rdb(10, b"\xf6" + b"".join(parts), o.key(b"k", 0, o.string(b"v"))))
    machine, rest = imported(ImportSource.of(tmp_path / "dump.rdb", skip_unsupported=True), 1)
    assert rest == [Skipped("function", "mylib")]
    assert contents_of(machine.keyspace) == {(0, b"k"): ("string", b"v", -1)}


def test_functions_are_imported_with_the_keys(tmp_path: Path) -> None:
    library = "#!lua name=mylib\nredis.register_function('f', function() return 1 end)"
    with running(tmp_path) as client:
        client.function_load(library)
        client.set("kept", 1)
        client.save()
    events = list(ImportSource.of(tmp_path / "dump.rdb"))
    assert [event for event in events if not isinstance(event, Piece)] == [Library(library.encode())]
    write_incremental(tmp_path, [[b"FUNCTION", b"LOAD", library.encode()], [b"SET", b"k", b"v"]])
    loaded = AofLoader(1)
    for event in ImportSource.of(tmp_path / "appendonlydir"):
        loaded.apply(event)
    assert (loaded.functions(), loaded.failed) == ([Library(library.encode())], 0)


def old_file(version: int) -> bytes:
    o = old_rdb
    words = [b"%d" % integer for integer in INTEGERS] + [b"", b"a", b"x" * 63, b"y" * 64, b"z" * 300, b"w" * 17000]
    pairs = list(zip(words, reversed(words), strict=True))
    flat = [item for pair in pairs for item in pair]
    scores = [0.0, 1.5, -3.0, float("inf"), float("-inf"), 1e17, 0.1, 2.0000000000000004]
    scored = [(b"m%d" % place, score) for place, score in enumerate(scores)]
    texts = [item for member, score in scored for item in (member, b"%.17g" % score)]
    parts = [
        b"\xfe\x00",
        o.key(b"int8", 0, b"\xc0\x85"),
        o.key(b"int16", 0, b"\xc1\x00\x80"),
        o.key(b"int32", 0, b"\xc2\x00\x00\x00\x80"),
        o.key(b"list", 1, o.many(*map(o.string, words)), expire_s=2_000_000_000),
        o.key(b"set", 2, o.many(*map(o.string, words)), expire_ms=2_000_000_000_123),
        o.key(b"zset", 3, o.many(*(o.string(member) + o.old_double(score) for member, score in scored))),
        o.key(
            b"hash",
            4,
            o.many(*(o.string(one) + o.string(two) for one, two in pairs))[0:0]
            + o.length(len(pairs))
            + b"".join(map(o.string, flat)),
        ),
        o.key(b"zipmap", 9, o.string(o.zipmap(pairs[:-1]))),
        o.key(b"listzip", 10, o.string(o.ziplist(words))),
        o.key(b"intset2", 11, o.string(o.intset([1, -5, 300]))),
        o.key(b"intset8", 11, o.string(o.intset(INTEGERS))),
        o.key(b"zsetzip", 12, o.string(o.ziplist(texts))),
        o.key(b"hashzip", 13, o.string(o.ziplist(flat))),
    ]
    if version >= 7:
        binary = o.many(*(o.string(member) + struct.pack("<d", score) for member, score in scored))
        parts += [
            b"\xfa" + o.string(b"redis-ver") + o.string(b"3.2"),
            b"\xfb" + o.length(4) + o.length(0),
            o.key(b"quick", 14, o.many(o.string(o.ziplist(words[:9])), o.string(o.ziplist(words[9:])))),
            *([o.key(b"zset2", 5, binary)] if version >= 8 else []),
        ]
    if version >= 10:
        parts += [
            o.key(b"hashpack", 16, o.string(o.listpack(flat))),
            o.key(b"zsetpack", 17, o.string(o.listpack(texts))),
            o.key(
                b"quick2", 18, o.many(o.length(1) + o.string(b"w" * 9000), o.length(2) + o.string(o.listpack(words)))
            ),
        ]
    return o.rdb(version, *parts)


@pytest.mark.parametrize("version", [1, 4, 5, 6, 7, 8, 9, 10])
def test_old_rdb_versions_import_as_redis_loads_them(tmp_path: Path, version: int) -> None:
    (tmp_path / "dump.rdb").write_bytes(old_file(version))
    with running(tmp_path) as client:
        expected = contents_of_redis(client)
    machine, rest = imported(ImportSource.of(tmp_path / "dump.rdb"), 1)
    assert not rest
    assert len(expected) >= 13
    assert not differences(contents_of(machine.keyspace), expected)


def test_redis_72_listpack_sets_are_read(tmp_path: Path) -> None:
    o = old_rdb
    (tmp_path / "dump.rdb").write_bytes(o.rdb(11, o.key(b"s", 20, o.string(o.listpack([b"a", b"-7", b"x" * 200])))))
    machine, _ = imported(ImportSource.of(tmp_path / "dump.rdb"), 1)
    assert contents_of(machine.keyspace) == {(0, b"s"): ("set", {b"a", b"-7", b"x" * 200}, -1)}
    (tmp_path / "dump.rdb").write_bytes(o.rdb(15))
    with pytest.raises(ImportedFileError, match="version 15; versions 1 to 14"):
        list(ImportSource.of(tmp_path / "dump.rdb"))
    (tmp_path / "dump.rdb").write_bytes(b"VALKEY081" + bytes(20))
    with pytest.raises(ImportedFileError, match="version 81"):
        list(ImportSource.of(tmp_path / "dump.rdb"))


def test_redis_loads_the_commands_of_a_snapshot(tmp_path: Path) -> None:
    now_ms = time.time_ns() // 1_000_000
    machine = StateMachine()
    for index, (database, words) in enumerate(random_commands(Random(11), now_ms), 1):
        machine.apply(index, header(now_ms) + b"".join(plain(database, 1, [encode_commands([words])])))
    with running(tmp_path) as client:
        port = str(client.connection_pool.connection_kwargs["port"])
        data = b"".join(as_resp(machine.keyspace))
        done = subprocess.run(["redis-cli", "-p", port, "--pipe"], input=data, capture_output=True, check=True)
        assert b"errors: 0" in done.stdout
        assert not differences(contents_of(machine.keyspace), contents_of_redis(client))
