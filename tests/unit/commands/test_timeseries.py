"""The time series commands, checked against worked examples and against a model that keeps samples in a dict."""

from __future__ import annotations

import math
from array import array
from random import Random

import pytest
from msgspec import msgpack

from chaos.fuzz.spilling import EagerTier
from raftkv.commands.timeseries.selection import parse_matchers
from raftkv.errors import CommandError
from raftkv.machine.events import KeyspaceNotifier
from raftkv.protocol.encoder import encode_commands
from raftkv.store.dump import dump
from raftkv.store.loader import load
from raftkv.store.rdb import rebuild, writer
from raftkv.store.timeseries import samples as samples_module
from raftkv.store.timeseries.samples import TIMESTAMP_MAX, Samples
from raftkv.store.timeseries.series import Rule, Settings, TimeSeries
from raftkv.store.value_types.timeseries import TIME_SERIES
from raftkv.versions import V9, V10
from raftkv.work import SERIES_SAMPLES
from tests.repetition import scaled, soak_after
from tests.unit.commands.json_nodes import Node, to_argv


@pytest.fixture
def node():
    return Node()


def run(node, script):
    replies = node.apply(*script.split(";"))
    assert not any(isinstance(reply, CommandError) for reply in replies), replies
    return replies[-1]


def add(node, key, samples):
    node("TS.MADD", *(word for timestamp, value in samples for word in (key, timestamp, value)))


def keys(node, filters):
    return b" ".join(node(f"TS.QUERYINDEX {filters}")).decode()


def stored(node, key=b"k"):
    return node.machine.keyspace[0].raw(key)


# ------------------------------------------------------------------ storage
def test_samples_match_a_dict(monkeypatch):
    monkeypatch.setattr(samples_module, "CHUNK_SAMPLES", 4)
    rng, samples, model = Random(1), Samples(), {}
    for step in range(3000):
        first = rng.randrange(100)
        last = first + rng.randrange(-1, 25)
        if rng.random() < 0.9:
            samples.put(first, step)
            model[first] = step
        else:
            samples.delete(first, last)
            model = {at: value for at, value in model.items() if not first <= at <= last}
        rows = sorted(model.items())
        inside = [row for row in rows if first <= row[0] <= last]
        assert [*zip(*samples.between(first, last), strict=True)] == inside
        assert (len(samples), samples.count(first, last)) == (len(rows), len(inside))
        assert samples.before(last) == max((row for row in rows if row[0] < last), default=None)
        assert samples.after(last) == min((row for row in rows if row[0] > last), default=None)


@pytest.mark.parametrize("retention", [0, 10_000])
def test_a_sample_takes_at_most_20_bytes(node, retention):
    node(f"TS.CREATE k RETENTION {retention}")
    for start in range(0, 20_000, 1000):
        add(node, "k", ((at, at) for at in range(start, start + 1000)))
    assert 16 <= stored(node).samples.memory / node("TS.INFO k")["totalSamples"] <= 20


# ------------------------------------------------------------------ writing
@pytest.mark.parametrize(("policy", "value"), [("FIRST", 2), ("LAST", 3), ("MIN", 2), ("MAX", 3), ("SUM", 5)])
def test_duplicate_policies(node, policy, value):
    assert run(node, f"TS.ADD k 1 2 DUPLICATE_POLICY {policy}; TS.ADD k 1 3; TS.GET k") == [1, value]
    assert run(node, f"TS.ADD j 1 2; TS.ADD j 1 3 LABELS a b ON_DUPLICATE {policy}; TS.GET j") == [1, value]


def test_the_automatic_timestamp_is_that_of_the_entry(node):
    assert node("TS.ADD k * 1") == node.machine.keyspace.now_ms
    assert run(node, "TS.INCRBY k 2; TS.DECRBY k 0.5; TS.GET k") == [node.machine.keyspace.now_ms, 2.5]


def test_ignore_drops_only_close_samples(node):
    node("TS.ADD k 10 1 DUPLICATE_POLICY LAST IGNORE 5 1")
    assert node("TS.MADD k 15 2 k 15 2.5 k 21 2.5 k 20 2.5") == [10, 15, 21, 20]


