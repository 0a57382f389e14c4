"""Expired hash fields are invisible at once, and are removed in bounded steps at the same entry on every replica."""

from __future__ import annotations

import io
from random import Random

import pytest

from chaos.fuzz.spilling import EagerTier
from raftkv.fast import HashValue
from raftkv.machine.batch import PLAIN, TXN, WATCH, Group, WatchedKey, encode_group, header
from raftkv.machine.changes import ChangeCollector, Interest, InterestIndex
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.expiry import FIELDS_PER_ENTRY
from raftkv.machine.machine import StateMachine
from raftkv.machine.rdb_export import export_rdb
from raftkv.machine.shards import transfer
from raftkv.migration.aof_loader import AofLoader
from raftkv.migration.mirror import Mirror, MirrorBatch
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.store.cold import is_cold
from raftkv.store.expiring_hash import LiveFields
from raftkv.store.rdb.joining import join
from raftkv.store.rdb.reader import RdbReader, Source
from raftkv.store.slots import SLOTS
from raftkv.versions import LATEST, V7, V9
from tests.unit.commands.json_nodes import to_argv


class Node:
    def __init__(self, *commands):
        self.machine = StateMachine()
        self.apply(1, *commands)

    @property
    def db(self):
        return self.machine.keyspace[0]

    def apply(self, now_ms, *commands, kind=PLAIN, watches=(), version=LATEST):
        argvs = list(map(to_argv, commands))
        group = encode_group(Group(kind, 0, len(argvs), encode_commands(argvs), watches))
        return self.machine.apply(self.machine.index + 1, header(now_ms, version) + group)[0]

    def encoded(self, now_ms, command, *, writes):
        """Run a command as a connection would, on the fast path if possible, and without removing anything first."""
        context = self.machine.read_context(now_ms, Random(0))
        raw = encode_commands([to_argv(command)])
        return self.machine.runner.run_encoded(context, raw, 1, 2, 1 << 20, writes=writes).replies

    def restarted(self):
        other = Node()
        other.machine.load(self.machine.dump())
        return other


def fields(count, prefix="f"):
    return f"FIELDS {count} " + " ".join(f"{prefix}{number} v" for number in range(count))


LIST = "RPUSH list h dead"
LIVE = ("HSET h b 2 c 3", "HPEXPIREAT h 900 FIELDS 1 c", LIST)
WITH_EXPIRED = (
    *("HSETEX h PXAT 100 FIELDS 1 a 1", *LIVE),
    *("HSETEX dead PXAT 100 FIELDS 1 a 1", "PEXPIREAT dead 5000"),
)
READS = """
    HGET h a; HMGET h a b; HGETALL h; HKEYS h; HVALS h; HLEN h; HEXISTS h a; HSTRLEN h a; HRANDFIELD h; HRANDFIELD h 9;
    HRANDFIELD h -9 WITHVALUES; HSCAN h 0; HSCAN h 0 NOVALUES; HPTTL h FIELDS 2 a c; DUMP h; SORT_RO list BY x GET *->a;
    EXISTS list dead; TYPE dead; TTL dead; PEXPIRETIME dead; GET dead; LLEN dead; HLEN dead; DUMP dead; KEYS *;
    SCAN 0 COUNT 100; OBJECT ENCODING dead; MEMORY USAGE dead
"""
WRITES = """
    HSET h a 5; HSETNX h a 5; HDEL h a b; HINCRBY h a 5; HINCRBYFLOAT h a 5; HPERSIST h FIELDS 1 a;
    HEXPIRE h 9 FIELDS 1 a; HGETEX h PERSIST FIELDS 1 a; HGETDEL h FIELDS 1 a; HSETEX h FXX FIELDS 1 a 5;
    HSETEX h KEEPTTL FIELDS 1 a 5; HDEL h b c; COPY h new; RENAME h new; SET dead 5 NX; SET dead 5 XX; SETNX dead 5;
    SET dead 5 KEEPTTL; SET h 5; MSET new 5 h 5; INCR dead; LPUSH dead 5; HSET dead b 5; DEL list dead; DEL list h;
    EXPIRE dead 9; PERSIST dead; RENAME dead new; COPY h dead; FLUSHDB
"""


@pytest.mark.parametrize("command", [part.strip() for part in READS.split(";")])
def test_a_read_hides_expired_fields_and_reports_their_deadline(command):
    node = Node(*WITH_EXPIRED)
    assert node.encoded(200, command, writes=False) == Node(*LIVE).encoded(200, command, writes=False)
    assert node.machine.keyspace.observed_expiry_ms == 100
    node.encoded(99, command, writes=False)
    assert node.machine.keyspace.observed_expiry_ms == 0


