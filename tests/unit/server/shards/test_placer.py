"""Placement rules on shards in memory: who owns a key while rules change, and what moves with a rule's slot."""

import re
from pathlib import Path
from random import Random

import pytest
from msgspec import UNSET

import raftkv
from raftkv.errors import CommandError, RaftKVError
from raftkv.fast import plain_proxy, split_by_shard
from raftkv.history.state import History
from raftkv.machine.batch import PLAIN, TXN, Group
from raftkv.machine.forced_eviction import in_common_order
from raftkv.machine.idempotency import idempotent_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import orders
from raftkv.machine.shards.placing import PLACEMENT
from raftkv.offline.cuts import conflicts, progress_of
from raftkv.protocol.encoder import encode_commands
from raftkv.routing.slots import owner_table
from raftkv.server.shards import Cancel, MoveSlots, Place, Rebalance, Remove, Unplace
from raftkv.store.slots import SLOTS, key_slot
from raftkv.versions import V10
from tests.unit.server.shards import test_script_exploration as scripts
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.twin_world import encoded

KEYS = [f"rq:{number}" for number in range(30)]
RQ = (b"rq:",), ()
THIRD = (), (3,)
START_JOB = "return redis.call('HSET', 'rq:job:' .. redis.call('LPOP', KEYS[1]), 'state', 'started')"


def call(group, *commands, db=0, kind=PLAIN):
    replies = group.apply(Group(kind, db, len(commands), encode_commands([*map(encoded, commands)])))
    return replies if isinstance(replies, CommandError) else replies[0]


def servers(world, key, db=0):
    """Return the shards that accept a write to a key. It changes nothing."""
    shards = [group for group in world.groups if group.state.number is not None]
    return [group.index for group in shards if "WRONGSHARD" not in str(call(group, ["LREM", key, 0, "none"], db=db))]


def write(world, *argv, db=0):
    (owner,) = servers(world, argv[1], db)
    return call(world[owner], argv, db=db)


def change(world, request):
    world.change(request)
    return world.finish()["placed"]


def sizes(world, db=0):
    return [group.machine.keyspace[db].size for group in world.groups]


@pytest.fixture
def world():
    world = World(shards=3)
    world.wait(1)
    return world


def test_a_rule_from_before_the_first_add_keeps_the_keys_together():
    world = World(spares=2)
    for key in KEYS:
        world[0].run(["SET", key, 1], ["SET", f"other:{key}", 1])
        call(world[0], ["SET", f"any:{key}", 1], db=3)
    assert change(world, Place((b"rq:",), (3,), 0)) == [{"prefixes": ["rq:"], "databases": [3], "slot": 0, "shard": 0}]
    for shard in (1, 2):
        world.add(shard)
        world.finish()
    assert all(servers(world, key) == servers(world, f"any:{key}", 3) == [0] for key in KEYS)
    assert (sum(sizes(world)), min(sizes(world)) > 0, sizes(world, 3)) == (60, True, [30, 0, 0])


def test_the_keys_deadlines_and_history_of_a_rule_move_with_its_slot_only(world):
    change(world, Place(*RQ, 1))
    for group in world.groups:
        History.keep(group.machine.keyspace, 0, b"rq:", 10**6, 10**6)
        group.run(["DEL", "nothing"])
    for key in KEYS:
        write(world, "SET", key, 1, "EX", 1000)
    write(world, "DEL", KEYS[0])

    def versions():
        return [
            sum(rule.versions for rule in group.machine.keyspace.extensions[b"history"].rules(0))
            for group in world.groups
        ]

    (rule,) = change(world, MoveSlots(0, 0, 2))
    change(world, MoveSlots(rule["slot"] + 1, SLOTS - 1, 0))
    change(world, Rebalance(force=True))
    assert (sizes(world), versions()) == ([0, 29, 0], [0, 31, 0])
    assert world.change(Place(*RQ, 2)).keys == 29
    world.finish()
    assert (sizes(world), versions()) == ([0, 0, 29], [0, 0, 31])
    (rule,) = change(world, Remove(2))
    assert sizes(world)[rule["shard"]] == sum(sizes(world)) == 29
    assert all(b"99" in bytes(str(write(world, "TTL", key)), "ascii") for key in KEYS[1:])


