"""Replicas of eventual databases without a network: a test says who hears what, and when."""

from __future__ import annotations

from random import Random

from chaos.sim import eventual as sim
from chaos.sim.eventual import DATABASE, Wall, plain
from raftkv.commands.registry import Context
from raftkv.eventual.operations import decode_operation, decode_row, encode
from raftkv.eventual.shards import SHARDS
from raftkv.eventual.states import merge, rows_of
from raftkv.protocol.encoder import encode_command

__all__ = ["DATABASE", "Node", "Wall", "assert_digests_are_current", "plain"]


class Node(sim.Node):
    """``log`` has all operations that are known here, in the order in which they came."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.log = []
        self.raws = []

    def answer(self, keyspace, runner, pipeline):
        """The replies to many commands at once, of this node and of a plain database."""
        self.store.keyspace.now_ms = keyspace.now_ms = self.store.clock.now_ms
        self.commands += 1
        raw = b"".join(encode_command([word.encode() for word in one]) for one in pipeline)
        found = []
        for mine, one in ((self.store.keyspace, self.runner), (keyspace, runner)):
            context = Context(mine, DATABASE, self.commands, Random(self.commands))
            found.append(one.answer(context, raw, len(pipeline), 3, 1 << 20))
        self.runner.finish(DATABASE)
        return found

    def tell(self, told):
        self.raws += [raw for _, _, raw in told]
        self.log += [decode_operation(raw) for _, _, raw in told]

    # ---------------------------------------------------------------- the others
    def hear(self, other, most=1 << 30):
        """Operations that ``other`` knows, in its order, as they would come over a link."""
        for operation in list(other.log):
            if not most:
                return
            copy = decode_operation(encode(operation))
            assert copy == operation
            if operation.needs(self.store.seen[operation.place]) is not None:
                assert other.partial, "what an operation takes the place of comes before it"
                continue
            if self.take(copy):
                self.log.append(operation)
                most -= 1

    def take(self, operation):
        """Every other node by the way for many."""
        if self.name % 2:
            at, told = self.store.receive_strings([encode(operation)], 0, None, self.wall.ms + 60_000)
            if at:
                return bool(told)
        return self.store.receive(operation)

    partial = False

    def copy_shards(self, other, shards=range(SHARDS)):
        """States of whole shards, in place of operations."""
        for shard in shards:
            if other.store.seen[shard]:
                rows = [decode_row(row) for row in rows_of(other.store, shard)]
                merge(self.store, shard, rows, dict(other.store.seen[shard]))


def assert_digests_are_current(node):
    """The incremental digests equal those of a store that is built from this one's state."""
    copy = Node(node.wall)
    copy.copy_shards(node)
    assert copy.store.views[DATABASE].digests == node.store.views[DATABASE].digests
