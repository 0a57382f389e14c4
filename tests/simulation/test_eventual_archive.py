"""A model of the archive of eventual databases: a restore has exactly the writes up to its time, or says that it may not."""

import base64
import json
from pathlib import Path

import pytest

from chaos.disk import Disk
from chaos.matrix.eventual import InlineWriter
from chaos.sim.variants.eventual import DATABASE, EventualSimulation, Member, Node, command, plain
from persistence.storage import Storage
from raftkv.backups.channel import DeletedError
from raftkv.backups.eventual import copy_eventual
from raftkv.backups.retention import Retention
from raftkv.config import Settings
from raftkv.errors import RaftKVError
from raftkv.eventual.disk_format import TimeLimit
from raftkv.eventual.operations import decode_operation
from raftkv.eventual.replication import EventualReplicator
from raftkv.eventual.store import Store
from raftkv.eventual.timestamps import ms_of
from raftkv.machine.lineage import Lineage
from raftkv.offline.eventual import TERM
from raftkv.offline.eventual_archive import EventualArchive
from raftkv.offline.eventual_restore import restored_store, store_at
from raftkv.offline.repository import Progress
from raftkv.server.eventual import open_storage
from raftkv.server.eventual.log_copier import CHECK_MS, LogCopier

SETTINGS = Settings(node_id="writer", cluster_id="c1", segment_bytes=1 << 20)
object.__setattr__(SETTINGS, "archive_base_s", 1)  # below the minimum, because a run lasts only seconds
ROUNDS = 16
GOLDEN = Path(__file__).parents[1] / "golden" / "repository-2-eventual.json"


def content(store, time_ms):
    store.keyspace.now_ms, view = time_ms, store.open(DATABASE)
    return {key: (plain(view.raw(key)), view.expire_at(key)) for key in list(view.keys())}


class World:
    """Three members write while one after another archives, and dies before its last round."""

    def __init__(self, seed, monkeypatch):
        self.operations, self.times, self.nodes, publish = [], [], {}, EventualReplicator.publish

        def record(replicator, records):
            self.operations += [(stamp, raw) for _, stamp, raw in records]
            publish(replicator, records)

        monkeypatch.setattr(EventualReplicator, "publish", record)
        monkeypatch.setattr(Node, "incarnations", 0)
        self.digests = []
        self.cluster = EventualSimulation(seed, drain_threshold=(10_000, 3)[seed % 2], chunk_cells=500)
        self.random, self.disk = self.cluster.random, Disk()
        self.storage = Storage(local=self.disk)
        self.disk.make_dir("archive")
        for name, member in self.cluster.members.items():
            self.disk.make_dir(name)
            node = self.nodes[name] = open_storage(SETTINGS, name, int, files=self.disk, make_writer=InlineWriter)
            node.retain_bytes, member.skew_ms = 1 << 30, self.random.randint(-20, 20)

    def run(self, *, faults):
        for number in range(ROUNDS):
            if faults:
                fault = self.random.choice([self.cluster.sever, self.cluster.heal, self.isolate, self.restart])
                fault(*self.random.sample(self.cluster.names, 2))
            for _ in range(8):
                self.write(self.random.choice([*self.cluster.members.values()]))
            self.times.append(self.cluster.wall.ms - self.random.randrange(200))
            self.save(snapshot=number % 3 == 2)
            if number % 5 == 0 or self.store is not self.nodes[self.writer].store:
                self.writer = self.random.choice(self.cluster.names)
                self.store = self.nodes[self.writer].store
                self.copier = LogCopier(SETTINGS, self.nodes[self.writer], "archive")
            self.copy()
        self.cluster.settle(1)
        self.save(snapshot=False)
        self.copy()
        return self

    def isolate(self, name, _other):
        for other in sorted({*self.cluster.names} - {name}):
            self.cluster.sever(name, other)

    def restart(self, name, _other):
        self.cluster.crash(name, (0,))
        self.cluster.settle(0.1)

    def write(self, member: Member):
        member.run(*command(self.random))
        member.multi([("INCR", "refused"), ("MOVE", "a", 0)])
        member.run("INCR", "count")
        self.cluster.step(0.03)

    def save(self, *, snapshot):
        for name, member in self.cluster.members.items():
            node = self.nodes[name]
            node.store = member.store
            for entry in member.entries[node.log.last_index :]:
                node.log.append(node.log.last_index + 1, TERM, entry)
            node.log.sync()
            for _ in range(2 * snapshot):
                node.maintain(0)

    def copy(self):
        peers = self.cluster.members[self.writer].exchange.peers
        self.copier.set_goal({name: peer.clock_ms for name, peer in peers.items()}, Progress())
        while self.copier.progress != self.copier.goal:
            copy_eventual(request := self.copier.next_request(), self.storage)
            if self.random.random() < 0.9:  # otherwise the reply was lost
                self.copier.stored(request)
        if (node := self.nodes[self.writer]).is_settled:
            now_ms = node.store.clock.now_ms
            self.digests.append((self.copier.name, node.log.last_index, now_ms, node.store.full_digest(now_ms)))

    @property
    def archive(self):
        return EventualArchive("archive", self.storage)

    @property
    def last_restorable_ms(self):
        return max(last for _, last in self.archive.restrict([(0, 2 * self.cluster.wall.ms)]))

    def outcome(self, time_ms):
        try:
            store, shortfall = store_at(self.archive, "c1", time_ms)
        except RaftKVError:
            return "refused"
        assert all(ms_of(stamp) <= time_ms for vector in store.seen for stamp in vector.values())
        if shortfall:
            return "incomplete"
        model = Store(bytes(6), lambda: time_ms)
        model.format = store.format
        for stamp, raw in sorted(self.operations):
            if ms_of(stamp) <= time_ms:
                model.receive(decode_operation(raw))
        assert content(store, time_ms) == content(model, time_ms)
        return "exact"