@pytest.mark.parametrize("line", ["TS.ADD k 12 2 ON_DUPLICATE LAST", "TS.INCRBY k 1 TIMESTAMP 12"])
@pytest.mark.parametrize(("version", "newest"), [(V9, 12), (V10, 10)])
def test_ignore_follows_the_policy_of_the_sample(node, line, version, newest):
    assert node.apply("TS.ADD k 10 1 IGNORE 5 1", line, version=version) == [10, newest]


def test_samples_beyond_the_retention_never_return(node):
    run(node, "TS.CREATE k RETENTION 100; TS.MADD k 1 1 k 2 2 k 102 3")
    assert node("TS.RANGE k - +") == [(2, 2), (102, 3)]
    assert "older than retention" in node("TS.ADD k 1 1").message
    assert run(node, "TS.ALTER k RETENTION 0; TS.RANGE k - +") == [(2, 2), (102, 3)]
    assert run(node, "TS.ALTER k RETENTION 100; TS.ADD k 103 4; TS.DEL k 102 +; TS.RANGE k - +") == []


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("TS.ADD new 1 inf", "invalid value"),
        ("TS.ADD new -1 1", "invalid timestamp"),
        ("TS.ADD new 1 1 LABELS a", "missing"),
        ("TS.ADD new 1 1 LABELS a b,c", "LABELS"),
        ("TS.ADD new 1 1 NOSUCH", "NOSUCH"),
        ("TS.INCRBY new nan", "NaN"),
        ("TS.ADD k 0 1", "BLOCK"),
        ("TS.ADD k 0 1e308 ON_DUPLICATE SUM", "infinite"),
        ("TS.ADD k 0 nan ON_DUPLICATE MAX", "NaN"),
        ("TS.INCRBY k 1 TIMESTAMP 5", "equal to or higher"),
        ("TS.CREATE k", "already exists"),
        ("TS.ADD text 1 1", "wrong kind"),
        ("TS.CREATERULE k k AGGREGATION avg 1", "different"),
        ("TS.DELETERULE k k", "does not exist"),
        ("TS.RANGE k - + AGGREGATION avg 1 EMPTY", "more than 200000 values"),
        ("TS.RANGE k - + EMPTY", "only be used with AGGREGATION"),
        ("TS.MRANGE - + FILTER a!=b", "at least one matcher"),
        ("TS.MRANGE - + EXCLUDEEMPTY FILTER a=b", "EXCLUDEEMPTY"),
        ("TS.CREATE new LABELS " + " ".join(f"l{at} v" for at in range(257)), "256 labels"),
    ],
)
def test_an_error_changes_nothing(node, line, message):
    run(node, f"SET text v; TS.ADD k 0 1e308; TS.ADD k {TIMESTAMP_MAX} 1")
    before = stored(node).pack()
    assert message in node(line).message
    assert (stored(node).pack(), node("DBSIZE")) == (before, 2)


# ------------------------------------------------------------------ ranges
@pytest.mark.parametrize(
    ("name", "full", "empty"),
    [
        ("avg", 4, math.nan),
        ("sum", 12, 0),
        ("min", 2, math.nan),
        ("max", 6, math.nan),
        ("range", 4, math.nan),
        ("count", 3, 0),
        ("countNaN", 1, 0),
        ("countAll", 4, 0),
        ("first", 2, math.nan),
        ("last", 4, 4),
        ("var.p", 8 / 3, math.nan),
        ("var.s", 4, math.nan),
        ("std.p", math.sqrt(8 / 3), math.nan),
        ("std.s", 2, math.nan),
        ("twa", (4 * 4 + 5 * 4 + 5 * 2) / 10, 11),
    ],
)
def test_aggregators(node, name, full, empty):
    run(node, "TS.CREATE k; TS.MADD k 0 2 k 2 nan k 4 6 k 8 4 k 28 24")
    rows = node(f"TS.RANGE k - + AGGREGATION {name} 10 EMPTY")
    assert [row[0] for row in rows] == [0, 10, 20]
    assert [rows[0][1], rows[1][1]] == pytest.approx([full, empty], nan_ok=True)
    assert repr(node(f"TS.REVRANGE k - + AGGREGATION {name} 10 EMPTY")) == repr(rows[::-1])


