"""A leader elected with many entries of earlier terms commits them with its no-op entry, without reading each."""

from __future__ import annotations

import types
from random import Random

import pytest

from chaos.disk import Disk
from persistence.snapshots import SnapshotStore
from persistence.wal import Log, LogOptions
from raftkv.consensus.core import Timing
from raftkv.consensus.membership.configuration import Configuration, Member
from raftkv.consensus.replica import CompactionPolicy, Replica

ENTRIES = 5000


class Counted(Log):
    reads = 0

    def entry(self, index):
        self.reads += 1
        return super().entry(index)

    def entries(self, low, count, bytes_max=1 << 60):
        found = super().entries(low, count, bytes_max)
        self.reads += len(found)
        return found

    def request_sync(self):
        self.sync()


class Machine:
    applied = 0

    def apply(self, _index, _entry):
        self.applied += 1

    dump = load = stage = adopt = None
    """Unused, because these tests take no snapshots."""


@pytest.fixture
def replica():
    disk = Disk(Random(1))
    disk.make_dir("data")
    log = Counted.open("data/log", LogOptions(segment_bytes=1 << 20, preallocate=False), disk)
    log.set_hard_state(1, None)
    for index in range(1, ENTRIES + 1):
        log.append(index, 1, b"\0entry")
    log.sync()
    now = [100.0]
    made = Replica(
        "n1",
        Configuration.of([Member("n1", "x:1")]),
        log=log,
        store=SnapshotStore("data/snapshots", disk),
        writer=types.SimpleNamespace(running=False, poll=lambda: None),
        machine=Machine(),
        wire=types.SimpleNamespace(send=lambda *_: False),
        monotonic=lambda: now[0],
        wall_ms=lambda: 1,
        rng=Random(1),
        timing=Timing(),
        compaction=CompactionPolicy(),
        snapshot_file=__file__,
    )
    log.reads = 0
    made.now = now
    return made


def test_each_entry_is_read_once_to_apply_it(replica):
    log, machine = replica.core.log, replica.machine
    most = 0
    for _ in range(1000):
        before = log.reads
        replica.now[0] += 0.01
        replica.tick()
        most = max(most, log.reads - before)
    assert (replica.core.applied, replica.core.halted) == (log.last_index, "")
    assert machine.applied == ENTRIES - 1  # the engine treats a log's first entry as its own no-op
    assert log.reads < ENTRIES * 1.2
    assert most < 200  # every tick is short, including the one that elects the leader


def test_a_leader_without_followers_sets_no_timer_to_announce_commits(replica):
    timers = []
    replica.replication.on_flush_due = timers.append
    while replica.core.applied < ENTRIES:
        replica.now[0] += 0.01
        replica.tick()
    assert (replica.core.is_leader, timers) == (True, [])
