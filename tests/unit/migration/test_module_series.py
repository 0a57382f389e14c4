"""Imports and RESTORE of RedisTimeSeries' values. The sample file and its answers are those of Redis Stack 7.4."""

import json
import math
import struct
from itertools import chain

import pytest

from raftkv.errors import CommandError
from raftkv.migration.mirror import Mirror, MirrorBatch
from raftkv.protocol.encoder import encode_commands
from raftkv.store.dump import dump
from raftkv.store.loader import load
from raftkv.store.rdb import payloads, rebuild
from raftkv.store.rdb.footer import with_footer
from raftkv.store.rdb.reader import ImportedFileError, UnsupportedError
from raftkv.store.value_types.timeseries import PART_SAMPLES, TIME_SERIES
from raftkv.versions import V9, V10, V11
from tests.differential import module_data
from tests.unit.migration.module_values import Node, module_value, payload, rdb
from tests.unit.migration.test_left_out import parse
from tests.unit.migration.test_live_migration import Unreliable

SAMPLE = (module_data.SAMPLES / "redis-stack-7.4.rdb").read_bytes()
CONFIRMED = json.loads((module_data.SAMPLES / "redis-stack-7.4.json").read_text())
ONE = 0x3FF0 << 48
"""The bits of 1.0."""


def confirmed(stage, keys):
    return {key: CONFIRMED[f"{stage} {key}"] for key in keys}


def series(version, *rules, source=None, samples=((1, 2.0), (12, 5.0))):
    """Build an uncompressed series with a label, in any encoding."""
    head = [b"name", 0, 48, *[1] * (version >= 1)]
    if version >= 2:
        head += [*samples[-1], len(samples), *[2] * (version >= 3), *((1, source) if source else (0,))]
        data = b"".join(struct.pack("<Qd", *sample) for sample in samples)
        tail = [1, samples[0][0], len(samples), len(data), data]
    else:
        tail = [len(samples), *(part for sample in samples for part in sample)]
    head += [0, 0.0] * (version >= 8)
    return module_value("TSDB-TYPE", version, *head, 1, b"a", b"b", len(rules), *chain(*rules), *tail)


