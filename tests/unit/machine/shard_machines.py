"""State machines that are shards of one cluster, driven without a server."""

import shlex
from random import Random

from raftkv.errors import CommandError
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.catalog import Run, catalog_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import orders
from raftkv.machine.shards.directory import Directory, Shard
from raftkv.machine.shards.transfer import pack_slots
from raftkv.protocol.encoder import encode_commands
from raftkv.store.slots import key_slot
from raftkv.versions import LATEST

DIRECTORY = Directory(1, (Shard(0, "a"), Shard(1, "b"), Shard(2, "c")))
SLOT = key_slot(b"a")


def words(line):
    return [word.encode() for word in shlex.split(line)]


def group_of(*lines, kind=PLAIN, database=0, **fields):
    return Group(kind, database, len(lines), encode_commands([*map(words, lines)]), **fields)


def code_of(reply):
    return reply.code if isinstance(reply, CommandError) else reply


class ShardMachine:
    def __init__(self, number=None, directory=DIRECTORY):
        self.machine, self.now_ms, self.version = StateMachine(), 1000, LATEST
        if number is not None:
            self.order(orders.Enlist(number, directory))

    @property
    def shards(self):
        return self.machine.shards

    def apply(self, group):
        return self.machine.apply(self.machine.index + 1, header(self.now_ms, self.version) + encode_group(group))[0]

    def order(self, order):
        return self.apply(orders.order_group(order))

    def run(self, *lines, **fields):
        result = self.apply(group_of(*lines, **fields))
        return [*map(code_of, result)] if isinstance(result, list) else code_of(result)

    def define(self, line):
        """Run a cluster-wide command, as shard 0 does, or log a copy of its result."""
        home = self if self.shards.number == 0 else ShardMachine(0)
        reply = home.apply(catalog_group(Run(0, words(line))))
        for order in () if home is self else home.machine.catalog.content().orders_after(None):
            self.apply(catalog_group(order))
        return code_of(reply)

    def error(self, line, **fields):
        (reply,) = self.apply(group_of(line, **fields))
        assert isinstance(reply, CommandError), reply
        return str(reply)

    def read(self, line):
        return code_of(self.machine.read(0, [words(line)], self.now_ms, Random(0))[0])

    def restart(self):
        chunks, self.machine = [*self.machine.dump()], StateMachine()
        self.machine.load(chunks)

    def freeze(self, target=1, slot=SLOT):
        return self.order(orders.Freeze(slot, slot, target))

    def stage(self, target):
        """Stage the open move on ``target``, and return the order that commits it."""
        move = self.shards.outgoing
        parts = [*pack_slots(self.machine, move.first, move.last)]
        for at, part in enumerate(parts):
            staged = target.order(orders.Stage(self.shards.number, move.id, move.first, move.last, at, part))
            assert isinstance(staged, int), staged
        return orders.Give(move.id, len(parts))

    def take_order(self):
        move = self.shards.outgoing
        return orders.Take(self.shards.number, move.id, move.first, move.last, move.epoch, move.stamp_ms, move.parts)

    def finish(self, target, give):
        results = [self.order(give), target.order(self.take_order()), self.order(orders.Done(give.move))]
        assert all(isinstance(result, int) for result in results), results

    def move(self, target, slot=SLOT):
        self.freeze(target.shards.number, slot)
        self.finish(target, self.stage(target))
