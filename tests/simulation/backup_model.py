"""A seeded model of a prefix that a cluster and the copies of its disks write to.

The archiver, the worker, the schedule, retention and the restore are the product's. The model replaces Raft, the clock
and the store, and knows the digest of every history after every entry.
"""

from __future__ import annotations

import asyncio
import errno
from collections import defaultdict
from contextlib import contextmanager, suppress
from dataclasses import replace
from math import inf
from pathlib import Path
from random import Random
from types import SimpleNamespace

from pyrage import x25519

from persistence import age
from persistence.archive import runs
from persistence.files import OsFiles
from persistence.storage import Storage
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.lineage import Lineage
from raftkv.offline.archive import Inventory
from raftkv.offline.histories import AmbiguousError, choose_cluster
from raftkv.offline.points import RestoreTarget, from_archive
from raftkv.offline.recovery_point import RecoveryPoint
from raftkv.offline.restorable import stored_clusters
from raftkv.protocol.encoder import encode_command
from raftkv.server.disk.archiver import RETRY_S_MAX
from tests.unit.backups.leader import FILE_S, Leader
from tests.unit.server.test_archiver import Clock

KEEP_S = 150
"""Production's retention by age. Copies keep only their newest backup."""
DATA = (".entries", ".backup")


class ViolationError(BaseException):
    """It is no Exception, because the product catches those."""


def require(condition, invariant, *details):
    if not condition:
        raise ViolationError(invariant, *details)


class Store(OsFiles):
    """One leader's connection to the store. Requests fail, take effect although they fail, or are overtaken."""

    def __init__(self, world, node):
        self.world, self.node = world, node

    def request(self, path):
        world = self.world
        if world.rng.random() < world.failure_rate or (world.refuses_bases and path.endswith(".backup")):
            raise OSError(errno.EIO, "the store has failed", path)

    def listdir(self, path):
        self.request(path)
        return super().listdir(path)

    def rename(self, old, new):
        world, content = self.world, Path(old).read_bytes()
        super().unlink(old)  # an upload in progress is invisible
        self.request(new)
        if world.overtake and world.rng.random() < 0.5:
            world.overtake.pop()()
        Path(new).write_bytes(content)
        world.stored(self.node, new, content)
        self.request(new)

    def unlink(self, path):
        self.request(path)
        self.world.deleting(self.node, path)
        super().unlink(path)

    def fsync_dir(self, path):
        pass


class Node(Leader):
    """A leader whose every write changes all later digests."""

    def __init__(self, world, disks, place, recipients, **options):
        self.world, self.place, self.history, self.retired_ms = world, place, [], inf
        self.keep_s = KEEP_S if place == "production" else 0

        def new_storage(**keys):
            return Storage(local=Store(world, self), **keys)

        super().__init__(
            world.prefix,
            disks,
            recipients=recipients,
            place=place,
            window_s=self.keep_s,
            new_storage=new_storage,
            **options,
        )
        self.archiver._options = replace(self.archiver._options, base_s=60)

    def append(self, payload):
        super().append(payload)
        entry, machine = (payload, self.applied, self.term), self.machine
        self.history.append(SimpleNamespace(entry=entry, stamp_ms=machine.stamp_ms, digest=machine.digest()[0]))

    def set(self, _value=None, times=1):
        for _ in range(times):
            self.clock.now += 1
            command = encode_command([b"APPEND", b"k", self.world.rng.randbytes(4)])
            self.append(header(self.clock.wall_ms()) + encode_group(Group(PLAIN, 0, 1, command)))
        return self

    def archive(self, *, bases=True):
        super().archive(bases=bases)
        if self.archiver.is_continuing and self.state.reached_ms and (index := self.state.index):
            self.world.promises[self.folder, index] = self.history[index - 1].digest
        return self

    def disks(self):
        entries = [item.entry for item in self.history]
        return SimpleNamespace(clock=self.clock, lineage=self.lineage, term=self.term, entries=lambda: entries)

    def digest_at(self, time_ms):
        """Return the digest of this leader's history at that time, or None if it knows nothing about it."""
        earlier = [item.digest for item in self.history if item.stamp_ms <= time_ms <= self.retired_ms]
        return earlier[-1] if earlier else None


