"""Recovery of the log and the snapshots of eventual databases."""

from __future__ import annotations

from random import Random

import pytest

import raftkv.commands  # noqa: F401 -- fills the table
from persistence.snapshots import SnapshotMeta
from persistence.wal import LogOptions
from raftkv.commands.registry import Context
from raftkv.eventual.disk_format import VERSION, dump, encode_entry
from raftkv.eventual.runner import EventualRunner
from raftkv.eventual.store import Store
from raftkv.eventual.timestamps import REPLICA_BYTES
from raftkv.offline.eventual import SNAPSHOTS, TERM, recover

DATABASE = 1


class Node:
    def __init__(self, directory, life):
        self.store = Store(bytes([life]) * REPLICA_BYTES, lambda: 1_700_000_000_000 + life)
        self.log, self.snapshots, _ = recover(self.store, directory, LogOptions(segment_bytes=1 << 20), None)
        self.store.format = VERSION
        self.view = self.store.open(DATABASE)

    def increment(self):
        self.run(b"INCR", b"n")

    def run(self, *argv):
        operations = []
        runner = EventualRunner(self.store, operations.extend, strict=True)
        runner.run(Context(self.store.keyspace, DATABASE, 0), [list(argv)])
        runner.finish(DATABASE)
        self.log.append(self.log.last_index + 1, TERM, encode_entry([record for _, _, record in operations]))

    def snapshot(self):
        writer = self.snapshots.begin(SnapshotMeta(self.log.last_index, TERM, b""))
        for chunk in dump(self.store):
            writer.write(chunk)
        writer.commit()


@pytest.mark.parametrize("surviving", [0, 1, 4, 5])
def test_writes_survive_after_a_power_cut_left_the_log_shorter_than_the_snapshot(tmp_path, surviving):
    node = Node(tmp_path, life=1)
    for _ in range(5):
        node.increment()
    node.snapshot()
    node.log.truncate_from(surviving + 1)
    node.log.close()

    node = Node(tmp_path, life=2)
    node.increment()
    node.log.close()

    node = Node(tmp_path, life=3)
    node.log.close()
    assert node.view.get(b"n") == b"6"


def test_a_damaged_snapshot_leaves_nothing_behind_in_the_store(tmp_path):
    node = Node(tmp_path, life=1)
    node.run(b"SET", b"n", b"1")
    node.snapshot()
    rng = Random(1)
    node.run(b"RPUSH", b"list", *(rng.randbytes(10_000) for _ in range(400)))
    node.snapshot()
    node.log.close()
    newest = max((tmp_path / SNAPSHOTS).glob("*.snap"))
    newest.write_bytes(newest.read_bytes()[:-100_000])

    node = Node(tmp_path, life=2)
    node.log.close()
    assert (node.view.get(b"n"), len(node.view.get(b"list"))) == (b"1", 400)