@pytest.mark.parametrize(("names", "db"), [(RQ, 0), (THIRD, 3)])
def test_requests_under_a_rule_take_one_entry(world, names, db):
    change(world, Place(*names, 2))
    call(world[2], ["RPUSH", "rq:queue", 7, 8], db=db)
    call(world[2], ["EVAL", START_JOB, 1, "rq:queue"], db=db)
    call(world[2], ["MSET", "rq:a", 1, "rq:b", 2], ["RENAME", "rq:a", "rq:c"], db=db, kind=TXN)
    call(world[2], ["EVAL", "return redis.call('DEL', unpack(redis.call('KEYS', 'rq:b*')))", 1, "rq:queue"], db=db)
    assert sorted(world[2].machine.keyspace[db].keys()) == [b"rq:c", b"rq:job:7", b"rq:queue"]


def test_other_keys_are_reached_through_the_coordinator(world):
    change(world, Place(*RQ, 2))
    far = scripts.key_on(world, 0)
    script = "redis.call('SET', ARGV[1], 1); return redis.call('INCR', 'rq:' .. redis.call('GET', KEYS[1]))"
    assert scripts.run(world, ["MSET", "rq:a", "b", far, 0]) == b"OK"
    assert scripts.run(world, ["EVAL", script, 1, "rq:a", far]) == 1
    assert scripts.run(world, ["RENAME", far, "rq:c"]) == b"OK"
    assert scripts.run(world, ["MGET", "rq:b", "rq:c", far]) == [b"1", b"1", None]
    assert sizes(world) == [0, 0, 3]


def test_a_placed_database_is_not_used_with_another(world):
    change(world, Place(*THIRD, 1))
    key = next(key for key in KEYS if servers(world, key) == [1])
    for db in (0, 3):
        call(world[1], ["SET", key, db], db=db)
    select = ["EVAL", "redis.call('SELECT', 0); redis.call('DEL', KEYS[1])", 1, key]
    for argv in (["MOVE", key, 0], ["COPY", key, key, "DB", 0, "REPLACE"], ["SWAPDB", 3, 0], select):
        assert "cannot be used in one" in str(call(world[1], argv, db=3)), argv
    assert "cannot be used in one" in str(call(world[1], ["DEL", key], ["SELECT", 0], ["DEL", key], db=3, kind=TXN))
    assert "cannot be used in one" in str(scripts.run(world, ["DEL", key], ["SELECT", 3], ["DEL", key]))
    assert [world[1].machine.keyspace[db].get(key.encode()) for db in (0, 3)] == [b"0", b"3"]


def test_keys_that_would_be_stranded_refuse_a_change_until_one_shard_has_them_all(world):
    for key in KEYS:
        write(world, "SET", key, 1)
    for request in (Place(*RQ, 1), Unplace(*RQ)):
        revision = world.status()["revision"]
        with pytest.raises(RaftKVError, match=r"holds the key 'rq:\d+' of database 0.*slots 0-16383 to shard 1"):
            world.change(request)
        assert world.status()["revision"] == revision
        change(world, MoveSlots(0, SLOTS - 1, 1))
        rules = change(world, request)
        change(world, Rebalance())
        assert (sizes(world) == [0, 30, 0]) == bool(rules) == isinstance(request, Place)
        assert all(b"1" in bytes(str(write(world, "EXISTS", key)), "ascii") for key in KEYS)


def test_a_compaction_rule_that_would_end_refuses_a_change(world):
    change(world, Place(*RQ, 1))
    for argv in (["TS.CREATE", "rq:raw"], ["TS.CREATE", "rq:sum"]):
        write(world, *argv)
    assert not isinstance(write(world, "TS.CREATERULE", "rq:raw", "rq:sum", "AGGREGATION", "sum", 10), CommandError)
    change(world, MoveSlots(0, SLOTS - 1, 1))
    with pytest.raises(RaftKVError, match="compaction rule from 'rq:raw' to 'rq:sum' in database 0 would end"):
        world.change(Unplace(*RQ))
    write(world, "TS.DELETERULE", "rq:raw", "rq:sum")
    assert not change(world, Unplace(*RQ))


