"""Cold values: stubs, their records, digests and snapshots."""

import errno
import gc
import sys
from random import Random

import pytest

from chaos.tier import MemoryEngine
from raftkv.commands.registry import Context
from raftkv.errors import ColdReadError, InvariantError
from raftkv.fast import FORM, ColdValue
from raftkv.machine.runner import Runner
from raftkv.store.cold import ColdStore, Placement
from raftkv.store.digest import digest_of, scan
from raftkv.store.dump import dump
from raftkv.store.dump_format import COLD_VERSION
from raftkv.store.keyspace import Keyspace
from raftkv.store.loader import load
from raftkv.store.usage import MemoryUsage
from raftkv.versions import LATEST

LONG = b"x" * 300
COMMANDS = [
    [b"JSON.INDEX", b"ADD", b"docs", b"$.n", b"PREFIX", b"{a}doc"],
    [b"SET", b"{a}string", LONG, b"EX", b"100"],
    [b"RPUSH", b"{a}list", LONG, b"2"],
    [b"HSET", b"{a}hash", b"z", LONG, b"a", b"1"],
    [b"SADD", b"{a}set", LONG, b"2"],
    [b"ZADD", b"{a}zset", b"2", LONG, b"1", b"one"],
    [b"XADD", b"{a}stream", b"1-1", b"f", LONG],
    [b"JSON.SET", b"{a}doc", b"$", b'{"n": 7, "text": "%b"}' % LONG],
]
KEYS = [argv[1] for argv in COMMANDS[1:]]


def run(keyspace, *commands):
    return Runner().run(Context(keyspace, 0, 1, Random(1), None, LATEST), commands)


@pytest.fixture
def store():
    return ColdStore(MemoryEngine())


@pytest.fixture
def keyspace():
    keyspace = Keyspace()
    assert not [reply for reply in run(keyspace, *COMMANDS) if isinstance(reply, Exception)]
    return keyspace


def cold_keys(keyspace):
    return [key for key in KEYS if type(keyspace[0].stored(key)) is ColdValue]


def test_a_value_comes_back_in_its_place_and_no_watcher_is_told(keyspace, store):
    before, changed = b"".join(dump(keyspace)), []
    keyspace[0].watched = changed.append
    assert keyspace[0].spill(store, reversed(KEYS)) == store.count == len(KEYS)
    for key in KEYS:
        keyspace[0].get(key)
    assert (b"".join(dump(keyspace)), changed) == (before, [])
    assert store.count == store.size == store.key_bytes == 0


def test_presence_type_and_length_need_no_read(keyspace, store):
    database = keyspace[0]

    def facts():
        return [(key in database, database.type_at(key), len(database.stored(key))) for key in KEYS]

    before = facts()
    database.spill(store, KEYS)
    assert (facts(), store.reads) == (before, 0)


def test_both_digest_forms_ignore_where_a_value_is(keyspace, store):
    first, second = digest_of(keyspace), scan(keyspace, [], by_value_digests=True)
    keyspace[0].spill(store, KEYS)
    assert (scan(keyspace, [], by_value_digests=True), store.reads) == (second, 0)
    assert (digest_of(keyspace), cold_keys(keyspace)) == (first, KEYS)
    run(keyspace, [b"HSET", b"{a}hash", b"a", b"2"])
    assert scan(keyspace, [], by_value_digests=True) != second


def test_records_are_deleted_once_their_stubs_are_gone(keyspace, store):
    keyspace[0].spill(store, KEYS)
    assert store.collect(100) == 0
    keyspace[0].set(KEYS[0], b"new")
    keyspace[0].delete(KEYS[1])
    assert store.collect(100) == 2
    keyspace[0].clear()
    store.collect(100)
    assert store.engine.records == {}


def test_a_fetched_value_does_not_replace_a_newer_one(keyspace, store):
    keyspace[0].spill(store, KEYS)
    stub = keyspace[0].stored(KEYS[0])
    keyspace[0].set(KEYS[0], b"new")
    assert not keyspace[0].install(KEYS[0], stub, LONG)
    assert keyspace[0].get(KEYS[0]) == b"new"