@pytest.mark.parametrize("command", [part.strip() for part in WRITES.split(";")])
def test_a_write_does_not_depend_on_whether_expired_fields_were_removed(command):
    node, clean = Node(*WITH_EXPIRED), Node(*LIVE)
    assert node.encoded(200, command, writes=True) == clean.encoded(200, command, writes=True)
    assert node.apply(200, "HKEYS h") == clean.apply(200, "HKEYS h") or command in {"SET h 5", "MSET new 5 h 5"}
    assert node.machine.digest()[0] == clean.machine.digest()[0]
    assert node.machine.next_expiry_ms == node.restarted().machine.next_expiry_ms == clean.machine.next_expiry_ms


def test_a_script_does_not_see_a_backlog():
    node = Node(f"HSETEX a PXAT 9 {fields(2 * FIELDS_PER_ENTRY)}", *WITH_EXPIRED)
    script = "return {redis.call('EXISTS', 'dead'), redis.call('HLEN', 'h'), redis.call('DEL', 'h', 'dead')}"
    assert node.apply(200, ["EVAL", script, 0]) == [[0, 2, 1]]
    assert list(node.db.expiring_hashes) == [b"a"]


def test_removal_is_bounded_and_survives_a_snapshot():
    node = Node(f"HSETEX h PXAT 9 {fields(3 * FIELDS_PER_ENTRY)}", "HSET h kept 1", "PEXPIREAT h 5000")
    assert node.machine.next_expiry_ms == 9
    for left in (2, 1, 0):
        other = node.restarted()
        assert node.apply(10, "HLEN h") == other.apply(10, "HLEN h") == [1]
        assert len(node.db.stored(b"h")) == 1 + left * FIELDS_PER_ENTRY
        assert node.machine.digest() == other.machine.digest()
    assert node.db.stored(b"h") == HashValue({b"kept": b"1"})
    assert node.machine.next_expiry_ms == 5000


def test_removal_keeps_pace_with_writes():
    count = 4 * FIELDS_PER_ENTRY
    node = Node(f"HSETEX h PX 1 {fields(count)}")
    for now_ms in range(2, 6):
        node.apply(now_ms, f"HSETEX h PX 1 {fields(count, f'{now_ms}:')}")
        assert node.db.field_expires_count == count


def test_bulk_changes_keep_the_deadlines_in_order():
    names = " ".join(f"f{number}" for number in range(600))
    node = Node(f"HSETEX h PXAT 50 {fields(700)}", f"HPEXPIREAT h 90 FIELDS 600 {names}")
    assert node.apply(50, "HLEN h") == [600]
    assert node.machine.next_expiry_ms == 90


def test_a_hash_stays_in_memory_only_while_it_has_field_ttls():
    node, tier = Node("HSET h a 1 b 2"), EagerTier()
    tier.spill(node.machine.keyspace)
    assert is_cold(node.db.stored(b"h"))
    node.apply(2, "HPEXPIREAT h 9 FIELDS 1 a")
    tier.spill(node.machine.keyspace)
    assert not is_cold(node.db.stored(b"h"))
    node.apply(9)
    tier.spill(node.machine.keyspace)
    assert is_cold(node.db.stored(b"h"))
    assert node.apply(9, "HGETALL h") == [{b"b": b"2"}]


@pytest.mark.parametrize("backlog", [1, 3 * FIELDS_PER_ENTRY])
@pytest.mark.parametrize(("now_ms", "expected"), [(99, b"*1\r\n:3\r\n"), (100, b"*-1\r\n")])
def test_watch_fails_once_a_field_has_expired(backlog, now_ms, expected):
    node = Node(f"HSETEX other PXAT 98 {fields(backlog)}", *WITH_EXPIRED)
    watched = WatchedKey(0, b"h", node.apply(2, "h", kind=WATCH))
    assert encode(node.apply(now_ms, "HLEN h", kind=TXN, watches=(watched,)), 2) == expected


def test_listeners_are_told_of_expired_fields():
    node, events, interests = Node(*WITH_EXPIRED, "SET key 1 PXAT 100"), [], InterestIndex()
    interests.add("client", [Interest(0, b"", is_prefix=True)])
    collector = ChangeCollector(node.machine, interests)
    node.machine.observe(collector, wanted=True)
    node.machine.observe(
        KeyspaceNotifier(lambda: node.machine.keyspace, lambda *event: events.append(event)), wanted=True
    )
    node.apply(100)
    assert events == [
        ("x", b"expired", 0, b"key"),
        ("h", b"hexpired", 0, b"dead"),
        ("g", b"del", 0, b"dead"),
        ("h", b"hexpired", 0, b"h"),
    ]
    assert [change[1:4] for change in collector.take()[2]] == [
        (b"key", b"expired", b"none"),
        (b"dead", b"hexpired", b"none"),
        (b"h", b"hexpired", b"hash"),
    ]