def steady(count, declared=None, data=None):
    """Build a compressed series with the value 1 at the timestamps 0 to ``count`` - 1."""
    data = b"\5" + bytes(count // 4 + 8) if data is None else data
    chunk = [len(data), count, 2 * count + 4, ONE, 0, count - 1, 1, ONE, 32, 32, data]
    return module_value(
        "TSDB-TYPE", 8, b"k", 0, 4096, 2, count - 1, 1.0, declared or count, 0, 0, 0, 0.0, 0, 0, 1, *chunk
    )


def test_series_give_the_answers_of_redis_also_when_their_open_buckets_close():
    node = Node().load(SAMPLE, skip_unsupported=True)
    node = Node(load([b"".join(dump(node.context.keyspace))]))
    assert module_data.series_answers(node) == confirmed("saved", module_data.SERIES)
    for line in module_data.closing_commands():
        node(*line.split())
    keys = [key.partition(" ")[2] for key in CONFIRMED if key.startswith("closed ")]
    assert module_data.series_answers(node, keys) == confirmed("closed", keys)
    assert not any(node.context.db.get(b"{%b}" % name.encode()).has_partial_buckets for name in module_data.SOURCES)


@pytest.mark.parametrize(("change", "total"), [("TS.ADD a 13 1", 41), ("TS.ADD a 11 1", 6), ("TS.DEL a 12 12", None)])
def test_a_change_within_the_open_bucket_goes_back_to_the_samples(change, total):
    node = Node().load(rdb(a=series(8, [b"b", 10, 0, 3, 10, 40.0]), b=series(8, source=b"a", samples=[(0, 2.0)])))
    node(*change.split())
    node("TS.ADD", "a", 20, 0)
    assert node("TS.RANGE", "b", 10, 10) == ([[10, b"%d" % total]] if total else [])


@pytest.mark.parametrize("version", range(10))
def test_every_encoding(version):
    def rule(destination, aggregator, *state):
        return [destination, 10, *[0] * (version >= 6), aggregator, 10, *[1] * (version >= 9), *state]

    rules = [
        rule(b"max", 2, 5.0, 5.0, *[b"\0"] * (version < 6)),
        rule(b"sum", 3, 5.0, *[0] * (3 <= version < 7)),
        rule(b"avg", 4, 5.0, 1.0, *[0] * (version >= 4)),
        rule(b"first", 6, 5.0, *[0] * (version >= 3)),
    ]
    destination = series(version, source=b"a", samples=[(0, 2.0)])
    node = Node().load(
        rdb(max=destination, a=series(version, *rules), sum=destination, avg=destination, first=destination)
    )
    node("TS.MADD", "a", 15, 8, "a", 20, 0)
    assert node("TS.RANGE", "a", 0, 12) == [[1, b"2"], [12, b"5"]]
    assert [node("TS.GET", key)[1] for key in ("max", "sum", "avg", "first")] == [b"8", b"13", b"6.5", b"5"]
    assert len(node("TS.QUERYINDEX", "a=b")) == 5


def with_rule(aggregator, start, has_values, *state, samples=((1, 2.0), (12, math.nan))):
    """Import a series of encoding 9 with a rule to ``b``, and restart from a snapshot."""
    source = series(9, [b"b", 10, 0, aggregator, start, has_values, *state], samples=samples)
    node = Node().load(rdb(a=source, b=series(9, source=b"a", samples=[(0, 2.0)])))
    return Node(load([b"".join(dump(node.context.keyspace))]))


@pytest.mark.parametrize(
    ("rule", "added", "expected"),
    [
        ((14, 10, 1, 7.0), ["nan", 1], b"8"),
        ((15, 10, 1, 7.0), ["nan", 1], b"9"),
        ((5, 10, 1, 7.0), ["nan", 1], b"8"),
        ((15, -1, 0, 0.0), [1], b"1"),  # the rule is newer than the samples
        ((14, -1, 0, 0.0), [1], None),
        ((3, 10, 0, 0.0), ["nan"], None),  # not a sum of 0
        ((3, 10, 0, 0.0), [4], b"4"),
        ((7, 10, 0, 2.0), [], None),  # the last value is that of the previous bucket
    ],
)
def test_open_buckets_with_nan(rule, added, expected):
    node = with_rule(*rule)
    for timestamp, value in [*enumerate(added, 13), (20, 0)]:
        node("TS.ADD", "a", timestamp, value)
    assert node("TS.RANGE", "b", 10, 10) == ([[10, expected]] if expected else [])


@pytest.mark.parametrize(
    ("state", "samples"),
    [
        ((1, 0.0, 10, 2.0, 10, 20, 10, 10, 1, 1, 0), [(10, 2.0), (12, math.nan)]),
        ((0, 0.0, 8, 0.0, 10, 20, 0, 0, 0, 0, 0), [(8, 0.0), (12, math.nan)]),
    ],
)
def test_a_time_weighted_average_passes_over_nan(state, samples):
    node = with_rule(13, 10, *state, samples=samples)
    node("TS.MADD", "a", 14, 6, "a", 20, 12)
    assert node("TS.GET", "b") == [10, b"7"]


def test_version_10_refuses_what_it_could_not_read():
    node = with_rule(14, 10, 1, 7.0)
    counting = node("DUMP", "a")
    assert TIME_SERIES.cluster_version_of(node.context.db.get(b"a")) == V11
    for data, refusal in {
        payload(series(9)): "does not support a value of the module TSDB-TYPE in encoding 9",
        counting: "does not support a value of the module raftkv-ts in encoding 3",
    }.items():
        assert Node()("RESTORE", "k", 0, data) == b"OK"
        with pytest.raises(CommandError, match=refusal):
            Node(version=V10)("RESTORE", "k", 0, data)
    with pytest.raises(CommandError, match=r"^ERR Bad data format$"):
        Node(version=V10)("RESTORE", "k", 0, with_footer(counting[:9] + b"\2" + counting[10:-10]))
    assert Node(version=V10)("RESTORE", "k", 0, with_rule(3, 10, 1, 7.0)("DUMP", "a")) == b"OK"


@pytest.mark.parametrize(
    ("value", "named"),
    [
        (series(10), "k, of TSDB-TYPE in encoding 10"),
        (series(9, [b"b", 10, 0, 16, 10, 1, 1.0]), "unknown aggregator 16"),
        (series(8, [b"b", 10, 0, 99, 10, 1.0]), "unknown aggregator 99"),
        (series(8, *([b"%d" % number, 10, 0, 3, 10, 1.0] for number in range(33))), "more rules"),
        (series(5, [b"b", 10, 3, 10, 1.0, 0], source=b"c"), "another rule writes to"),
        (series(1, [b"missing", 10, 3, 10, 1.0]), "k to missing"),
    ],
)
def test_what_cannot_be_imported_is_named(value, named):
    with pytest.raises(UnsupportedError, match=named):
        Node().load(rdb(k=value))
    node = Node().load(rdb(k=value, next=series(8)), skip_unsupported=True)
    assert (len(node.skipped), node("TYPE", "next")) == (1, b"TSDB-TYPE")


@pytest.mark.parametrize(
    "value",
    [
        steady(2**60, data=b"\5"),
        steady(10, declared=9),
        steady(10, declared=11),
        steady(10, data=bytes(8)),
        steady(10, data=b"\xff" * 8),
        series(8, samples=[(2**63, 1.0)]),
        series(8, [b"b", 0, 0, 3, 10, 1.0]),
    ],
)
def test_damage_is_an_error(value):
    with pytest.raises(ImportedFileError, match=r"at offset \d+: .*time series"):
        Node().load(rdb(k=value), skip_unsupported=True)


def test_a_long_series_goes_in_parts():
    count = 2 * PART_SAMPLES + 5000
    node = Node().load(rdb(k=steady(count)))
    value = node.context.db.get(b"k")
    commands = [argv for piece in rebuild.key_pieces(0, b"copy", value, 2**50) for argv in rebuild.commands(piece)]
    assert [argv[0] for argv in commands] == [b"DEL", b"RESTORE", b"TS.LOADCHUNK", b"TS.LOADCHUNK", b"PEXPIREAT"]
    for argv in commands:
        node(*argv)
    node("RESTORE", "restored", 0, payload(steady(count)))
    assert node.context.db.get(b"copy") == node.context.db.get(b"restored") == value
    node("TS.ADD", "copy", count, 1)
    assert node("TS.RANGE", "copy", "-", "+", "AGGREGATION", "sum", 10**6) == [[0, b"%d" % (count + 1)]]


@pytest.mark.parametrize(("times", "values"), [((5,), (1,)), ((7, 6), (1, 1)), ((6, 7), (1,))])
def test_a_chunk_must_continue_its_series(times, values):
    node = Node()
    node("TS.ADD", "k", 5, 1)
    with pytest.raises(CommandError, match="the timestamps"):
        node("TS.LOADCHUNK", "k", struct.pack(f"<{len(times)}q", *times), struct.pack(f"<{len(values)}d", *values))
    assert node("TS.RANGE", "k", "-", "+") == [[5, b"1"]]


def test_restore_is_bounded_and_charged():
    node = Node()
    with pytest.raises(CommandError, match="more than 250,000 items"):
        node("RESTORE", "k", 0, payload(steady(payloads.ITEMS_MAX + 1)))
    with pytest.raises(CommandError, match="module TSDB-TYPE in encoding 10"):
        node("RESTORE", "k", 0, payload(series(10)))
    node("RESTORE", "k", 0, payload(steady(500)))
    assert node.context.examined == 500


def test_older_entries_still_refuse_the_payloads():
    with_bucket = Node().load(rdb(a=series(8, [b"b", 10, 0, 3, 10, 40.0])))
    assert with_bucket.context.keyspace.snapshot_version == 7
    for data in (payload(series(8)), payload(series(9)), with_bucket("DUMP", "a")):
        with pytest.raises(CommandError, match=r"^ERR Bad data format$"):
            Node(version=V9)("RESTORE", "k", 0, data)


RULE = "TS.CREATE a; TS.CREATE b; TS.CREATERULE a b AGGREGATION sum 10"


def test_a_sharded_cluster_cannot_keep_rules_between_slots():
    for content in (rdb(a=series(8, [b"b", 10, 0, 3, 10, 1.0])), encode_commands(parse(RULE))):
        with pytest.raises(UnsupportedError, match=r"between two slots \(a to b\)"):
            Node().load(content, sharded=True)
    mirror = Mirror(None, 0, sharded=True)
    assert [item.name for argv in parse(RULE) for item in mirror.run(0, argv, 0, MirrorBatch(0))] == ["a to b"]
    mirror.run(0, parse("TS.MADD a 1 1 a 11 1")[0], 0, batch := MirrorBatch(0))
    assert batch.rewrites == {(0, b"a"), (0, b"b")}


def test_a_stream_is_forwarded_with_the_timestamps_of_the_mirror():
    mirror, target = Mirror(None, 0), Unreliable()
    script = f"{RULE}; TS.ADD a * 1; TS.INCRBY a 2; ts.decrby a 1 TIMESTAMP *; TS.ADD a 900 4; TS.INCRBY a 1 LABELS x y"
    for number, argv in enumerate(parse(script)):
        batch = MirrorBatch(0)
        assert not mirror.run(0, argv, 7 * number, batch)
        assert not batch.rewrites
        target.deliver(mirror, batch)
    node = Node(target.keyspace)
    assert node("TS.RANGE", "a", "-", "+") == [[21, b"1"], [28, b"3"], [35, b"2"], [900, b"5"]]
    assert node("TS.RANGE", "b", "-", "+") == [[20, b"4"], [30, b"2"]]
    (refused,) = mirror.run(0, parse("TS.MADD a 900 1 a 901 1")[0], 0, MirrorBatch(0))
    assert (refused.kind, refused.name) == ("sample of TS.MADD", "a")


def test_a_replayed_rule_does_not_count_older_samples():
    script = "TS.ADD a 1 5; PEXPIREAT a 99999; TS.CREATE b; TS.CREATERULE a b AGGREGATION sum 10; TS.ADD a 2 1"
    node = Node().load(encode_commands(parse(script)))
    node("TS.ADD", "a", 10, 0)
    assert (node("TS.GET", "b"), node("PEXPIRETIME", "a")) == ([0, b"1"], 99999)
