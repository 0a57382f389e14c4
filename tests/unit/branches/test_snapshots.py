"""Branches in snapshots and digests: stored as differences, shared again after loading, and otherwise unchanged."""

import tracemalloc
from random import Random
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.fuzz.spilling import EagerTier
from chaos.tier import MemoryEngine
from raftkv.machine.full_digest import full_digest
from raftkv.machine.machine import StateMachine
from raftkv.machine.tier import FixedTier
from raftkv.store import digest
from raftkv.store.cold import ColdStore, is_cold
from raftkv.store.digest import digest_of
from raftkv.store.index_builds import finish_builds
from raftkv.store.slots import key_slot
from raftkv.store.value_types.registry import value_type_of
from tests.unit.history import command_node
from tests.unit.machine.shard_machines import ShardMachine, words

BRANCH = 15
KEYS = ["{t}a", "{t}b", "{t}c", "{t}d", "x", "y"]
WRITES = [
    "SET {} 1",
    "SET {} 2 PX 3",
    "SET {} " + "v" * 300,
    "DEL {}",
    "PEXPIRE {} 1000",
    "PERSIST {}",
    "HSET {} a 1 b 2",
    "HSET {} b 2 a 1",
    "HPEXPIRE {} 3 FIELDS 1 a",
    "RPUSH {} e",
    "TS.ADD {} * 1 LABELS room a",
    "TS.ALTER {} LABELS room b",
    "TS.ALTER {} LABELS",
    "RENAME {} {{t}}a",
]


def node_with(*lines):
    node = ShardMachine()
    for line in lines:
        node.run(line)
    return node


def contents(machine):
    """Return all that replies can reveal, including the order of keys and elements."""
    return [
        (
            [(key, value_type_of(value).pack(value), database.expiries.get(key)) for key, value in database.items()],
            (database.size, database.expires_count, database.field_expires_count, database.next_expiry_ms),
            [machine.read(number, [words(f"TS.QUERYINDEX room={room}")], 0, Random(0)) for room in "ab"],
        )
        for number, database in enumerate(machine.keyspace.databases)
        if database.size
    ]


def loaded(machine, tier=None):
    copy = StateMachine()
    copy.tier = tier
    copy.load(machine.dump())
    return copy


def snapshot_bytes(node):
    return sum(map(len, node.machine.dump()))


writes = st.builds(str.format, st.sampled_from(WRITES), st.sampled_from(KEYS))
events = st.sampled_from(["BRANCH.CREATE two DB 3", "BRANCH.DROP two", "FLUSHDB", "restart", "spill", "digest"])


@pytest.mark.extended
@settings(max_examples=25, deadline=None)
@given(
    before=st.lists(writes, min_size=4, max_size=10),
    steps=st.lists(st.tuples(st.sampled_from([0, BRANCH, 3]), st.one_of(writes, writes, writes, events)), max_size=20),
    tiered=st.booleans(),
)
def test_a_restart_changes_nothing(before, steps, tiered):
    steady, restarted = (node_with(*before, "BRANCH.CREATE one") for _ in range(2))
    store = ColdStore(MemoryEngine())
    tier = FixedTier(store, 0) if tiered else None
    for number, step in steps:
        if step == "restart":
            restarted.machine = loaded(restarted.machine, tier)
        elif step == "spill":
            restarted.machine.keyspace[number].spill(store, [key.encode() for key in KEYS])
        elif step == "digest":
            assert restarted.machine.digest()[0] == digest_of(steady.machine.keyspace)
        else:
            steady.now_ms = restarted.now_ms = steady.now_ms + 1
            assert steady.run(step, database=number) == restarted.run(step, database=number)
    for machine in (restarted.machine, loaded(restarted.machine, tier)):
        assert contents(machine) == contents(steady.machine)
        assert machine.digest()[0] == digest_of(steady.machine.keyspace)
        assert full_digest(machine) == full_digest(steady.machine)


def test_the_order_of_keys_and_fields_survives():
    node = node_with("MSET {t}a 1 {t}b 2 {t}c 3", "HSET h a 1 b 2", "BRANCH.CREATE one")
    node.run("DEL {t}a h", "SET {t}a 1", "HSET h b 2 a 1", database=BRANCH)
    node.restart()
    assert node.run("KEYS {t}*", "HKEYS h", database=BRANCH) == [[b"{t}b", b"{t}c", b"{t}a"], [b"b", b"a"]]
    assert node.run("KEYS {t}*", "HKEYS h") == [[b"{t}a", b"{t}b", b"{t}c"], [b"a", b"b"]]


@pytest.mark.extended
@pytest.mark.parametrize("prefix", ["key:", "{one-slot}"])
def test_size_and_memory_follow_the_changes(prefix):
    node = ShardMachine()
    for number in range(5000):
        node.machine.keyspace[0].set(f"{prefix}{number}".encode(), b"%01000d" % number)
        node.machine.keyspace[0].set_expiry(f"{prefix}{number}".encode(), 10**9 + number)

    def measure():
        tracemalloc.start()
        try:
            machine = loaded(node.machine)
            return snapshot_bytes(node), tracemalloc.get_traced_memory()[0], machine
        finally:
            tracemalloc.stop()

    size, memory, _ = measure()
    node.run("BRANCH.CREATE one", f"SET {prefix}1 parent")
    node.run(f"SET {prefix}2 branch", f"DEL {prefix}3", f"PERSIST {prefix}4", database=BRANCH)
    branched_size, branched_memory, machine = measure()
    assert branched_size - size < 1000
    assert branched_memory < 1.2 * memory
    assert contents(machine) == contents(node.machine)