class World:
    def __init__(self, prefix, seed):
        self.prefix, self.rng, self.clock = str(prefix), Random(seed), Clock()
        self.identities = [x25519.Identity.generate()] * (seed % 4 == 3)
        self.recipients = [str(identity.to_public()) for identity in self.identities]
        self.failure_rate, self.refuses_bases, self.overtake = 0.0, False, []
        self.writers, self.authors, self.sites, self.deposed = defaultdict(list), {}, {}, []
        self.pruned = set()
        self.promises = {}
        """The digest of each (directory, index) that a leader has reported as archived."""
        disks = SimpleNamespace(clock=self.clock, lineage=Lineage(), term=0, entries=list)
        if seed % 4 == 2:  # the prefix has files without a claim, and the upgraded disks may lack some of them
            old = self.elect("production", disks, has_epoch=False).archive()
            disks = old.disks()
            old.set(times=(seed // 4 + 1) % 5).archive()
        self.snapshots = [self.elect("production", disks).set(times=2).archive().disks()]

    def run(self, steps):
        weights = {
            self.write: 4,
            self.archive: 4,
            self.back_up: 2,
            self.snapshot_disks: 2,
            self.fail_over: 2,
            self.wake_deposed: 1,
            self.roll_back: 2,
            self.start_copy: 2,
            self.race: 2,
            self.compact: 1,
            self.run_quietly: 2,
            self.fail_bases: 1,
            self.fail_first_base: 1,
            self.delete_files: 1,
            self.copy_idle_cluster: 1,
            self.restart_after_outage: 1,
            self.forget_recipients: len(self.recipients),
        }
        for step in range(1, steps + 1):
            (action,) = self.rng.choices(list(weights), list(weights.values()))
            self.failure_rate = self.rng.choice([0, 0, 0.1])
            action(self.rng.choice(list(self.sites.values())))
            if step % 15 == 0:
                self.check_points()
        self.check_progress()
        self.check_points()
        for cluster in self.clusters():
            self.check_damage(cluster)

    # ------------------------------------------------------------ events
    def elect(self, place, disks, recipients=None, **options):
        if (old := self.sites.get(place)) is not None:
            old.is_deposed, old.retired_ms = True, self.clock.wall_ms()
        self.sites[place] = Node(self, disks, place, self.recipients if recipients is None else recipients, **options)
        return self.sites[place]

    def write(self, node):
        node.set(times=self.rng.randint(1, 4))
        if self.rng.random() < 0.3:
            node.take_snapshot(lambda *_: None)

    def archive(self, node):
        node.archive(bases=self.rng.random() < 0.7)

    def back_up(self, node):
        folder, before = node.folder, self.ranges(node.folder)
        with suppress(RaftKVError, OSError):
            node.back_up(keep=2 if node.keep_s else 1, keep_s=node.keep_s)
        since_ms, after = self.clock.wall_ms() - 1000 * node.keep_s, self.ranges(folder)
        for time_ms in (max(since_ms, held.first_stamp_ms) for held in before if held.last_stamp_ms >= since_ms):
            require(any(held.holds(None, time_ms) for held in after), "retention keeps its window", folder, time_ms)

    def snapshot_disks(self, node):
        self.snapshots.append(node.disks())

    def fail_over(self, node):
        self.deposed.append(node)
        successor = self.elect(node.place, node.disks())
        if self.rng.random() < 0.5:  # the former leader has not noticed yet
            node.archive().archive()
            for cluster in self.clusters(node.folder):
                self.restore(cluster, None)
        self.clock.now += 3
        successor.archiver.step()
        successor.jobs.pop()()
        if successor.archiver.is_continuing:
            age_ms = self.clock.wall_ms() - successor.history[successor.state.index].stamp_ms
            require(successor.state.lag_s(self.clock.now) >= age_ms / 1000, "the lag is the oldest write's age")

    def wake_deposed(self, _node):
        for node in self.deposed[-2:]:
            node.archive()

    def roll_back(self, node):
        recent = node.disks()
        node.set().archive()
        self.start_from(node.place, self.rng.choice([recent, self.rng.choice(self.snapshots)]))

    def start_copy(self, node):
        self.back_up(node)
        self.start_from("staging", self.rng.choice([node.disks(), self.snapshots[-1]]))

    def start_from(self, place, disks):
        self.rng.choice([self.write, self.back_up])(self.elect(place, disks))

    def race(self, node):
        """During an upload, a successor takes over, or a copy that lacks the last writes."""
        place, before = self.rng.choice(["production", "staging"]), node.disks()
        self.write(node)
        self.overtake = [lambda: self.elect(place, node.disks() if place == node.place else before).set().archive()]
        node.archive()
        self.overtake = []

    def compact(self, node):
        node.set().take_snapshot(lambda *_: None)
        node.log.compact_to(node.applied)

    def settle(self, node):
        self.failure_rate = 0
        for _ in range(2):
            self.clock.now += RETRY_S_MAX if node.state.error else 0
            node.archive()

    def run_quietly(self, node):
        """Let enough time pass for retention to delete something."""
        for _ in range(3):
            self.clock.now += KEEP_S // 2
            node.set().take_snapshot(lambda *_: None)
            self.back_up(node.archive())

    def fail_bases(self, node):
        self.settle(node)
        self.refuses_bases = True
        self.clock.now += 60
        node.set().take_snapshot(lambda *_: None)
        node.archive().set().archive()
        self.refuses_bases = False
        self.require_archived(node, "entries are archived while bases fail")

    def fail_first_base(self, node):
        """After a gap, the store refuses bases for a while, and the node takes another snapshot."""
        self.settle(node)
        self.compact(node.set())
        self.refuses_bases, first = True, node.applied
        node.archive().set().archive()
        node.set().take_snapshot(lambda *_: None)
        node.archive()
        last = runs(log := f"{node.folder}/log", Storage())[-1].last
        require(last == node.applied, "entries are archived while the first base fails")
        require(node.state.error and node.state.index < first, "entries without a base do not count")
        self.refuses_bases = False
        if self.rng.random() < 0.5:
            self.settle(node)
            require(self.digest(log, first), "the first base is that of the first entries")
        elif self.rng.random() < 0.5:
            self.fail_over(node)

    def delete_files(self, node):
        """As on S3, directories need not be created again. A backup may restore ``group.json`` before it is missed."""
        self.settle(node)
        folder = node.folder
        for path in [*Path(folder).glob(self.rng.choice(["**/*.*", "**/*.*", "backups/*.backup"]))]:
            path.unlink()
            self.authors.pop(str(path), None)
        self.promises = {key: digest for key, digest in self.promises.items() if key[0] != folder}
        if self.rng.random() < 0.7:
            node.back_up(keep=2, keep_s=node.keep_s, interval_s=10**6)
            require(any(Path(node.folder).glob("backups/*.backup")), "a deleted backup does not count")
        self.settle(node.archive())
        archived = [run.last for run in runs(f"{node.folder}/log", Storage()) if run.first]
        require(archived[-1:] == [node.applied], "a deleted archive is written again")

    def copy_idle_cluster(self, node):
        """The copy takes the directory over, and the original leaves it."""
        self.settle(node)
        self.back_up(node)
        copy = self.elect("staging", node.disks()).archive()
        self.settle(node)
        self.run_quietly(copy)

    def restart_after_outage(self, node):
        self.settle(node)
        self.failure_rate, written = 1, node.set().clock.now
        node.archive()
        require(node.state.error, "an outage is reported")
        require(node.state.lag_s(self.clock.now) >= self.clock.now - written, "an outage is reported")
        self.failure_rate = 0

        async def stop():
            node.archiver._jobs = SimpleNamespace(put=lambda job: job and asyncio.get_running_loop().call_soon(job))
            await node.archiver.stop()

        asyncio.run(stop())
        self.require_archived(node, "a stopping node archives its last entries")
        self.elect(node.place, node.disks())

    def forget_recipients(self, node):
        careless = self.elect(node.place, node.disks(), recipients=())
        self.back_up(careless.archive())
        self.elect(node.place, careless.disks())

    # ------------------------------------------------------------ what the store sees
    def stored(self, node, path, content):
        self.writers[str(Path(path).parents[1])].append(node)
        if path.endswith(DATA):
            require(content.startswith(age.MAGIC) == bool(self.recipients), "encryption is never lost", path)
        elif Path(path).parent.name == "backups":
            self.authors[path] = node, node.applied, self.clock.wall_ms()

    def deleting(self, node, path):
        if Path(path).parent.name == "log" and path.endswith(DATA):
            self.pruned.add(str(Path(path).parents[1]))
        if path in self.authors:
            author, index, taken_ms = self.authors[path]
            is_own = author.history[:index] == node.history[:index]
            is_old = taken_ms <= self.clock.wall_ms() - 1000 * author.keep_s
            require(is_own and is_old, "no backup is deleted that its cluster keeps", path)
            has_left = not path.startswith(f"{author.folder}/") and author in self.writers[author.folder]
            require(not has_left, "a copy deletes nothing that the original has left behind", path)

    # ------------------------------------------------------------ invariants
    def storage(self):
        return Storage(identities=self.identities)

    def clusters(self, source=None):
        return stored_clusters(source or self.prefix, self.storage())

    def ranges(self, folder):
        return [held for item in self.clusters(folder) for found in item.coverages.values() for held in found.ranges]

    def restore(self, cluster, time_ms):
        """Return the digest if the restore says that it is complete. Whatever it says must be true."""
        warnings = []
        try:
            point, pin = RecoveryPoint(cluster, time_ms, warnings.append).load()
        except RaftKVError:
            return None
        digest, until_ms = point.machine.digest()[0], pin.shards[0].until_ms
        claimed_ms = time_ms if time_ms and pin.is_complete else until_ms
        truths = {node.digest_at(claimed_ms) for node in set(self.writers[cluster.path])}
        require(digest in truths, "a restore has the digest of its time", cluster.path, time_ms, point.index)
        require(pin.is_complete or warnings, "an earlier point comes with a warning")
        return digest if pin.is_complete else None

    def require_archived(self, node, invariant, time_ms=None):
        restored = [self.restore(cluster, time_ms) for cluster in self.clusters(node.folder)]
        require(restored == [node.history[-1].digest], invariant, node.folder, node.state)

    def check_points(self):
        for (folder, index), digest in self.promises.items():
            archived = runs(log := f"{folder}/log", Storage())
            is_pruned = any(index < base.index for run in archived for base in run.bases) and folder in self.pruned
            require(self.digest(log, index) in (digest, *[None] * is_pruned), "what was archived stays", folder, index)
        for cluster in self.clusters():
            times = set(cluster.restorable_times() or ())
            stamps = {item.stamp_ms for node in set(self.writers[cluster.path]) for item in node.history}
            for held in self.ranges(cluster.path):
                times |= {held.first_stamp_ms, held.last_stamp_ms}
                times |= {stamp for stamp in stamps if held.first_stamp_ms <= stamp <= held.last_stamp_ms}
                self.restore(cluster, held.last_stamp_ms + 5000)
            for time_ms in sorted(times):
                require(self.restore(cluster, time_ms), "every reported point is restored", cluster.path, time_ms)

    def check_progress(self):
        for node in [*self.sites.values()] * 2:
            self.settle(node.set())
        for node in self.sites.values():
            idle_ms = self.clock.wall_ms() + 500 * FILE_S
            self.settle(node)
            self.require_archived(node, "every history is archived")
            self.require_archived(node, "an idle archive is complete", idle_ms)
        with suppress(AmbiguousError):
            chosen = choose_cluster(self.clusters(), None, "", lambda _text: None)
            require([chosen.path] == [node.folder for node in self.sites.values()], "a restore does not guess")

    def check_damage(self, cluster):
        """Damage or lose each file in turn. A point must stay restorable exactly if other files lead to it."""
        (found,) = cluster.coverages.values()
        if not cluster.archives or not found.ranges:
            return
        run, problems = found.ranges[-1].run, self.problems(cluster)
        require(all("missing" in reason for _, reason in problems), "a directory holds one history", problems)
        spans = {path: (None, *record.indexes.values()) for path, record in cluster.backups if Path(path).exists()}
        for listed in runs(found.path, Storage()):
            spans |= {file.path: (file.first - 1, file.last) for file in (*listed.entries, *listed.redundant)}
            spans |= {file.path: (None, file.index) for file in listed.bases}
        before = reachable(spans.values())
        for path in spans:
            is_lost = self.rng.random() < 0.5
            left = reachable(span for other, span in spans.items() if other != path)
            near = max((index for index in left if index <= spans[path][1]), default=run.last)
            wanted = {index: self.digest(found.path, index) if index in left else None for index in {near, run.last}}
            with spoiled(Path(path), is_lost=is_lost):
                restored = {index: self.digest(found.path, index) for index in wanted}
                require(restored == wanted, "any intact path is used", path)
                self.restore(self.clusters(cluster.path)[0], found.last_ms)
                # A loss at the start looks like retention, and the last file of a dead leader leaves no trace.
                ends = [last for other, (_, last) in spans.items() if other != path and other.startswith(found.path)]
                is_hole = ends and any(min(ends) < index < max(ends) for index in before - left) and ".entries" in path
                is_tail = run.last not in left and any(node.folder == cluster.path for node in self.sites.values())
                if is_hole or is_tail or not is_lost:
                    require(self.problems(cluster) - problems, "verify reports damage and loss", path)

    def problems(self, cluster):
        return {(item["path"], item["reason"]) for item in Inventory(cluster.path, self.storage()).verify()}

    def digest(self, log, index):
        with suppress(RaftKVError):
            return from_archive(log, RestoreTarget(index), self.storage()).machine.digest()[0]


def reachable(spans):
    """Return the indexes that files lead to. Each is (index before, last index), with None first for a base."""
    spans = list(spans)
    found = {0, *(last for before, last in spans if before is None)}
    for index in range(max((last for _, last in spans), default=0)):
        if index in found and any(before is not None and before <= index < last for before, last in spans):
            found.add(index + 1)
    return found - {0}


@contextmanager
def spoiled(path, *, is_lost):
    content = path.read_bytes()
    path.unlink()
    if not is_lost:
        path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    yield
    path.write_bytes(content)
