"""A key that an import skips is never rebuilt from later writes, in a file or in a replication stream."""

import io

import pytest

from raftkv.migration.file_source import ImportSource
from raftkv.migration.live.importer import Counts, _results, format_skipped
from raftkv.migration.mirror import Mirror, MirrorBatch
from raftkv.protocol.encoder import encode_commands
from raftkv.store.rdb.primitives import length, module_id
from raftkv.store.rdb.reader import Skipped
from raftkv.store.rdb.rebuild import Piece
from tests.unit.migration.test_live_migration import Unreliable

VALUE = length(module_id("some-type", 1)) + b"\0"
RDB = b"REDIS0009\xfa\x08aof-base\x011\xfe\0\x07\x01k" + VALUE + b"\xff" + bytes(8)
PAYLOAD = b"\x07" + VALUE + b"\x09\0" + bytes(8)
LONG = "x" * 300

cases = pytest.mark.parametrize(
    ("script", "imported", "named"),
    [
        ("TS.INCRBY k 1", "", ""),
        ("PEXPIRE k 99999; PERSIST k; VADD k VALUES 1 1 a; JSON.MERGE k $ {}", "", ""),
        ("SET b 1; RENAME k b; TS.ADD b 1 1; TS.ADD k 1 1", "k", "b"),
        ("COPY k b; TS.ADD b 1 1; TS.ADD k 1 1", "", "b"),
        ("MOVE k 1; SWAPDB 0 1; TS.ADD k 1 1", "", ""),
        ("SWAPDB 0 1; TS.ADD k 1 1", "k", ""),
        ("TS.CREATE b; TS.MADD k 1 1 b 1 1", "b", ""),
        ("TS.CREATE b; TS.CREATERULE k b AGGREGATION sum 10", "", "b"),
        ("RESTORE b 0 PAYLOAD; TS.ADD b 1 1", "", "b"),
        ("VADD b REDUCE 1 VALUES 2 1 1 x; VADD b VALUES 2 1 1 y", "", "b"),
        ("SET b 1; GRAPH.QUERY new x; RENAME new b", "", "b"),
        ("SET b 1; ARSET new 0 x; COPY new b REPLACE; COPY new c", "", "b c"),
        pytest.param(f"ARSET {LONG}1 0 x; ARSET {LONG}2 0 x", "", f"{LONG}1 {LONG}2", id="long names"),
        *((f"{line}; TS.ADD k 1 1", "k", "") for line in ("DEL k", "UNLINK k", "FLUSHDB", "FLUSHALL", "JSON.DEL k")),
        *((line, "k", "") for line in ("SET k 1 XX", "MSET k 1", "JSON.SET k $ 1 XX", "SET b 1; RENAME b k")),
    ],
)


def parse(script):
    return [[PAYLOAD if word == "PAYLOAD" else word.encode() for word in line.split()] for line in script.split(";")]


def source(content):
    return ImportSource(stream=io.BytesIO(content), skip_unsupported=True)


def names(events):
    return {event.name.partition(",")[0] for event in events if isinstance(event, Skipped)}


@cases
def test_in_a_file(script, imported, named):
    events = [*_results(source(RDB + encode_commands(parse(script))), Counts(), 1000)]
    assert [event.key.decode() for event in events if isinstance(event, Piece)] == imported.split()
    assert names(events) >= {"k", *named.split()}


@cases
def test_in_a_stream(script, imported, named):
    mirror, target, skipped = Mirror({0: 0, 1: 1}, 1000), Unreliable(), []
    for event in source(RDB):
        mirror.load(event)
    for argv in parse(script):
        skipped += mirror.run(0, argv, 1000, batch := MirrorBatch(0), skip_unsupported=True)
        target.deliver(mirror, batch)
    expected = [(0, key) for key in imported.encode().split()]
    assert [(db, key) for db in (0, 1) for key, _ in target.keyspace[db].items()] == [*mirror] == expected
    assert mirror.size == len(expected)
    assert names(skipped) >= set(named.split())


def test_writes_to_a_skipped_key_count_as_activity_and_leave_the_cluster_alone():
    mirror, batch = Mirror(None, 0), MirrorBatch(0)
    mirror.load(*source(RDB))
    for argv in parse("TS.ADD k 1 1; PEXPIRE k 5000"):
        mirror.run(0, argv, 0, batch)
    assert batch.writes
    assert not batch.changed


@pytest.mark.parametrize(("removal", "lost"), [("PERSIST s", 0), ("XDEL s 2-0 600-0", 2), ("XTRIM s MAXLEN 0", 600)])
def test_pending_entries_of_deleted_messages_are_named(removal, lost):
    script = [*(f"XADD s {number} a b" for number in range(1, 601)), "XGROUP CREATE s g 0"]
    commands = parse(";".join([*script, "XREADGROUP GROUP g c STREAMS s >", removal]))
    events = _results(source(encode_commands(commands)), Counts(), 1000)
    assert [event.name for event in events if isinstance(event, Skipped)] == ["s"] * lost


def test_the_report_has_every_name():
    counts = Counts()
    for name in "abcdefghijkl":
        counts.record(Skipped("array", name), 0)
    assert len(counts.skipped_report()["array"]["names"]) == 12
    assert next(format_skipped(counts.skipped_report())).endswith("j, ... (--json lists all)")