def test_sums_are_exact_and_survive_overflow(node):
    run(node, "TS.CREATE k; TS.MADD k 1 1e308 k 2 1e308 k 3 -1e308 k 11 1e16 k 12 1 k 13 -1e16 k 21 1e308 k 22 1e308")
    assert node("TS.RANGE k - + AGGREGATION sum,avg 10") == [
        (0, 1e308, 1e308 / 3),
        (10, 1, 1 / 3),
        (20, math.inf, 1e308),
    ]


@pytest.mark.parametrize("name", ["TS.RANGE", "TS.REVRANGE"])
@pytest.mark.parametrize("duration", [1, 7, 1500])
def test_buckets_span_chunks(node, name, duration):
    node("TS.CREATE k")
    add(node, "k", ((at, at) for at in range(2200)))
    rows = node(f"{name} k 5 2100 ALIGN 3 AGGREGATION first,last,count {duration}")
    starts = range(5 - 2 % duration, 2101, duration)
    ends = [(start, max(start, 5), min(start + duration - 1, 2100)) for start in starts]
    assert rows == [(*row, row[2] - row[1] + 1) for row in ends][:: -1 if "REV" in name else 1]


def test_range_options(node):
    node("TS.CREATE k")
    add(node, "k", ((at, at % 7) for at in range(3000)))
    assert node("TS.REVRANGE k - 1025 COUNT 3") == [(1025, 3), (1024, 2), (1023, 1)]
    assert node("TS.RANGE k 2 + FILTER_BY_TS 9 1 2 6 5000 FILTER_BY_VALUE 1 2") == [(2, 2), (9, 2)]
    assert node("TS.RANGE k 3 20 ALIGN - AGGREGATION count 10 BUCKETTIMESTAMP MID") == [(8, 10), (18, 8)]
    assert node("TS.RANGE k 0 10 ALIGN 5 AGGREGATION count 10") == [(0, 5), (5, 6)]
    node(f"TS.ADD k {TIMESTAMP_MAX} 1")
    assert node("TS.REVRANGE k - + COUNT 2 AGGREGATION sum 1 EMPTY") == [(TIMESTAMP_MAX, 1), (TIMESTAMP_MAX - 1, 0)]


@pytest.mark.parametrize(
    ("options", "before", "now"),
    [
        ("166 190 AGGREGATION sum 10 EMPTY", [(160, 0)], []),
        ("90 102 AGGREGATION sum 10 EMPTY", [(100, 0)], []),
        ("140 159 FILTER_BY_VALUE 0 20 AGGREGATION count 10 EMPTY", [], [(140, 0), (150, 0)]),
        ("140 159 FILTER_BY_VALUE 0 5 AGGREGATION count 10 EMPTY", [], []),
        ("140 149 FILTER_BY_VALUE 0 20 AGGREGATION last 10 EMPTY", [], [(140, 4)]),
        ("140 149 FILTER_BY_TS 105 165 AGGREGATION last 10 EMPTY", [], [(140, 4)]),
        ("150 + FILTER_BY_VALUE 0 20 AGGREGATION count 10 EMPTY", [(160, 1)], [(150, 0), (160, 1)]),
        ("160 + FILTER_BY_VALUE 0 20 AGGREGATION twa 10", [(160, 16)], [(160, 15.5)]),
    ],
)
def test_neighbours_lie_beyond_the_range_and_pass_the_filters(node, options, before, now):
    run(node, "TS.CREATE k; TS.MADD k 105 4 k 130 99 k 165 16")
    assert node.apply(f"TS.RANGE k {options}", version=V9) == [before]
    assert node(f"TS.RANGE k {options}") == now
    assert node(f"TS.REVRANGE k {options}") == now[::-1]


@pytest.mark.parametrize("options", ["", "FILTER_BY_VALUE 0 99", "FILTER_BY_TS 98 105 200"])
def test_a_sample_beyond_the_retention_is_no_neighbour(node, options):
    run(node, "TS.CREATE k RETENTION 100; TS.MADD k 98 50 k 105 4 k 200 4")
    assert len(stored(node)) == 3
    assert node(f"TS.RANGE k - 110 {options} AGGREGATION twa 10") == [(100, 4)]