def once(group, key, name, window_s):
    """Increment a key under an idempotency key, and return the reply."""
    options = {"database": 0, "proto": 2, "window_ms": 1000 * window_s, "capacity": 1 << 20}
    return bytes(group.apply(idempotent_group(b"", name, b"", [encoded(["INCR", key])], **options))[2])


def test_an_idempotency_key_that_a_retry_would_miss_refuses_a_change(world):
    key = next(key for key in KEYS if servers(world, key) == [2])
    once(world[2], key, b"long", 5)
    once(world[2], key, b"short", 0)
    write(world, "DEL", key)
    with pytest.raises(RaftKVError, match="shard 2 holds idempotency keys"):
        world.change(Place(*RQ, 1, force=True))
    world.wait(5)
    world.change(Place(*RQ, 1))
    once(world[2], key, b"late", 5)
    write(world, "DEL", key)
    assert world.finish()["placed"] == []


@pytest.mark.parametrize("is_sharded", [False, True])
def test_slots_stay_until_the_idempotency_keys_from_before_a_change_have_left_their_window(is_sharded):
    world = World(spares=1)
    if is_sharded:
        world.add(1)
        world.finish()
        change(world, MoveSlots(0, SLOTS - 1, 0))
    key = next(key for key in KEYS if key_slot(key.encode()) > 12_000)
    first = once(world[0], key, b"name", 8)
    change(world, Place(*RQ, 0))
    state, other = world[0].machine.components[PLACEMENT], StateMachine()
    other.components[PLACEMENT].restore(state.packed(), other.keyspace)
    assert other.components[PLACEMENT].unmovable_until_ms == state.unmovable_until_ms
    world.change(MoveSlots(8192, SLOTS - 1, 1)) if is_sharded else world.add(1)
    world.wait(5)
    assert once(world[0], key, b"name", 8) == first
    assert "before the placement rules changed" in " ".join(world.status()["errors"])
    world.finish()


@pytest.mark.parametrize("seed", range(6))
def test_no_key_has_two_owners_or_is_lost_while_rules_change_under_writes_and_elections(seed):
    world, rng, written = World(shards=3, size=2), Random(seed), set()
    world.wait(1)
    for request in (Place(*RQ, 1), Unplace(*RQ)):
        if isinstance(request, Unplace) and not world.status()["placed"]:
            break
        for key in written:
            write(world, "DEL", key)
        written, write_at = set(), rng.randrange(12)
        world.change(request)
        for step in range(10_000):
            owners = {key: servers(world, key) for key in KEYS[:8]}
            assert max(map(len, owners.values())) <= 1
            if world[0].state.directory.placing is UNSET:
                break
            if step == write_at and owners[key := rng.choice(KEYS[:8])]:
                write(world, "SET", key, 1)
                written.add(key)
            if step < 40 and rng.random() < 0.05:
                group = rng.choice(world.groups)
                group.elect(rng.choice(group.nodes).node_id)
            world.wait(0.002 if step < 60 else 0.05)
        world.finish()
        assert all(world[servers(world, key)[0]].machine.keyspace[0].get(key.encode()) for key in written)
        assert sum(sizes(world)) == len(written)


def test_a_key_that_appears_after_the_first_check_withdraws_the_rule(world):
    key = next(key for key in KEYS if servers(world, key) == [2])
    world.change(Place(*RQ, 1))
    world[2].run(["SET", key, 1])
    assert world.finish()["placed"] == []
    assert (servers(world, key), "placement change withdrawn" in world.events) == ([2], True)


def test_a_change_waits_for_a_shard_that_is_down_and_its_cut_is_inconsistent(world):
    world.change(Place(*RQ, 1))
    world.unreachable.add("c2")
    world.wait(8)
    assert "rules cannot change yet: shard 2" in " ".join(world.status()["errors"])
    assert {item.ahead for item in conflicts({group.index: progress_of(group.machine) for group in world.groups})} == {
        0
    }
    with pytest.raises(RaftKVError, match="rules are changing"):
        world.change(Rebalance())
    world.change(Cancel())
    world.unreachable.clear()
    assert world.finish()["placed"] == []
    assert not [*conflicts({group.index: progress_of(group.machine) for group in world.groups})]