def test_loaded_containers_are_shared_but_isolated():
    node = node_with("RPUSH list a", "BRANCH.CREATE one")
    node.run("RPUSH list b", "RPOP list", database=BRANCH)
    node.restart()
    databases = node.machine.keyspace.databases
    assert databases[0].stored(b"list") is databases[BRANCH].stored(b"list")
    node.run("RPUSH list c")
    assert node.run("LRANGE list 0 -1", database=BRANCH) == [[b"a"]]


def test_a_shared_cold_value_is_stored_once():
    node = node_with("SET shared " + "s" * 5000)
    node.machine.keyspace[0].spill(ColdStore(MemoryEngine()), [b"shared"])
    node.run("BRANCH.CREATE one")
    assert snapshot_bytes(node) < 6000
    tier = FixedTier(ColdStore(MemoryEngine()), 0)
    machine = loaded(node.machine, tier)
    assert (tier.store.count, is_cold(machine.keyspace[BRANCH].stored(b"shared"))) == (1, True)
    assert machine.keyspace[BRANCH].get(b"shared") == b"s" * 5000


def test_the_indexes_of_a_branch_cover_its_own_documents():
    node = node_with("HSET d:1 n 1", "HSET d:2 n 2", "FT.CREATE docs PREFIX 1 d: SCHEMA n NUMERIC", "BRANCH.CREATE one")
    node.run("DEL d:1", "HSET d:3 n 3", database=BRANCH)
    node.restart()
    finish_builds(node.machine.keyspace[BRANCH])
    query = "FT.SEARCH docs * NOCONTENT SORTBY n"
    assert "d:1" in repr(node.run(query))
    found = repr(node.run(query, database=BRANCH))
    assert ["d:1" in found, "d:2" in found, "d:3" in found] == [False, True, True]


def test_digests_hash_only_the_slots_in_which_a_branch_differs():
    node = node_with("MSET " + " ".join(f"k{number} v" for number in range(100)))
    node.machine.digest()
    node.run("BRANCH.CREATE one")
    node.run("SET k1 changed", database=BRANCH)
    with mock.patch.object(digest, "_tolerant_digest", wraps=digest._tolerant_digest) as hashed:
        assert node.machine.digest()[0] == digest_of(node.machine.keyspace)
        assert hashed.call_count == 1
        before = full_digest(node.machine)
        assert hashed.call_count == 1 + len([*node.machine.keyspace[0].used_slots()]) + 1
    node.machine.keyspace[BRANCH].set(b"k1", b"diverged")
    assert full_digest(node.machine) != before


def test_a_serving_node_loads_a_delta_in_steps():
    node = node_with("SET a 1", "BRANCH.CREATE one")
    node.run("MSET " + " ".join(f"k{number} v" for number in range(1000)), database=BRANCH)
    machine = StateMachine()
    staging, data, steps = machine.stage(), b"".join(node.machine.dump()), 1
    while not staging.offer(data):
        assert not staging.waits_for_disk
        data, steps = b"", steps + 1
    staging.finish()
    machine.adopt(staging)
    assert steps > 4
    assert full_digest(machine) == full_digest(node.machine)


@pytest.mark.parametrize("change", ["FLUSHDB", "MSET k new {k}set new {k}ttl new", "PERSIST {k}ttl"])
@pytest.mark.parametrize("is_tiered", [False, True])
def test_branches_share_what_their_parent_has_replaced(change, is_tiered):
    long, series = "x" * 100_000, "TS.CREATE {k}series LABELS a b"
    node = command_node.Node(f"SET k {long}", f"SADD {{k}}set {long}", "SET {k}ttl v EX 99", series)
    node.apply(*(f"BRANCH.CREATE b{number} DB {number}" for number in range(1, 6)), change)
    node.apply("DEL k", "SET {k}own v", "EXPIRE {k}ttl 50", database=2)
    node.apply("SET {k}own w", database=4)
    if is_tiered:
        EagerTier().spill(keyspace := node.machine.keyspace)
        assert is_cold(keyspace[5].stored(b"{k}series"))
    chunks, loaded = [*node.machine.dump()], StateMachine()
    loaded.tier = EagerTier() if is_tiered else None
    loaded.load(chunks)
    assert sum(map(len, chunks)) < 2.1 * len(long)
    assert full_digest(loaded) == full_digest(node.machine)
    node.machine, databases = loaded, loaded.keyspace.databases
    assert len({id(databases[number].stored(b"k")) for number in (1, 3, 4, 5)}) == 1
    assert len({id(databases[number].bucket(key_slot(b"k"))) for number in (1, 3, 5)}) == 1
    assert node.apply("SADD {k}set a", "APPEND k a", database=3) == [1, len(long) + 1]
    assert node.apply("SCARD {k}set", "STRLEN k", database=5) == [1, len(long)]
    assert [*node.read("TS.QUERYINDEX a=b", database=4)] == [b"{k}series"]
