"""History in a sharded cluster: shared rules, and versions that move with their slots."""

import random

import pytest

from raftkv.history.moves import MovedVersions
from raftkv.history.state import History
from raftkv.history.versions import VALUE, Version
from raftkv.machine.catalog import catalog_group
from raftkv.machine.full_digest import full_digest
from raftkv.machine.shards import orders
from raftkv.serialization import encode_msgpack
from raftkv.store.slots import key_slot
from raftkv.versions import V9
from tests.unit.machine.shard_machines import DIRECTORY, SLOT, ShardMachine, code_of

START_MS = 1_800_000_000_000


class Cluster:
    """Three shards with one clock, which advances at each step."""

    def __init__(self, rule="HISTORY.KEEP ''", first=None):
        self.shards = [first or ShardMachine(0), ShardMachine(1), ShardMachine(2)]
        self.now_ms = START_MS + 1000
        self.tick()
        self.define(rule)

    def tick(self, ms=10):
        self.now_ms += ms
        for shard in self.shards:
            shard.now_ms = self.now_ms

    def define(self, line, numbers=(1, 2)):
        reply = self.shards[0].define(line)
        for number in numbers:
            for order in self.shards[0].machine.catalog.content().orders_after(None):
                assert isinstance(self.shards[number].apply(catalog_group(order)), int)
        self.tick()
        return reply

    def owner(self, key):
        slot = key_slot(key.encode())
        return next(shard for shard in self.shards if shard.shards.map.owner(slot) == shard.shards.number)

    def write(self, key, line):
        self.owner(key).run(line)
        self.tick()
        return self.now_ms - 10

    def move(self, key, number):
        self.owner(key).move(self.shards[number], key_slot(key.encode()))
        self.tick()

    def at(self, key, time_ms):
        return self.owner(key).read(f"HISTORY.AT TIME {time_ms} GET {key}")

    def rule(self, number):
        return History.find(self.shards[number].machine.keyspace).rules(0)[0]


def test_rules_are_added_changed_and_dropped_on_every_shard():
    cluster = Cluster("HISTORY.KEEP k: AGE 5")
    cluster.define("HISTORY.KEEP k: BYTES 5000")
    assert [(cluster.rule(at).age_ms, cluster.rule(at).max_bytes) for at in range(3)] == [(5000, 5000)] * 3
    assert "changes every shard" in cluster.shards[1].error("HISTORY.DROP k:")
    assert cluster.define("HISTORY.DROP k:") == 1
    assert not any(shard.machine.keyspace.extensions for shard in cluster.shards)


def test_a_shard_at_version_9_refuses_the_rules():
    old = ShardMachine()
    old.version = V9
    old.order(orders.Enlist(1, DIRECTORY))
    *_, copy = Cluster().shards[0].machine.catalog.content().orders_after(None)
    assert "history, new schemas" in str(old.apply(catalog_group(copy)))


def test_versions_from_before_sharding_move_to_a_new_shard_and_keep_their_order():
    first = ShardMachine()
    first.now_ms = START_MS
    first.run("HISTORY.KEEP ''")
    for first.now_ms, value in ((START_MS + 10, 1), (START_MS + 20, 2), (START_MS + 20, 3)):
        first.run(f"SET a {value}")
    first.order(orders.Enlist(0, DIRECTORY))
    cluster = Cluster(first=first)
    cluster.move("a", 1)
    assert [cluster.at("a", START_MS + ms) for ms in (-1, 5, 10, 20)] == ["TOOOLD", None, b"1", b"3"]
    shard = cluster.shards[1]
    indexes = [version[b"index"] for version in shard.read("HISTORY.LIST a")]
    assert [shard.read(f"HISTORY.AT INDEX {index} GET a") for index in indexes] == [b"3", b"2", b"1"]
    assert len(shard.read(f"HISTORY.LIST a BEFORE {indexes[0]}")) == 2
    assert shard.run(f"HISTORY.REVERT INDEX {indexes[1]} KEY a", "GET a")[1] == b"2"
    assert (first.read(f"HISTORY.AT TIME {START_MS + 10} GET a"), cluster.rule(0).bytes) == ("WRONGSHARD", 0)