def test_a_slot_move_carries_deadlines_and_expires_each_field_on_one_side():
    source, target, expected = Node(*WITH_EXPIRED), Node(), Node(*LIVE).machine.digest()[0]
    keyspace = source.machine.keyspace
    keyspace.slot_states = bytearray(SLOTS)
    for part in transfer.pack_slots(source.machine, 0, SLOTS - 1):
        transfer.check_part(target.machine.keyspace, part, range(SLOTS), LATEST)
        transfer.install_part(target.machine, part, 200, 2)
    keyspace.now_ms = 200
    transfer.expire_slots(keyspace, range(SLOTS), source.machine.runner.report_removed)
    assert source.machine.digest()[0] == target.machine.digest()[0] == expected
    assert target.machine.next_expiry_ms == 900


def test_field_ttls_need_cluster_version_8_to_be_restored():
    (payload,) = Node(*LIVE).apply(2, "DUMP h")
    node = Node()
    assert "payload version" in str(node.apply(2, ["RESTORE", "h", 0, payload], version=V7)[0])
    assert node.apply(2, ["RESTORE", "h", 0, payload], "HPEXPIRETIME h FIELDS 2 b c") == ["OK", [-1, 900]]


def test_an_export_has_version_12_only_if_some_shard_has_field_ttls():
    files = [io.BytesIO(b"".join(export_rdb(node.machine, {}))) for node in (Node("SET a 1"), Node(*LIVE))]
    assert [file.getvalue()[:9] for file in files] == [b"REDIS0009", b"REDIS0012"]
    joined = io.BytesIO()
    assert join(files, joined) == len(joined.getvalue())
    joined.seek(0)
    reader = RdbReader(Source(joined, "the export"))
    assert {piece.key: piece.elements for piece in reader}[b"h"] == [(b"b", b"2"), (b"c", b"3", 900)]
    assert reader.version == 12


def test_a_live_import_restores_a_field_whose_ttl_was_removed_at_the_last_moment():
    mirror, node = Mirror(None, 0), Node()

    def relay(command, now_ms, arrival_ms):
        batch = MirrorBatch(now_ms + 50)
        assert not mirror.run(0, to_argv(command), now_ms, batch)
        node.apply(arrival_ms, *(argv for _, argv in [*batch.steps, *mirror.rewrite_commands(batch.rewrites)]))
        return batch.writes

    assert relay("HSETEX h PXAT 100 FIELDS 2 a 1 b 2", 1, 2)
    assert relay("HPERSIST h FIELDS 1 a", 99, 101)
    assert not relay("HDEL h b", 100, 102)  # Redis expired it, which does not delay the cutover
    assert node.apply(103, "HGETALL h") == [{b"a": b"1"}]


def test_no_field_expires_while_an_append_only_file_is_replayed():
    loader = AofLoader(1000)
    for command in ("HSETEX h PXAT 5 FIELDS 1 a 1", "HPEXPIREAT h 2000 FIELDS 1 a"):
        loader.run(0, to_argv(command), 1000)
    assert [piece.elements for piece in loader.content()] == [[(b"a", b"1", 2000)]]


def test_hrandfield_does_not_visit_all_fields_while_expired_ones_await_removal(monkeypatch):
    names = [b"%d" % number for number in range(400)]
    node = Node("HSET h " + " ".join(f"{number} v" for number in range(400)))
    node.apply(1, "HPEXPIREAT h 5 FIELDS 200 " + " ".join(map(str, range(0, 400, 2))))

    def drawn(command, version):
        context = node.machine.read_context(10, Random(0))
        context.version = version
        return node.machine.runner.run_one(context, to_argv(command))

    assert drawn("HRANDFIELD h", V9) == names[1::2][int(Random(0).random() * 200)]
    monkeypatch.delattr(LiveFields, "_live")
    assert drawn("HRANDFIELD h", LATEST) in names[1::2]
    assert len({*drawn("HRANDFIELD h 12", LATEST)} & {*names[1::2]}) == 12
    assert [name in names[1::2] for name in drawn("HRANDFIELD h -12", LATEST)] == [True] * 12