def check(seed, monkeypatch):
    faults = seed % 4 > 0
    world = World(seed, monkeypatch).run(faults=faults)
    outcomes = [*map(world.outcome, world.times)]
    assert not [*world.archive.problems()]
    assert faults or "refused" not in outcomes
    assert faults or outcomes.count("exact") > ROUNDS - 4
    for *point, digest in world.digests:  # as in a restore test
        assert restored_store(world.archive, "c1", *point).full_digest(point[-1]) == digest
    assert world.outcome(world.last_restorable_ms) == "exact"
    assert world.archive.prune(world.times[-6])
    assert [*map(world.outcome, world.times[-6:])] == outcomes[-6:]
    files = [file for copy in world.archive.copies for run in copy.files.runs for file in (*run.bases, *run.entries)]
    for file in world.random.sample(files, 3):
        world.disk.unlink(file.path)
    for time_ms in world.times:
        world.outcome(time_ms)


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(4, 100))])
def test_a_restore_is_exact_or_says_so(seed, monkeypatch):
    check(seed, monkeypatch)


BUGS = {
    "later writes are restored": (TimeLimit, "admits", lambda *_: True),
    "a full sync brings later writes": (TimeLimit, "admits_sync", lambda *_: True),
    "a skipped full sync is silent": (
        TimeLimit,
        "admits_sync",
        lambda self, sync: all(ms_of(stamp) <= self.time_ms for stamp in sync.vector or ()),
    ),
    "absent members are ignored": (
        LogCopier,
        "set_goal",
        lambda self, _, raft, real=LogCopier.set_goal: real(self, {}, raft),
    ),
}


@pytest.mark.parametrize("bug", BUGS)
def test_the_model_finds(monkeypatch, bug):
    monkeypatch.setattr(*BUGS[bug])
    with pytest.raises(AssertionError):
        [check(seed, monkeypatch) for seed in range(1, 20, 2)]


def test_a_lost_copy_leaves_a_gap(monkeypatch):
    world = World(0, monkeypatch).run(faults=False)
    before, *lost, _ = world.archive.copies
    for copy in lost:
        for name in world.disk.listdir(copy.files.path):
            world.disk.unlink(f"{copy.files.path}/{name}")
    ((_, problem),) = world.archive.problems()
    assert "there is a gap" in problem
    assert world.outcome(before.progress.reached_ms + 1) == "refused"


def test_a_writer_that_falls_behind_its_log_leaves_a_gap_that_no_restore_crosses_silently(monkeypatch):
    world = World(0, monkeypatch).run(faults=False)
    node, times = world.nodes[world.writer], []
    node.retain_bytes = 0
    for _ in range(6):
        world.write(world.cluster.members[world.writer])
        times.append(world.cluster.wall.ms)
        world.save(snapshot=True)
    assert not world.copier.can_continue
    world.copier = LogCopier(SETTINGS, node, "archive")
    world.cluster.settle(1)
    world.save(snapshot=False)
    world.copy()
    ((_, problem),) = world.archive.problems()
    assert "there is a gap" in problem
    outcomes = [*map(world.outcome, times)]
    assert (outcomes[0], outcomes[-1]) == ("refused", "exact")
    assert [bool(world.archive.restrict([(ms, ms)])) for ms in times] == [item == "exact" for item in outcomes]


def test_the_last_restorable_time_precedes_a_lost_file(monkeypatch):
    world = World(0, monkeypatch).run(faults=False)
    for _ in range(3):
        world.write(world.cluster.members[world.writer])
        world.cluster.settle(1)
        world.save(snapshot=False)
        world.copy()
    before_ms = world.last_restorable_ms
    world.disk.unlink(world.archive.copies[-1].files.runs[-1].entries[-1].path)
    assert [world.outcome(before_ms), world.outcome(world.last_restorable_ms)] == ["refused", "exact"]


def test_retention_by_age_keeps_the_last_time_that_has_every_members_writes(monkeypatch):
    world = World(0, monkeypatch).run(faults=False)
    world.isolate(max({*world.cluster.names} - {world.writer}), None)
    for number in range(4):
        world.cluster.step(1)
        world.write(world.cluster.members[world.writer])
        world.save(snapshot=number == 0)
        world.copy()
    last_ms = world.last_restorable_ms
    Retention(Lineage(), 1, world.cluster.wall.ms).prune("archive", world.storage)
    assert [world.outcome(world.times[0]), world.outcome(last_ms)] == ["refused", "exact"]


def test_the_writer_notices_lost_files(monkeypatch):
    world = World(0, monkeypatch).run(faults=False)
    for base in world.archive.copies[-1].files.runs[0].bases:
        world.disk.unlink(base.path)
    world.cluster.wall.ms += CHECK_MS
    with pytest.raises(DeletedError, match="has lost files"):
        world.copy()


def test_the_first_format_is_still_restored(tmp_path):
    """The sample is what the crash matrix's scenario leaves."""
    for name, data in json.loads(GOLDEN.read_text()).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(base64.b64decode(data))
    archive = EventualArchive(str(tmp_path / "data"), Storage())
    for before_ms, count in ((1, b"5"), (0, b"6")):
        assert store_at(archive, "c1", archive.last_ms - before_ms)[0].views[DATABASE].get(b"n") == count