def test_the_search_for_a_neighbour_crosses_chunks_within_the_budget(node, monkeypatch):
    node("TS.CREATE k")
    add(node, "k", ((at, 1 if at in {0, 2999} else 7) for at in range(3000)))
    query = "TS.RANGE k 1500 1509 FILTER_BY_VALUE 0 1 AGGREGATION last 10 EMPTY"
    assert node(query) == [(1500, 1)]
    monkeypatch.setattr(SERIES_SAMPLES, "units", 2000)
    assert "examines more than 2000 samples" in str(node(query))


# ------------------------------------------------------------------ compaction
@pytest.mark.parametrize("seed", soak_after(2, range(scaled(20))))
@pytest.mark.parametrize("name", ["sum", "twa", "last"])
def test_a_compaction_equals_the_aggregated_source(node, name, seed):
    rng = Random(seed)
    run(node, f"TS.CREATE k DUPLICATE_POLICY LAST; TS.CREATE d; TS.CREATERULE k d AGGREGATION {name} 10 3")
    for step in range(200):
        first = rng.randrange(step + 1)
        if rng.random() < 0.2:
            node("TS.DEL", "k", first, first + rng.randrange(40))
        else:
            add(node, "k", [(rng.randrange(step + 1), rng.randrange(99)) for _ in range(rng.randint(1, 3))])
        expected = node(f"TS.RANGE k - + ALIGN 3 AGGREGATION {name} 10")
        assert node("TS.RANGE d - +") == expected[:-1]
        assert node("TS.RANGE d - + LATEST") == expected


@pytest.mark.parametrize("aggregation", ["twa 20", "last 5 EMPTY", "twa 5 EMPTY"])
@pytest.mark.parametrize("bounds", ["5 +", "5 45", "35 +"])
def test_latest_reads_the_open_bucket_like_a_stored_sample(node, bounds, aggregation):
    run(node, "TS.CREATE k; TS.CREATE d; TS.CREATERULE k d AGGREGATION sum 10; TS.MADD k 0 1 k 30 7 k 50 2")
    query = f"{bounds} AGGREGATION {aggregation}"
    assert run(node, f"TS.RANGE d {query} LATEST") == run(node, f"TS.RANGE k {query}")
    assert node("TS.RANGE d - +") == [(0, 1), (30, 7)]


def test_a_bucket_longer_than_the_retention_is_complete(node):
    run(node, "TS.CREATE k RETENTION 5; TS.CREATE d; TS.CREATERULE k d AGGREGATION count 100")
    node.apply(*(f"TS.ADD k {at} 1" for at in range(0, 1002, 2)), "TS.ADD k 999 1")
    assert node("TS.RANGE d - +") == [*((at, 50) for at in range(0, 900, 100)), (900, 51)]
    assert node("TS.RANGE k - +") == [(996, 1), (998, 1), (999, 1), (1000, 1)]
    assert len(stored(node)) < 110


RULE = "TS.ADD k 1 5; TS.CREATE d; TS.CREATERULE k d AGGREGATION sum 10"


@pytest.mark.parametrize(
    ("script", "source", "destination"),
    [
        ("RENAME k k2", "k2", "d"),
        ("RENAME d d2", "k", "d2"),
        ("RENAME k k2; RENAMENX d k", "k2", "k"),
        ("COPY k k2; COPY d d2", "k", "d"),
    ],
)
def test_a_rule_follows_its_keys(node, script, source, destination):
    run(node, f"{RULE}; {script}; TS.ADD {source} 10 1")
    assert node(f"TS.RANGE {destination} - +") == [(0, 5)]
    assert node(f"TS.INFO {destination}")["sourceKey"] == source.encode()