@pytest.mark.parametrize("line", ["AT INDEX 2 GET a", "LIST a BEFORE 2", "REVERT INDEX 2 KEY a"])
def test_a_log_index_is_refused(line):
    assert "use a time, or an index from HISTORY.LIST" in Cluster().shards[0].error(f"HISTORY.{line}")


def test_a_key_that_expires_during_its_move_gets_its_last_version_on_the_target():
    cluster = Cluster()
    source, target, _ = cluster.shards
    written = cluster.write("a", "SET a 1 PX 50")
    source.freeze()
    give = source.stage(target)
    cluster.tick(100)
    source.finish(target, give)
    assert [version[b"cause"] for version in target.read("HISTORY.LIST a")] == [b"expired", b"set"]
    assert [cluster.at("a", written + ms) for ms in (49, 51)] == [b"1", None]


def test_slots_from_a_shard_that_did_not_record_them_have_no_past():
    cluster = Cluster("HISTORY.KEEP other")
    cluster.move("a", 1)
    cluster.define("HISTORY.KEEP a", numbers=[2])
    written = cluster.write("a", "SET a 1")
    cluster.move("a", 2)
    assert [cluster.at("a", written), cluster.at("a", cluster.now_ms - 1)] == ["TOOOLD", b"1"]


@pytest.mark.parametrize(
    "record",
    [
        (b"history", encode_msgpack(MovedVersions(0, b"", 0, 0, [Version(b"b", 1, 1, b"set", VALUE)]))),
        (b"history", encode_msgpack(MovedVersions(0, b"", 0, 0, [Version(b"a", 1, 1, b"set", VALUE, 99)]))),
        (b"history", b"\xc1"),
        (b"hooks", b""),
        (b"unknown", b""),
    ],
)
def test_damaged_versions_are_not_staged(record):
    part = encode_msgpack(([], {}, [record]))
    assert code_of(Cluster().shards[1].order(orders.Stage(0, 1, SLOT, SLOT, 0, part))) == "ERR"


@pytest.mark.parametrize("limit", [4000, 1 << 20])
@pytest.mark.parametrize("seed", range(3))
def test_reads_of_the_past_match_a_model_while_slots_move(seed, limit):
    rng, cluster, keys = random.Random(seed), Cluster(f"HISTORY.KEEP '' BYTES {limit}"), "abcdef"
    values, past = dict.fromkeys(keys), []
    for step in range(120):
        key = rng.choice(keys)
        if rng.random() < 0.25:
            cluster.move(key, (cluster.owner(key).shards.number + rng.choice([1, 2])) % 3)
            continue
        values[key] = None if rng.random() < 0.3 else b"%d" % step
        past.append((cluster.write(key, f"DEL {key}" if values[key] is None else f"SET {key} {step}"), dict(values)))
    for number, shard in enumerate(cluster.shards):
        rule, digest = cluster.rule(number), full_digest(shard.machine)
        accounts = rule.bytes, rule.past_bytes, rule.versions, rule.checksum, list(rule.slot_bytes())
        shard.restart()
        rule = cluster.rule(number)
        assert (rule.bytes, rule.past_bytes, rule.versions, rule.checksum, rule.slot_bytes()) == accounts
        assert full_digest(shard.machine) == digest
    answers = [(cluster.at(key, time_ms), then[key]) for time_ms, then in past for key in keys]
    assert all(found in {expected, "TOOOLD"} for found, expected in answers)
    assert all(found == expected for found, expected in answers[-len(keys) :])
    assert any(found == "TOOOLD" for found, _ in answers) == (limit == 4000)
