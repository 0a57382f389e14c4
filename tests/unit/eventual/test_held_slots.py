"""What one member serves, keeps and hands over in a spread database."""

from contextlib import suppress

import pytest
from hypothesis import given
from msgspec.structs import replace

from chaos.sim.variants.eventual import DATABASE, Node, WallClock
from raftkv.errors import RaftKVError
from raftkv.eventual.held_slots import HeldSlots, decode_slots
from raftkv.eventual.replication import EventualReplicator, Limits
from raftkv.machine.shards import orders
from raftkv.store.slots import SLOTS
from tests.unit.machine.shard_machines import DIRECTORY, SLOT, ShardMachine, code_of
from tests.unit.persistence.test_decoders_fuzz import FUZZ, mutated, mutations

SPREAD = replace(DIRECTORY, revision=2, eventual=(DATABASE,), spread=(DATABASE,))
FORMAT_1 = b'{"format":1,"disk":"disk","index":3,"databases":{"1":[[0,15495],[1,1],[0,888]]}}'
"""Shard 0 has frozen the slot of the key "a". Every later release must read this."""


class Member(Node):
    def __init__(self, shard, saved=None, members=(("n1", "disk"),)):
        super().__init__(WallClock())
        self.saved, self.members, self.logged, self.synced = saved, dict(members), [], 0
        self.replicator = EventualReplicator(self.store, lambda *_: False, self.logged.extend, Limits())
        self.held = HeldSlots(
            self.runner,
            self.replicator,
            shard.machine,
            "n1",
            "disk",
            lambda: self.members,
            saved,
            lambda content: setattr(self, "saved", content),
            lambda: setattr(self, "synced", len(self.logged)),
        )
        self.held.refresh()

    def on_operations(self, records):
        self.replicator.publish(records)

    def ask(self, *words):
        self.held.select(DATABASE, writes=words[0] != "GET")
        return code_of(self.run(*words))


def spread_shard(number=0):
    shard = ShardMachine(number)
    shard.order(orders.SetDirectory(SPREAD))
    return shard


def test_a_restarted_member_keeps_a_slot_frozen_until_its_log_has_caught_up():
    shard = spread_shard()
    member = Member(shard)
    assert member.ask("INCR", "a") == 1
    shard.freeze()
    assert [member.ask("INCR", "a"), member.ask("GET", "a"), member.ask("FLUSHDB")] == ["WRONGSHARD", b"1", "TRYAGAIN"]
    assert member.saved == FORMAT_1

    replaying = ShardMachine()
    member = Member(replaying, FORMAT_1)
    assert [member.ask("INCR", "a"), member.ask("INCR", "b")] == ["CLUSTERDOWN", 1]
    replaying.order(orders.Enlist(0, DIRECTORY))
    replaying.order(orders.SetDirectory(SPREAD))
    assert member.ask("INCR", "a") == "WRONGSHARD"
    replaying.order(orders.Abort(replaying.freeze()))
    assert member.ask("INCR", "a") == 1


@pytest.mark.parametrize("saved", [None, FORMAT_1.replace(b':"disk"', b':"former"')])
@pytest.mark.parametrize("members", [{}, {"n1": "former"}])
def test_a_new_or_repaired_member_takes_no_write_before_it_has_applied_its_own_entry(saved, members):
    member = Member(spread_shard(), saved, members)
    assert member.held.refusal().code == "CLUSTERDOWN"
    with pytest.raises(RaftKVError, match="not joined"):
        member.held.confirm()
    member.members["n1"] = "disk"
    assert member.held.refusal() is None


def test_keys_are_installed_once_and_a_lagging_member_does_not_delete_those_that_return():
    shards = spread_shard(0), spread_shard(1)
    source, target = map(Member, shards)
    source.ask("RPUSH", "{a}list", 1, 2)
    source.ask("INCRBY", "{a}old", 5)
    source.ask("SET", "{a}expired", 1, "PX", 1)
    source.wall.ms += 5
    (operations,) = source.held.export([DATABASE], range(SLOTS), b"move-1")
    shards[0].move(shards[1])
    for _ in range(2):
        target.held.install(operations)
    assert target.synced == len(target.logged) == 2
    assert [target.ask("RPUSH", "{a}list", 3), target.ask("INCR", "{a}old")] == [3, 6]

    assert source.held.surveyed_ranges(DATABASE) == []
    source.held.drop(source.held.leftovers())
    assert source.held.surveyed_ranges(DATABASE) == [[0, SLOT - 1], [SLOT + 1, SLOTS - 1]]

    target.ask("SET", "a", "old")
    shards[1].move(shards[0])
    found = target.held.leftovers()
    source.ask("SET", "a", "new")
    target.replicator.adopt(*source.held.export([DATABASE], range(SLOTS), b"move-3"))  # as if from a peer
    target.held.drop(found)
    assert [key for _, key, _ in target.held.leftovers()] == [b"a"]


@FUZZ
@given(mutation=mutations)
def test_a_damaged_file_is_refused_or_covers_all_slots(mutation):
    with suppress(RaftKVError):
        assert all(len(states) == SLOTS for states in decode_slots(mutated(FORMAT_1, mutation))[1].values())
