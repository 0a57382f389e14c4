"""Runs a leader's archiver, worker and schedule in one thread, on a made-up log."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

from persistence.backup import BackupHeader
from persistence.storage import Storage
from raftkv.backups.channel import BackUp, Destination, ForkError
from raftkv.backups.schedule import Schedule
from raftkv.backups.timeline import Timeline
from raftkv.backups.worker import Service
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.lineage import Epoch, Lineage
from raftkv.offline import backup as files
from raftkv.offline import repository
from raftkv.protocol.encoder import encode_command
from raftkv.server.disk.archiver import ArchiverOptions
from raftkv.server.disk.shared_archiver import SharedArchiver
from tests.unit.server.test_archiver import Clock, Node, Reports

FILE_S = 10
_IDS = (f"{number:08x}" for number in itertools.count(1))


class InlineWorker:
    """Stands for both the child process and its channel."""

    def __init__(self, wall_ms, new_storage):
        self.service = Service(self, wall_ms, new_storage)

    def call(self, request, answer):
        self.answer = answer
        return self.service.serve(request).checked()

    def send(self, question):
        self.reply = self.answer(question)

    def receive(self, _kind):
        return self.reply

    def close(self):
        pass


class Leader(Node):
    """One term of a group. It starts with the disks of ``after``, as its successor or as a copy."""

    def __init__(
        self, prefix, after=None, *, has_epoch=True, recipients=(), place="here", window_s=0, new_storage=Storage
    ):
        super().__init__()
        self.prefix, self.recipients, self.new_storage = str(prefix), tuple(recipients), new_storage
        self.clock, self.lineage = (after.clock, after.lineage) if after else (Clock(), Lineage())
        self.incarnation, self.is_deposed = "aa", False
        for payload, _, self.term in after.entries() if after else ():
            self.append(payload)
        self.term = after.term + 1 if after else 1
        self.set("elected")
        if has_epoch:
            ends = self.applied, self.applied - 1
            epoch = Epoch(next(_IDS), self.term, *ends, self.clock.wall_ms(), place, 1000 * window_s)
            self.lineage = self.lineage.begin("aa", epoch)
        self.group = repository.Group(repository.FIRST_FORMAT, "shop", "aa", self.clock.wall_ms())
        self.jobs, self.uploads = [], []
        self.archiver = SharedArchiver(
            self,
            ArchiverOptions(self.prefix, file_bytes=10**6, file_s=FILE_S, base_s=3600),
            cluster_id="shop",
            node_id="n1",
            clock=self.clock,
            report=Reports(),
            call_soon_threadsafe=lambda call: call(),
            new_worker=lambda: InlineWorker(self.clock.wall_ms, self.new_storage),
        )
        self.archiver._jobs.put(None)
        self.archiver._thread.join()
        self.archiver._jobs, self.archiver._in_background = SimpleNamespace(put=self.jobs.append), self.uploads.append
        self.archiver.destination, self.archiver.on_fork = self.destination, self.fork
        self.state = self.archiver.state

    @property
    def destination(self):
        return Destination(self.prefix.encode(), self.group, self.recipients, self.lineage)

    @property
    def folder(self):
        return self.destination.folder

    def append(self, payload):
        self.applied += 1
        self.log.append(self.applied, self.term, payload)
        self.machine.apply(self.applied, payload)

    def set(self, value, times=1):
        """Set ``k``, once a second."""
        for _ in range(times):
            self.clock.now += 1
            command = encode_command([b"SET", b"k", str(value).encode()])
            self.append(header(self.clock.wall_ms()) + encode_group(Group(PLAIN, 0, 1, command)))
        return self

    def read_barrier(self, done):
        done(self.clock.wall_ms(), TimeoutError() if self.is_deposed else None)

    def fork(self, _destination, error):
        if self.lineage.epochs and not self.is_deposed:
            self.lineage = self.lineage.fork(next(_IDS), error.fork)
            self.archiver.destination = self.destination
        return error

    def archive(self, *, bases=True):
        """Let the time of one file pass, and do all work that is due."""
        for seconds in (0, 0, 0, FILE_S, 0, 0, 0, 0):
            self.clock.now += seconds
            self.archiver.step()
            while self.jobs or (bases and self.uploads):
                (self.jobs or self.uploads).pop(0)()
        return self

    def back_up(self, keep=1, keep_s=0, interval_s=1):
        self.clock.now += 1
        storage = self.new_storage(recipients=self.recipients)

        def save(path):
            self.take_snapshot(lambda *_: None)
            snapshot = self.open_snapshot()
            origin = BackupHeader("shop", "n1", self.applied, self.term, snapshot.size_bytes, self.clock.wall_ms(), "")
            return {0: files.save(path, origin, lambda offset, length: snapshot.file.pread(length, offset), storage)}

        def run():
            timeline = Timeline(self.destination, storage, "backups")
            groups = {0: timeline.group.name}
            request = BackUp(self.destination, interval_s, keep, groups, self.prefix.encode(), keep_s, self.applied)
            Schedule(request, timeline, self.clock.wall_ms).run(save, lambda _finished_ms: None)

        try:
            run()
        except ForkError as error:
            self.fork(self.destination, error)
            run()
        return self
