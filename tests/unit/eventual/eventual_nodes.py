"""Replicas of eventual databases without a network. Each test decides which operations are delivered, and when."""

from __future__ import annotations

from random import Random

from chaos.sim.variants import eventual as sim
from chaos.sim.variants.eventual import DATABASE, WallClock, plain
from raftkv.commands.registry import Context
from raftkv.eventual.operations import decode_operation, decode_row, encode
from raftkv.eventual.states import merge, rows_of
from raftkv.eventual.stripes import STRIPES
from raftkv.protocol.encoder import encode_command

__all__ = ["DATABASE", "Node", "WallClock", "assert_digests_are_current", "plain"]


class Node(sim.Node):
    """A replica whose ``log`` has all operations that it has applied, in order."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.log = []
        self.raws = []

    def run_on_both(self, keyspace, runner, pipeline):
        """Run a pipeline on this node and on a plain database, and return both results."""
        self.store.keyspace.now_ms = keyspace.now_ms = self.store.clock.now_ms
        self.commands += 1
        raw = b"".join(encode_command([word.encode() for word in item]) for item in pipeline)
        found = []
        for mine, eventual_runner in ((self.store.keyspace, self.runner), (keyspace, runner)):
            context = Context(mine, DATABASE, self.commands, Random(self.commands))
            found.append(eventual_runner.run_encoded(context, raw, len(pipeline), 3, 1 << 20))
        self.runner.finish(DATABASE)
        return found

    def on_operations(self, operations):
        self.raws += [raw for _, _, raw in operations]
        self.log += [decode_operation(raw) for _, _, raw in operations]

    # ---------------------------------------------------------------- replication
    def replicate_from(self, other, limit=1 << 30):
        """Apply the operations of ``other`` in its order, as they would arrive over a link."""
        for operation in list(other.log):
            if not limit:
                return
            copy = decode_operation(encode(operation))
            assert copy == operation
            if operation.missing_dependency(self.store.seen[operation.target_stripe]) is not None:
                assert other.partial, "an operation must follow the writes that it supersedes"
                continue
            if self.apply_operation(copy):
                self.log.append(operation)
                limit -= 1

    def apply_operation(self, operation):
        """Apply one operation. Odd-numbered nodes try the fast path for strings first."""
        if self.name % 2:
            at, records = self.store.receive_strings([encode(operation)], 0, None, self.wall.ms + 60_000)
            if at:
                return bool(records)
        return self.store.receive(operation)

    def resolve_lifetimes(self, slowest_ms):
        """Log the operations for keys whose values were created concurrently, and return their number."""
        found = self.store.resolve_lifetimes({}, slowest_ms, 1 << 30)
        self.on_operations(found)
        return len(found)

    partial = False

    def copy_stripes(self, other, stripes=range(STRIPES)):
        """Merge the full stripe states of ``other``, instead of its operations."""
        for stripe in stripes:
            if other.store.seen[stripe]:
                rows = [decode_row(row) for row in rows_of(other.store, stripe)]
                merge(self.store, stripe, rows, dict(other.store.seen[stripe]))


def assert_digests_are_current(node):
    """Assert that the incremental digests equal those of a store rebuilt from the node's state."""
    copy = Node(node.wall)
    copy.copy_stripes(node)
    assert copy.store.views[DATABASE].digests == node.store.views[DATABASE].digests
