"""A value type that is declared in one module and registered with one line works with every generic feature."""

from __future__ import annotations

import io
from random import Random

import pytest

from raftkv.commands.registry import TABLE, command
from raftkv.errors import InvariantError
from raftkv.eventual.contents import CRDT_TYPES
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.offline.diff import DiffCounts, KeySummary, differences
from raftkv.offline.snapshot import as_json, as_resp
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.store import sizes
from raftkv.store.digest import digest_of
from raftkv.store.rdb import rebuild, writer
from raftkv.store.rdb.primitives import length, module_id
from raftkv.store.rdb.reader import RdbReader, Source, UnsupportedError
from raftkv.store.usage import MemoryUsage
from raftkv.store.value_types.registry import BY_CLASS, BY_NUMBER, register, unregister
from raftkv.versions import LATEST
from tests.unit.eventual import eventual_nodes
from tests.unit.store.sample_type import SERIES, Series, SeriesType, series_add

NOW_MS = 1_700_000_000_000


@pytest.fixture
def _registered():
    register(SERIES)
    declare = command(
        "SERIES.ADD",
        arity=-3,
        flags="write denyoom",
        keys=(1, 1, 1),
        group=SERIES.command_group,
        since="raftkv 0.1.0",
        summary="Append points to a series.",
    )
    declare(series_add)
    yield
    del TABLE[b"SERIES.ADD"], TABLE[b"series.add"]
    unregister(SERIES)


def encoded(words):
    return [word if isinstance(word, bytes) else str(word).encode() for word in words]


class Node:
    """A state machine that applies each command as one log entry."""

    def __init__(self):
        self.machine = StateMachine(collect_replies=True)

    @property
    def keyspace(self):
        return self.machine.keyspace

    def apply(self, *words, version=LATEST):
        group = Group(PLAIN, 0, 1, encode_commands([encoded(words)]))
        return self.machine.apply(self.machine.index + 1, header(NOW_MS, version) + encode_group(group))[0][0]

    def read(self, *words):
        return self.machine.read(0, [encoded(words)], NOW_MS, Random(1))[0]

    def points(self, key):
        return list(self.keyspace[0].get(key.encode()).points)


@pytest.fixture
def node(_registered):
    node = Node()
    assert node.apply("SERIES.ADD", "s", 1, 2, 3) == 3
    node.apply("SET", "text", "v")
    return node


def read_rdb(data):
    return list(RdbReader(Source(io.BytesIO(data), "the file")))


# ------------------------------------------------------------------ the sample type
def test_it_survives_a_snapshot(node):
    node.apply("PEXPIRE", "s", 5000)
    other = Node()
    other.machine.load(node.machine.dump())
    assert (other.points("s"), other.read("PTTL", "s")) == ([1, 2, 3], 5000)
    assert digest_of(other.keyspace) == digest_of(node.keyspace)


def test_a_release_without_it_refuses_only_the_snapshots_that_may_hold_it(node):
    used, unused = list(node.machine.dump()), list(Node().machine.dump())
    unregister(SERIES)
    try:
        Node().machine.load(unused)
        with pytest.raises(InvariantError, match="snapshot version 200 is unknown"):
            Node().machine.load(used)
    finally:
        register(SERIES)


def test_its_contents_and_its_type_count_in_the_digest(node):
    digests = {digest_of(node.keyspace)}
    node.apply("SERIES.ADD", "s", 4)
    digests.add(digest_of(node.keyspace))
    packed = SERIES.pack(node.keyspace[0].get(b"s"))
    node.apply("DEL", "s")
    node.apply("RPUSH", "s", packed)  # the same digest parts under another type
    assert len({*digests, digest_of(node.keyspace)}) == 3


def test_it_counts_in_memory_accounting(node):
    usage = MemoryUsage(node.keyspace[0], 1)
    usage.count(100)
    usage.update_sizes(100)
    before = usage.used
    node.apply("SERIES.ADD", "s", *range(1000))
    usage.update_sizes(100)
    assert 8000 <= usage.used - before < 9000
    assert sizes.total_bytes(b"s", node.keyspace[0].get(b"s")) == sizes.KEY_BYTES + 1 + 8 * 1003
    assert sizes.freeing_work(node.keyspace[0].get(b"s")) == 32
    node.apply("DEL", "s")
    usage.update_sizes(100)
    assert usage.used < before


def test_memory_usage_is_measured_locally_and_estimated_in_the_log(node):
    before = node.read("MEMORY", "USAGE", "s")
    node.apply("SERIES.ADD", "s", *range(1000))
    assert 8000 <= node.read("MEMORY", "USAGE", "s") - before < 9000
    assert node.apply("MEMORY", "USAGE", "s") == 33 + 1 + 8 * 1003


def test_type_scan_and_object_encoding_report_it(node):
    assert node.read("TYPE", "s") == "series"
    assert node.read("OBJECT", "ENCODING", "s") == b"int64"
    assert node.read("SCAN", 0, "COUNT", 100_000, "TYPE", "series") == [b"0", [b"s"]]


def test_commands_of_other_types_refuse_it(node):
    for words in (("GET", "s"), ("LPUSH", "s", 1), ("HSET", "s", "f", 1), ("XLEN", "s"), ("SERIES.ADD", "text", 1)):
        assert str(node.apply(*words)).startswith("WRONGTYPE")