def test_cold_keys_leave_the_memory_accounting(keyspace, store):
    usage = MemoryUsage(keyspace[0], 1)
    usage.count(100)
    usage.update_sizes(0)
    keyspace[0].spill(store, KEYS)
    keyspace[0].touch(KEYS[2])
    usage.update_sizes(0)
    assert (len(usage.ledger), usage.ledger.total, store.reads) == (0, 0, 0)
    keyspace[0].get(KEYS[2])
    usage.update_sizes(0)
    assert usage.ledger.total > len(LONG)


def test_a_large_collection_stays_in_memory(keyspace, store):
    run(keyspace, [b"RPUSH", b"large", *[b"e"] * 10_001])
    assert keyspace[0].spill(store, [b"large", b"missing"]) == 0


@pytest.mark.parametrize("key", KEYS)
def test_a_changed_record_is_never_a_value(keyspace, key):
    failures = []
    store = ColdStore(MemoryEngine(), failures.append)
    keyspace[0].spill(store, [key])
    store.engine.records[1] = store.engine.records[1].replace(b"x", b"y", 1)
    with pytest.raises(ColdReadError):
        keyspace[0].get(key)
    assert [failure.errno for failure in failures] == [errno.EIO]


@pytest.mark.parametrize("key", KEYS)
def test_a_changed_record_never_reaches_a_snapshot(keyspace, key):
    """A snapshot copies records without decoding them, and would keep the damage after the log is gone."""
    store = ColdStore(MemoryEngine())
    keyspace[0].spill(store, [key])
    store.engine.records[1] = store.engine.records[1].replace(b"x", b"y", 1)
    with pytest.raises(ColdReadError):
        list(dump(keyspace))


@pytest.mark.skipif(FORM != "c", reason="only the C type is compact")
def test_a_stub_is_small_and_untracked(keyspace, store):
    keyspace[0].spill(store, KEYS)
    stub = keyspace[0].stored(KEYS[0])
    assert (sys.getsizeof(stub), gc.is_tracked(stub)) == (48, False)


# ------------------------------------------------------------------ snapshots
@pytest.mark.parametrize("tiered", [False, True])
def test_a_snapshot_with_cold_values_loads_to_the_same_state(keyspace, store, tiered):
    resident = b"".join(dump(keyspace))
    keyspace[0].spill(store, KEYS[::-2])
    data = b"".join(dump(keyspace))
    assert int.from_bytes(data[23:25], "little") == COLD_VERSION
    loaded = load([data], Placement(store, 1 << 20) if tiered else None)
    assert cold_keys(loaded) == (KEYS[::2] if tiered else [])
    assert loaded[0].collections.memory == keyspace[0].collections.memory > 0
    for key in KEYS:
        loaded[0].get(key)
    assert b"".join(dump(loaded)) == resident


def test_cold_values_are_read_in_the_order_of_their_records(keyspace, store, monkeypatch):
    keyspace[0].spill(store, reversed(KEYS))
    asked, read = [], store.engine.read
    monkeypatch.setattr(store.engine, "read", lambda ids: asked.extend(ids) or read(ids))
    list(dump(keyspace))
    assert asked == list(range(1, len(KEYS) + 1))


def test_the_loader_spills_what_exceeds_its_memory_and_waits_for_a_slow_disk(keyspace, store, monkeypatch):
    def stall(_records):
        raise BlockingIOError

    monkeypatch.setattr(store.engine, "write", stall)
    loaded = load(dump(keyspace), Placement(store, 0, monkeypatch.undo))
    assert (cold_keys(loaded), digest_of(loaded)) == (KEYS, digest_of(keyspace))


def test_the_loader_keeps_values_in_memory_if_the_disk_is_full(keyspace, store, monkeypatch):
    def refuse(_records):
        raise OSError(errno.ENOSPC, "full")

    keyspace[0].spill(store, KEYS)
    monkeypatch.setattr(store.engine, "write", refuse)
    loaded = load(dump(keyspace), Placement(store, 0))
    assert (cold_keys(loaded), digest_of(loaded)) == ([], digest_of(keyspace))


def test_a_snapshot_that_lacks_a_cold_value_is_rejected(keyspace, store):
    keyspace[0].spill(store, KEYS)
    data, frames = b"".join(dump(keyspace)), []
    while data:
        end = 16 + int.from_bytes(data[:8], "little")
        frames.append(data[:end])
        data = data[end:]
    with pytest.raises(InvariantError, match="cold values are missing"):
        load(frame for frame in frames if frame[16:17] != b"V")
