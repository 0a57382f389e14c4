"""Takes a scheduled backup if one is due, and applies retention. The repository holds the whole state of the schedule.

A backup counts once its record is written, which happens after it has been read back. Only then is anything older
deleted, and each record before its files. So whenever this is interrupted, every record has its backup.

An incomplete backup, which lacks writes to eventual databases, is stored for the sake of the other data. It is no
success, and displaces neither a complete one nor the archive after that. It is repeated as soon as its cause has gone.

A former leader may still be at work. Attempts are therefore numbered. One that finds a later attempt gives up, and the
files of the newest attempt are left alone until a later one has its record.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Final

from msgspec.structs import replace

from persistence.backup import PART_SUFFIX, SUFFIX
from persistence.directory import write_file
from persistence.files import join
from persistence.markers import RECEIPT_SUFFIX, write_receipt
from raftkv.admin.connection import Connection
from raftkv.admin.shard_hold import Connectable
from raftkv.backups import take
from raftkv.backups.channel import BackUp, Channel, Connect, ForkError, Result, Succeeded
from raftkv.backups.remote import RemoteSnapshot
from raftkv.backups.retention import Retention
from raftkv.backups.timeline import Timeline
from raftkv.errors import RaftKVError
from raftkv.offline.backup import BackupInfo, translate_errors
from raftkv.offline.checked_json import encode_checked
from raftkv.offline.manifest import MANIFEST, SHARD_FILE
from raftkv.offline.repository import (
    BACKUP_NAME,
    BACKUPS,
    FIRST_FORMAT,
    LOG,
    RECORD_SUFFIX,
    Record,
    backup_path,
    scheduled_backups,
)
from raftkv.protocol.typed import Parser

Save = Callable[[str], Mapping[int, BackupInfo]]
"""Writes a verified backup to a path, and describes the file of each shard."""
_OPTIONS: Final = take.Options(read_back=True)
REPEAT_S_MAX: Final = 3600
"""The limit of the pause between backups that are incomplete without a known cause. It doubles each time."""


class Schedule:
    """The scheduled backups of one timeline. Methods raise ForkError and the errors of the storage."""

    def __init__(self, request: BackUp, timeline: Timeline, wall_ms: Callable[[], int]) -> None:
        self._request = request
        self._timeline = timeline
        self._storage, self._folder = timeline.storage, timeline.folder
        self._backups = join(timeline.folder, BACKUPS)
        self._wall_ms = wall_ms

    def run(self, save: Save, succeeded: Callable[[int], None]) -> Result:
        """Take a backup if it is due. The result has a warning for as long as the newest one is incomplete.

        ``succeeded`` learns when the newest complete one was finished, as early as possible.
        """
        records, taken = self._records(), ""
        self._refuse_later_backups(records)
        while records and not self._has_files(records[-1]):
            records.pop()
        self._timeline.claim(self._request.applied, self._wall_ms())
        newest = records[-1] if records else None
        complete = next((item for item in reversed(records) if not item.omissions and self._has_files(item)), None)
        succeeded(complete.finished_ms if complete else 0)
        # Another node's clock may be ahead.
        if newest is None or abs(self._wall_ms() - newest.started_ms) >= self._interval_ms(newest, complete):
            newest = self._take(save)
            if not newest.omissions:
                succeeded(newest.finished_ms)
            self._apply_retention(newest)
            taken = backup_path(self._folder, newest.name, sharded=newest.sharded).encode(errors="replace").decode()
        return Result(
            taken=taken,
            warning=f"the newest backup is incomplete: {'; '.join(newest.omissions)}" if newest.omissions else "",
            due_in_s=(newest.started_ms + self._interval_ms(newest, complete) - self._wall_ms()) / 1000,
        )

    def _interval_ms(self, newest: Record, complete: Record | None) -> int:
        """Return the time from the start of the newest backup to the next. ``complete`` is the last complete one."""
        interval_ms = 1000 * self._request.interval_s
        if not newest.omissions or not self._request.can_complete:
            return interval_ms
        attempts = newest.number - (complete.number if complete else 0)
        return min(interval_ms, newest.finished_ms - newest.started_ms + 1000 * min(1 << attempts, REPEAT_S_MAX))

    def _records(self) -> list[Record]:
        return [record for _, record in scheduled_backups(self._folder, self._storage)]

    def _has_files(self, record: Record) -> bool:
        path = backup_path(self._folder, record.name, sharded=record.sharded)
        if not record.sharded:
            return self._storage.exists(path)
        names = self._storage.names(path)
        return MANIFEST in names and len([*filter(SHARD_FILE.fullmatch, names)]) >= len(record.indexes)

    def _refuse_later_backups(self, records: list[Record]) -> None:
        """Notice a fork from backups that were taken without a claim, below cluster version 11."""
        for record in records:
            if (index := record.indexes.get(self._timeline.group.name, 0)) > self._request.applied:
                reason = f"{self._folder} has a backup of entry {index} that this cluster has not reached"
                raise ForkError(reason, self._timeline.lineage.fork_from())

    def _attempts(self) -> dict[str, int]:
        """Return the number of every backup that has any file, by name."""
        stems = (
            name.removesuffix(PART_SUFFIX).removesuffix(RECEIPT_SUFFIX) for name in self._storage.names(self._backups)
        )
        names = (stem.removesuffix(SUFFIX).removesuffix(RECORD_SUFFIX) for stem in stems)
        return {found[0]: int(found[1]) for found in map(BACKUP_NAME.fullmatch, names) if found}

    def _take(self, save: Save) -> Record:
        storage, started_ms = self._storage, self._wall_ms()
        storage.make_dir(self._backups)
        attempts = self._attempts()
        number = max(attempts.values(), default=0) + 1
        for name, earlier in attempts.items():  # or attempts that are killed again and again would fill the storage
            if earlier < number - 1 and not storage.exists(join(self._backups, name + RECORD_SUFFIX)):
                self._delete(name)
        name = f"{number:08d}-{datetime.fromtimestamp(started_ms // 1000, UTC):%Y%m%dT%H%M%SZ}"
        sharded = self._request.destination.group.shard is not None
        infos = save(backup_path(self._folder, name, sharded=sharded))
        if max(self._attempts().values(), default=0) > number:
            self._delete(name)
            raise RaftKVError("another leader has begun a later backup, so this one was given up")
        self._timeline.require_own_term(infos[0].origin.term)
        self._timeline.claim(max(infos[0].origin.index, self._request.applied), self._wall_ms())
        record = Record(
            FIRST_FORMAT,
            name,
            sharded,
            started_ms,
            self._wall_ms(),
            max(started_ms, *(info.facts.stamp_ms for info in infos.values())),
            sum(info.facts.keys for info in infos.values()),
            sum(info.size_bytes for info in infos.values()),
            {self._request.groups[shard]: info.origin.index for shard, info in infos.items()},
            tuple(text for info in infos.values() for text in info.origin.omissions),
        )
        write_file(self._backups, name + RECORD_SUFFIX, encode_checked(record), storage.unencrypted())
        storage.confirm(join(self._backups, name + RECORD_SUFFIX))
        if self._timeline.lineage.epochs:  # a leader of release 0.2.0 would leave the receipt behind
            write_receipt(join(self._backups, name + RECORD_SUFFIX), storage.unencrypted())
        return record

    def _apply_retention(self, new: Record) -> None:
        records = self._records()
        if new not in records or not self._has_files(new):  # the listing lags, and so may lack others
            return
        request, own = self._request, self._timeline.group.name
        retention = Retention(self._timeline.lineage, request.keep_s, self._wall_ms())
        records = [record for record in records if record.number <= new.number]
        # Incomplete backups may be repeated early, so one stays only if it is the last backup of its interval.
        last = {record.started_ms // (1000 * request.interval_s): record for record in records}
        records = [record for record in records if not record.omissions or record in last.values()]
        complete = [record for record in records if not record.omissions and self._has_files(record)]
        kept = retention.kept(complete, request.keep, own)
        # A backup that is incomplete or has lost files displaces no complete one, but the rest of it may be of use.
        spared = {record.name for record in (*kept, *retention.kept(records, request.keep, own))}
        for name, number in sorted(self._attempts().items()):
            if number < new.number and name not in spared:
                self._delete(name)
        if request.archive_prefix and len(kept) >= request.keep:
            if request.archive_prefix != request.destination.prefix:  # another history may have that one
                Timeline(replace(request.destination, prefix=request.archive_prefix), self._storage, "log")
            for group, index in kept[0].indexes.items():
                log = join(join(os.fsdecode(request.archive_prefix), group), LOG)
                retention.prune(log, self._storage, index, kept[0].started_ms)

    def _delete(self, name: str) -> None:
        present = self._storage.names(self._backups)
        for suffix in (RECORD_SUFFIX + RECEIPT_SUFFIX, RECORD_SUFFIX, SUFFIX):
            for file in (name + suffix, name + suffix + PART_SUFFIX):
                if file in present:
                    self._storage.remove(join(self._backups, file))
        if name in present:
            take.remove_sharded(join(self._backups, name), self._storage)


class _SocketConnection(Connection):
    """A connection over a socket that is already connected."""

    def __init__(self, stream: socket.socket) -> None:
        self._socket = stream
        self._parser = Parser()


class _RelayedShard:
    """Connects to a shard through the node, which needs neither a password nor a client certificate for that."""

    def __init__(self, channel: Channel, lock: threading.Lock, number: int) -> None:
        self._channel = channel
        self._lock = lock
        self._number = number

    def connect(self, reply_timeout_s: float | None = None) -> Connection:
        with self._lock:
            self._channel.send(Connect(self._number))
            stream = self._channel.receive_socket()
        stream.settimeout(reply_timeout_s)
        return _SocketConnection(stream)


def serve_back_up(request: BackUp, channel: Channel, timeline: Timeline, wall_ms: Callable[[], int]) -> Result:
    """Run the schedule for the node at the other end of ``channel``."""
    lock, storage = threading.Lock(), timeline.storage
    shards: dict[int, Connectable] = {number: _RelayedShard(channel, lock, number) for number in request.groups}

    def save(path: str) -> Mapping[int, BackupInfo]:
        if request.destination.group.shard is not None:
            return take.save_shards(lambda: shards, path, storage, _OPTIONS)[1]
        with RemoteSnapshot(shards[0], stale=False) as remote:
            return {0: take.save(remote, path, storage, _OPTIONS)}

    with translate_errors(timeline.folder):
        schedule = Schedule(request, timeline, wall_ms)
        return schedule.run(save, lambda finished_ms: channel.send(Succeeded(finished_ms)))