@pytest.mark.parametrize(
    "line",
    ["GET s", "INCR s", "LPUSH s 1", "HSET s f 1", "SADD s 1", "ZADD s 1 m", "XADD s * f v", "TYPE s", "EXISTS s"],
)
def test_the_fast_path_replies_correctly_or_leaves_it_to_the_general_path(node, line):
    _, done, _, replies = node.keyspace[0].run(encode_commands([encoded(line.split())]), 0, 1, 2, writes=True)
    assert not done or replies == encode(node.apply(*line.split()), 2)
    assert node.points("s") == [1, 2, 3]


def test_copy_is_independent_and_rename_keeps_the_value(node):
    assert node.apply("COPY", "s", "copy") == 1
    node.apply("SERIES.ADD", "copy", 4)
    node.apply("RENAME", "s", "renamed")
    assert (node.points("renamed"), node.points("copy"), node.read("EXISTS", "s")) == ([1, 2, 3], [1, 2, 3, 4], 0)


def test_dump_and_restore_carry_it_to_another_node(node):
    other = Node()
    assert other.apply("RESTORE", "s", 0, node.read("DUMP", "s")) == "OK"
    assert other.points("s") == [1, 2, 3]
    assert other.keyspace.may_hold(SERIES)
    assert "Bad data format" in str(other.apply("RESTORE", "empty", 0, writer.payload(Series())))


def test_restore_rejects_it_in_entries_of_an_older_cluster_version(node):
    assert "Bad data format" in str(Node().apply("RESTORE", "s", 0, node.read("DUMP", "s"), version=LATEST - 1))


def test_an_rdb_file_is_imported_in_pieces(node):
    node.apply("SERIES.ADD", "s", *range(1000))
    pieces = read_rdb(b"".join(writer.dump(node.keyspace.databases, {})))
    assert [piece.kind for piece in pieces if piece.key == b"s"] == ["series", "series"]
    other = Node()
    for piece in pieces:
        for argv in rebuild.commands(piece):
            other.apply(*argv)
    assert digest_of(other.keyspace) == digest_of(node.keyspace)


def test_an_import_gives_its_advice_for_another_encoding(node):
    data = b"".join(writer.dump(node.keyspace.databases, {}))
    data = data.replace(length(module_id("series-rk", 1)), length(module_id("series-rk", 2)))
    with pytest.raises(UnsupportedError, match=r"of series-rk in encoding 2.*Save the series in encoding 1"):
        read_rdb(data)


def test_the_offline_dump_shows_it(node):
    assert {"db": 0, "key": "s", "type": "series", "expire_at_ms": None, "value": ["1", "2", "3"]} in as_json(
        node.keyspace
    )
    assert encode_commands([[b"DEL", b"s"], b"SERIES.ADD s 1 2 3".split()]) in as_resp(node.keyspace)


def test_the_offline_diff_compares_it(node):
    other = Node()
    other.machine.load(node.machine.dump())
    assert not list(differences(node.keyspace.databases, other.keyspace.databases, DiffCounts()))
    other.apply("SERIES.ADD", "s", 4)
    (found,) = differences(node.keyspace.databases, other.keyspace.databases, DiffCounts())
    assert found.after == KeySummary("series", 4, 4, '["1", "2", "3", ...]', None)


def test_an_eventual_database_refuses_it(node):
    eventual = eventual_nodes.Node(eventual_nodes.WallClock())
    for words in (("SERIES.ADD", "s", 1), ("RESTORE", "s", 0, node.read("DUMP", "s"))):
        assert "is eventual and has no series: concurrent points have no order" in str(eventual.run(*words))
    assert (eventual.content(), eventual.log) == ({}, [])


# ------------------------------------------------------------------ the registry
@pytest.mark.parametrize(
    ("clash", "message"),
    [
        ({"number": 1}, "the number 1 is already registered"),
        ({"number": 5}, "cannot have the number 5"),
        ({"number": 256}, "cannot have the number 256"),
        ({"value_class": bytes}, "the class .*bytes.* is already registered"),
        ({"rdb_readers": {4: iter}}, "the RDB type 4 is already registered"),
        ({"module_readers": {module_id("ReJSON-RL", 3): iter}}, "the module ID .* is already registered"),
    ],
)
def test_a_clashing_type_is_not_registered(clash, message):
    before = dict(BY_CLASS), dict(BY_NUMBER)
    with pytest.raises(InvariantError, match=message):
        register(type("Clashing", (SeriesType,), clash)())
    assert before == (BY_CLASS, BY_NUMBER)


@pytest.mark.parametrize("value_type", [*BY_NUMBER.values(), SERIES], ids=lambda value_type: value_type.name)
def test_every_type_sets_all_required_attributes(value_type):
    declared = {name for base in type(value_type).__mro__ for name in vars(base).get("__annotations__", ())}
    assert [name for name in sorted(declared) if not hasattr(value_type, name)] == []


def test_every_type_names_an_existing_command_group():
    assert {value_type.command_group for value_type in BY_NUMBER.values()} <= {item.group for item in TABLE.values()}


def test_eventual_databases_accept_exactly_the_types_that_have_a_crdt():
    accepted = {value_type.value_class for value_type in BY_CLASS.values() if value_type.eventual_refusal is None}
    assert accepted == {bytes, *CRDT_TYPES}


def test_a_value_of_an_unknown_class_can_still_expire(node):
    node.keyspace[0].set(b"corrupt", bytearray(100))
    node.keyspace[0].set_expiry(b"corrupt", NOW_MS + 1)
    node.machine.apply(node.machine.index + 1, header(NOW_MS + 2, LATEST))
    assert node.keyspace[0].raw(b"corrupt") is None
