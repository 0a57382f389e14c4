"""Moves of slots between state machines, and the commands that a shard refuses."""

from random import Random

from raftkv.errors import CommandError
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import orders
from raftkv.machine.shards.directory import Directory, Shard
from raftkv.machine.shards.transfer import pack_slots
from raftkv.protocol.encoder import encode_commands
from raftkv.store.slots import key_slot
from raftkv.versions import LATEST

DIRECTORY = Directory(1, (Shard(0, "a"), Shard(1, "b")))
SLOT = key_slot(b"a")


class ShardMachine:
    def __init__(self, number):
        self.machine, self.now_ms = StateMachine(), 1000
        self.order(orders.Enlist(number, DIRECTORY))

    def apply(self, group):
        return self.machine.apply(self.machine.index + 1, header(self.now_ms, LATEST) + encode_group(group))[0]

    def order(self, order):
        return self.apply(orders.order_group(order))

    def run(self, *lines, kind=PLAIN):
        result = self.apply(Group(kind, 0, len(lines), encode_commands([line.encode().split() for line in lines])))
        return [*map(code_of, result)] if isinstance(result, list) else code_of(result)

    def read(self, line):
        return code_of(self.machine.read(0, [line.encode().split()], self.now_ms, Random(0))[0])

    def restart(self):
        chunks, self.machine = [*self.machine.dump()], StateMachine()
        self.machine.load(chunks)


def code_of(reply):
    return reply.code if isinstance(reply, CommandError) else reply


def test_a_slot_moves_with_its_deadlines_and_has_at_most_one_owner_at_each_step():
    source, target = ShardMachine(0), ShardMachine(1)
    source.run("SET a 1 PX 500", "RPUSH {a}list x y", "SET b 2")
    move = source.order(orders.Freeze(SLOT, SLOT, 1))
    source.restart()
    assert (source.run("SET a 2", "GET a", "GET b"), source.read("GET a")) == (["WRONGSHARD", "WRONGSHARD", b"2"], b"1")
    (part,) = pack_slots(source.machine.keyspace, SLOT, SLOT)
    target.order(orders.Stage(0, move, SLOT, SLOT, 0, part))
    target.restart()
    assert [source.run("FLUSHALL"), target.run("FLUSHALL"), target.read("GET a")] == [*[["TRYAGAIN"]] * 2, "WRONGSHARD"]
    source.now_ms = 1200
    source.order(orders.Give(move, 1))
    assert (code_of(source.order(orders.Abort(move))), source.read("GET a")) == ("ERR", "WRONGSHARD")
    given = source.machine.shards.outgoing
    take = orders.Take(0, move, SLOT, SLOT, given.epoch, given.stamp_ms, 1)
    target.order(take)
    assert target.run("PTTL a", "LPOP {a}list") == [300, b"x"]
    target.order(take)
    source.order(orders.Done(move))
    assert (target.read("LLEN {a}list"), source.read("DBSIZE"), source.machine.shards.outgoing) == (1, 1, None)


def test_keys_of_several_slots_are_refused_before_anything_changes():
    shard = ShardMachine(0)
    assert shard.run("MSET a 1 b 2", "MSET a 1 {a}2 b") == ["CROSSSLOT", "OK"]
    assert shard.run("SET a 5", "SET b 5", kind=TXN) == "CROSSSLOT"
    assert (shard.read("GET a"), shard.read("GET b")) == (b"1", None)
