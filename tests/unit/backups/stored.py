"""Writes a repository as nodes would, from a made-up history in which entry N sets ``k`` to N at N seconds."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

from chaos.disk import Disk
from persistence.backup import BackupHeader, EventualPart
from persistence.entries import ArchivedEntry
from persistence.files import join
from persistence.storage import Storage
from raftkv.backups.channel import BackUp, Destination
from raftkv.backups.schedule import Schedule
from raftkv.backups.timeline import Timeline
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.summary import StateSummary
from raftkv.offline import backup as files
from raftkv.offline import repository
from raftkv.offline.histories import choose_cluster
from raftkv.offline.recovery_point import RecoveryPoint
from raftkv.offline.restorable import stored_clusters
from raftkv.protocol.encoder import encode_command
from tests.unit.offline.test_points import raw_snapshot


def at(index):
    """Return the timestamp of an entry."""
    return 1_700_000_000_000 + int(1000 * index)


def entries(first, last):
    commands = {index: encode_command([b"SET", b"k", b"%d" % index]) for index in range(first, last + 1)}
    return [
        ArchivedEntry(index, 1 + index // 10, at(index), header(at(index)) + encode_group(Group(PLAIN, 0, 1, command)))
        for index, command in commands.items()
    ]


@cache
def snapshot(index):
    return raw_snapshot(entries(1, index), Disk())[:2]


class Stored:
    """One unsharded cluster that writes to ``prefix``."""

    def __init__(self, prefix, cluster_id="shop", incarnation="aa", started=0, storage=None, **fields):
        self.prefix, self.storage = str(prefix), storage or Storage()
        self.group = repository.Group(repository.FIRST_FORMAT, cluster_id, incarnation, at(started), **fields)
        self.folder = repository.register(self.prefix, self.group, self.storage)
        self.destination = Destination(self.prefix.encode(), self.group, tuple(map(str, self.storage._recipients)))
        self.log = join(self.folder, repository.LOG)
        self.storage.make_dir(self.log)
        self.successes = []

    def origin(self, index):
        origin, read = snapshot(index)
        size, cluster_id = origin.snapshot_bytes, self.group.cluster_id
        return BackupHeader(cluster_id, "n1", index, origin.term, size, at(index), "test"), read

    def leader(self):
        return Timeline(self.destination, self.storage, "log").archive()

    def archive(self, last, writer=None, *, base=False):
        """Archive up to entry ``last``, as a new leader unless ``writer`` is given."""
        writer = writer or self.leader()
        if not writer.run:
            writer.begin_run(None, None, StateSummary())
        writer.add(entries(writer.added.index + 1, last))
        writer.flush()
        if base:
            writer.add_base(*self.origin(last), StateSummary())

    def back_up(self, index, keep=2, interval_s=1, during=lambda: None, missing="", *, can_complete=True):
        """Run the schedule at the time of entry ``index``, while the members ``missing`` are down."""

        def save(path):
            info = files.save(path, *self.origin(index), self.storage)
            during()
            return {0: replace(info, origin=replace(info.origin, eventual=EventualPart("1", 0, 0, missing)))}

        groups, prefix = {0: self.group.name}, self.prefix.encode()
        request = BackUp(self.destination, interval_s, keep, groups, prefix, applied=10**6, can_complete=can_complete)
        timeline = Timeline(self.destination, self.storage, "backups")
        return Schedule(request, timeline, lambda: at(index)).run(save, self.successes.append)

    def backups(self):
        """Verify the backups that count, and return their indexes."""
        return [files.verify(path).origin.index for path, _ in repository.scheduled_backups(self.folder, Storage())]


def restore(source, index=None, name="", storage=None, warn=lambda _text: None, **options):
    """Return the cluster id and the value of ``k`` that a restore to the time of entry ``index`` gives."""
    storage, at_ms = storage or Storage(), None if index is None else at(index)
    cluster = choose_cluster(stored_clusters(str(source), storage), at_ms, name, warn)
    point, _ = RecoveryPoint(cluster, at_ms, warn, **options).load()
    return point.cluster_id, int(dict(point.machine.keyspace[0].items())[b"k"])