def test_the_keys_of_a_frozen_rule_are_not_evicted(world):
    (rule,) = change(world, Place(*RQ, 1))
    world[1].run(*(["SET", key, 1, "EX", 100] for key in KEYS))
    world[1].apply(orders.order_group(orders.Freeze(rule["slot"], rule["slot"], 2)))
    databases = world[1].machine.keyspace.databases
    assert all(databases[0].is_pinned(key.encode()) for key in KEYS)
    assert not any(any(in_common_order(databases, Random(0), 99, expiring=expiring)) for expiring in (False, True))


def test_rules_are_in_snapshots_and_digests_only_once_used(world):
    assert world[1].machine.components[PLACEMENT].packed() == b""
    change(world, Place((b"a", b"b"), (3,), 1))
    state, other = world[1].machine.components[PLACEMENT], StateMachine()
    other.components[PLACEMENT].restore(state.packed(), other.keyspace)
    assert other.keyspace.placement.rules == world[0].state.directory.placement
    assert other.components[PLACEMENT].checksum == state.checksum != 0


def test_bad_rules_and_old_shards_are_refused(world):
    change(world, Place((b"rq:",), (3,), 1))
    for request, message in (
        (Place((b"r",), (), 1), "overlap"),
        (Place((), (3, 4), 1), "already has a rule"),
        (Place((b"x",), (), 7), "no slot"),
        (Place(tuple(b"%d:" % number for number in range(63)), (), 1), "at most 64"),
        (Unplace((b"x",), ()), "no rule"),
    ):
        with pytest.raises(RaftKVError, match=message):
            world.change(request)
    with pytest.raises(RaftKVError, match="need cluster version 11"):
        world.add(world.start(version=V10).index)
    mixed = World()
    mixed.add(mixed.start(version=V10).index)
    mixed.finish()
    with pytest.raises(RaftKVError, match="all members of shard 1"):
        mixed.change(Place(*RQ, 0))


def test_rules_outlast_unsharding_and_can_change_before_the_next_add():
    world = World(shards=2, spares=1)
    world.wait(1)
    change(world, Place(*RQ, 1))
    for key in KEYS:
        write(world, "SET", key, 1)
    world.change(Remove(1))
    assert not world.finish()["enabled"]
    change(world, Place((b"more:",), (), 0))
    for key in KEYS:
        world[0].run(["SET", f"more:{key}", 1])
    world.add(2)
    assert [rule["prefixes"] for rule in world.finish()["placed"]] == [["rq:"], ["more:"]]
    assert sizes(world) == [2 * len(KEYS), 0, 0]
    change(world, Place((b"last:",), (), 2))
    assert servers(world, "last:key") == [2]


def test_only_buckets_and_channels_go_by_the_hash_slot():
    """Anything else must use ``keyspace.placement``, or it would look for a placed key on the wrong shard."""
    root = Path(raftkv.__file__).parent
    files = [path for part in ("machine", "server", "hooks") for path in (root / part).rglob("*.py")]
    assert {str(path.relative_to(root)) for path in files if re.search(r"\bkey_slot\b", path.read_text())} == {
        "server/analytics/slot_spans.py",
        "server/commands/cluster.py",
        "server/connections/redirector.py",
        "server/connections/routing.py",
        "server/connections/connection.py",  # in eventual databases
        "server/handover.py",
        "server/http_api/key_search.py",
        "server/memory/eviction_function.py",
        "server/proxy/beside_transaction.py",
        "server/proxy/spanning.py",
        "server/proxy/subscriptions.py",
        "server/shards/transactions/calls.py",
        "server/shards/transactions/splitting.py",
        "server/tracking.py",
    }


@pytest.mark.parametrize("split", [split_by_shard, plain_proxy.split_by_shard])
def test_a_pipeline_is_split_by_the_slots_of_rules(split):
    owners, table, placed = owner_table([(5, 5, 1)]), {b"MGET": 1 | 1 << 8}, ((b"rq:", 5),)
    commands = [[b"MGET", b"rq:a", b"rq:{b}"], [b"MGET", b"rq"]]
    assert key_slot(b"rq") != 5
    _, parts = split(encode_commands(commands), 2, owners, table, placed)
    assert parts == [(1, encode_commands(commands[:1]), 1), (0, encode_commands(commands[1:]), 1)]
    assert split(encode_commands([[b"MGET", b"rq:{b}", b"b"]]), 1, owners, table, placed) is None