@pytest.mark.parametrize(
    "script",
    [
        "TS.DELETERULE k d",
        "DEL d; TS.CREATE d",
        "DEL k; TS.ADD k 1 5",
        "PEXPIRE d 0; TS.CREATE d",
        "COPY k k2; COPY k2 k REPLACE",
        "RENAME k d; TS.CREATE k; TS.DEL d - +",
        "RENAME d k; TS.CREATE d",
        "MOVE d 1; TS.CREATE d",
    ],
)
def test_a_rule_ends_with_either_key(node, script):
    run(node, f"{RULE}; {script}; TS.ADD k 10 1")
    assert (node("TS.RANGE d - + LATEST"), node("TS.INFO d")["sourceKey"]) == ([], None)
    assert node("TS.INFO k")["rules"].resp3 == {}
    assert node("TS.CREATERULE d k AGGREGATION sum 10") == "OK"


def test_rules_cannot_be_chained(node):
    run(node, f"{RULE}; TS.CREATE e")
    for pair in ("d e", "e d", "e k", "k d"):
        assert "already has" in node(f"TS.CREATERULE {pair} AGGREGATION sum 10").message


def test_writing_a_destination_is_a_change(node):
    run(node, RULE)
    events = []
    notifier = KeyspaceNotifier(
        lambda: node.machine.keyspace, lambda _class, name, _db, key: events.append((name, key))
    )
    node.machine.observe(notifier, wanted=True)
    run(node, "TS.ADD k 2 1; TS.ADD k 10 1")
    assert events == [(b"ts.add", b"k"), (b"ts.add", b"k"), (b"ts.add:dest", b"d")]


def test_exported_commands_recreate_rules_in_any_order(node):
    run(node, RULE)
    pieces = [*rebuild.pieces(0, node.machine.keyspace[0])]
    for order in (pieces, pieces[::-1]):
        other = Node()
        other.apply(*(argv for piece in order for argv in rebuild.commands(piece)))
        assert run(other, "TS.ADD k 10 1; TS.GET d") == [0, 5]


@pytest.mark.parametrize("times", [[2, 1], [1, 1]])
def test_restore_rejects_disordered_samples(node, times):
    series = TimeSeries(Settings(), Samples((array("q", times), array("d", [1, 1]))))
    assert node("RESTORE", "k", 0, writer.payload(series)).message == "Bad data format"


@pytest.mark.parametrize("place", ["series", "settings", "rule"])
def test_restore_rejects_extra_fields(node, place):
    """Whether a deeply nested field could be skipped would depend on the depth of each replica's stack."""
    fields = msgpack.decode(TimeSeries(Settings()).pack())
    fields[2].append([b"d", "sum", 10, 0])
    assert node(*TIME_SERIES.add_commands(b"k", [msgpack.encode(fields)])[0]) == "OK"
    {"series": fields, "settings": fields[0], "rule": fields[2][0]}[place].append([[[]]])
    assert node(*TIME_SERIES.add_commands(b"k", [msgpack.encode(fields)])[0]).message == "Bad data format"


def test_restore_rejects_a_link_in_a_chain_of_rules(node):
    series = TimeSeries(Settings())
    series.source, series.rules = b"a", (Rule(b"c", "sum", 10, 0),)
    assert node("RESTORE", "b", 0, writer.payload(series)).message == "Bad data format"


def test_long_labels_count_towards_the_size_of_a_result(node):
    run(node, ";".join(f"TS.CREATE k{number} LABELS t x" for number in range(100)))
    assert len(node("TS.MGET", "SELECTED_LABELS", "n" * 4096, "FILTER", "t=x").resp2) == 100
    assert "returns more than" in node("TS.MGET", "SELECTED_LABELS", "n" * 1_000_000, "FILTER", "t=x").message


def test_cached_tails_and_the_fast_path_change_no_result():
    rng, plain, fast = Random(3), Node(), Node()
    for node in (plain, fast):
        run(node, "TS.CREATE k RETENTION 40; TS.CREATE j RETENTION 700; TS.CREATE d RETENTION 90")
        run(node, "TS.CREATERULE k d AGGREGATION twa 7")
    for step in range(4000):
        argv = to_argv(f"TS.ADD {rng.choice('kjjj')} {step // 2 + rng.randrange(3)} {rng.randrange(999) / 8}")
        if not fast.machine.keyspace[0].run(encode_commands([argv]), 0, 1, 2, writes=True)[1]:
            fast(*argv)
        stored(plain, argv[1]).tail = None
        plain(*argv)
        assert len(stored(plain, argv[1])) == len(stored(fast, argv[1]))
    assert all(stored(plain, key).pack() == stored(fast, key).pack() for key in (b"k", b"j", b"d"))


# ------------------------------------------------------------------ labels
LABELLED = (
    "TS.ADD a 1 1 LABELS t x r n; TS.ADD b 1 2 LABELS t x r s; TS.ADD c 2 4 LABELS t y r n; TS.CREATE e LABELS t x"
)


@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        ("t=x", "a b e"),
        ("t=x r=", "e"),
        ("t=x r!=", "a b"),
        ("t=(x,y) r!=n", "b e"),
        ("r=n t!=(y,z)", "a"),
        ("t=z", ""),
    ],
)
def test_filters(node, filters, expected):
    run(node, LABELLED)
    assert keys(node, filters) == expected


def test_groups(node):
    run(node, LABELLED)
    reply = node("TS.MREVRANGE - + WITHLABELS FILTER t=(x,y) GROUPBY r REDUCE sum")
    labels = [(b"r", b"n"), (b"__reducer__", b"sum"), (b"__source__", b"a,c")]
    assert reply.resp2[0] == [b"r=n", labels, [(2, 4), (1, 1)]]
    assert reply.resp3[b"r=s"] == [[(b"r", b"s")], {b"reducers": [b"sum"]}, {b"sources": [b"b"]}, [(1, 2)]]
    assert node("TS.MGET SELECTED_LABELS r FILTER t=x r!=s").resp2 == [
        [b"a", [(b"r", b"n")], (1, 1)],
        [b"e", [(b"r", None)], ()],
    ]


def test_the_index_follows_generic_commands(node):
    run(node, f"{LABELLED}; RENAME a a2; COPY b b2; SET b text; PEXPIRE e 1; TS.ALTER c LABELS t x")
    node("RESTORE", "f", 0, node("DUMP c"))
    assert keys(node, "t=x") == "a2 b2 c f"
    assert run(node, "DEL c; TS.CREATE c; TS.QUERYINDEX r=n") == [b"a2"]
    assert run(node, "SWAPDB 0 1; TS.QUERYINDEX t=x") == []
    assert run(node, "SWAPDB 0 1; FLUSHDB; TS.CREATE a2; TS.QUERYINDEX t=x") == []


def test_entries_of_deleted_series_do_not_accumulate(node):
    node.apply(*(line for at in range(1000) for line in (f"TS.CREATE k{at} LABELS id {at}", f"DEL k{at}")))
    assert node.machine.keyspace[0].labels.memory < 2000


@pytest.mark.parametrize("is_cold", [False, True])
def test_the_index_is_rebuilt_from_a_snapshot(node, is_cold):
    run(node, f"{LABELLED}; SET text v")
    if is_cold:
        EagerTier().spill(node.machine.keyspace)
    assert load(dump(node.machine.keyspace))[0].labels.find(parse_matchers([b"t=x"])) == [b"a", b"b", b"e"]


def test_cold_series_are_found_and_compacted(node):
    run(node, f"{LABELLED}; TS.CREATERULE a e AGGREGATION sum 10")
    tier = EagerTier()
    tier.spill(node.machine.keyspace)
    assert (keys(node, "t=x"), tier.store.reads) == ("a b e", 0)
    node("TS.ADD a 10 7")
    tier.spill(node.machine.keyspace)
    assert [row[2] for row in node("TS.MGET FILTER t=x").resp2] == [(10, 7), (1, 2), (0, 1)]


@pytest.mark.parametrize("timestamp", ["7", "0", "07", "*", "-1", "9" * 18, "9" * 19])
@pytest.mark.parametrize("value", ["-0", "1.25", "1.", "1e3", "1_0", "nan", "inf", "9" * 400, "0." + "0" * 400 + "1"])
def test_madd_parses_samples_like_add(timestamp, value):
    one, many = Node(), Node()
    _, added = one.apply("TS.CREATE k", f"TS.ADD k {timestamp} {value}")
    _, replies = many.apply("TS.CREATE k", f"TS.MADD k {timestamp} {value}")
    assert repr(replies) == repr([added])
    assert repr(many.apply("TS.GET k")) == repr(one.apply("TS.GET k"))
