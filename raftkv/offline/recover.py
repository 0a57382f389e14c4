"""``raftkv recover``: inspect a stopped node's data directory, and form a new cluster from it after loss of quorum.

Inspection uses an in-memory overlay, so the disk is not modified. Recovery has three steps, each durable before the
next, ordered so that a crash at any moment is safe:

1. Mark the identity as moving to a new cluster. No node can then start on the directory, and the command can be rerun.
2. Append a configuration in which this node is the only member (:mod:`raftkv.consensus.membership.survivor`).
3. Mark the move as finished in the identity.

If the log were written first, a crash could leave a node that elects itself under the *old* cluster id while old
members come back.

The other shards of a sharded cluster must agree before step 1 (:mod:`raftkv.server.shards.replacement`).
"""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from persistence.directory import DataDirectory, to_directory_error
from persistence.errors import CorruptionError, PersistenceError
from persistence.files import Files, OsFiles, join
from persistence.overlay import OverlayFiles
from persistence.snapshots import SnapshotInfo, SnapshotStore
from persistence.wal import Log
from raftkv.config import SETTINGS
from raftkv.consensus.membership.configuration import Configuration, Member
from raftkv.consensus.membership.survivor import SurvivorState, examine, force_new_cluster
from raftkv.consensus.repair.integrity import never_held_a_term
from raftkv.errors import ConfigError, InvariantError, RaftKVError
from raftkv.machine.batch import encode_group, header
from raftkv.machine.shards.directory import Directory
from raftkv.machine.shards.orders import SetDirectory, order_group
from raftkv.offline.backup import translate_errors
from raftkv.offline.points import READ_ENTRIES, from_directory
from raftkv.offline.shard_survivor import ShardSummary, summarize
from raftkv.offline.state import shard_state_of

_ENLIST: Final = b"\xa4type\xa6Enlist"
"""Part of every log entry that makes a cluster a shard."""
OTHER_SURVIVOR_ADVICE: Final = "recover another survivor if there is one, or restore this directory from a copy"


@dataclass(frozen=True, slots=True)
class SnapshotReport:
    """The newest valid snapshot."""

    file: str
    index: int
    term: int
    size_bytes: int
    age_s: float | None
    """Seconds since the file was written, or None if the file system does not report it."""


@dataclass(frozen=True, slots=True)
class LogReport:
    """The log and the hard state; ``first_index`` and ``last_index`` are 0 when it holds no entry."""

    term: int
    voted_for: str | None
    first_index: int
    last_index: int
    last_term: int


@dataclass(frozen=True, slots=True)
class MemberReport:
    """A member in the newest configuration."""

    node_id: str
    address: str
    disk_id: str
    voter: bool


@dataclass(frozen=True, slots=True)
class SurvivorReport:
    """The state of one surviving node. Compare survivors by ``last_term`` and ``last_index`` (None if unknown)."""

    last_term: int | None
    last_index: int | None
    node_id: str
    cluster_id: str
    next_cluster_id: str
    """The target cluster of an interrupted recovery, or empty."""
    disk_id: str
    log: LogReport | None
    """None if the log is corrupt."""
    snapshot: SnapshotReport | None
    configuration_index: int
    """The index of the newest configuration, or 0 if neither the log nor the snapshot has one."""
    members: tuple[MemberReport, ...]
    is_member: bool
    """Whether the newest configuration includes this node and disk. Also True if there is no configuration."""
    others: tuple[MemberReport, ...]
    """The members that the new cluster will drop."""
    damage: tuple[str, ...]
    """One message per corrupt file."""
    unusable: str
    """Why the directory cannot form a new cluster and what to do instead, or empty if it can."""
    incarnation: str = ""
    """The incarnation ID in the newest configuration, or empty if that has none."""


class StoppedNode:
    """The locked data directory of a stopped node. A context manager."""

    def __init__(self, path: str, now_s: float, files: Files | None = None) -> None:
        """Lock and inspect the directory. ``now_s`` is the current Unix time.

        Raises RaftKVError if it is not a data directory, is in use, or cannot be accessed.
        """
        self._files = files or OsFiles()
        self._now_s = now_s
        self.shard: ShardSummary | None = None
        """Set by :meth:`check_recoverable` if this node belongs to a shard."""
        self._header = b""
        try:
            self._directory = DataDirectory.open_stopped(path, self._files)
        except PersistenceError as error:
            raise RaftKVError(str(error)) from error
        try:
            self.report = self._inspect()
        except OSError as error:
            self.close()
            raise RaftKVError(str(to_directory_error(error, path))) from error
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Release the lock. Idempotent."""
        self._directory.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # ------------------------------------------------------------ inspection
    def _inspect(self) -> SurvivorReport:
        aside = self._directory.identity.aside
        if aside:
            raise RaftKVError(
                f"a repair of {self._directory.path} was interrupted: run raftkv repair on it, which finishes it, then inspect "
                f"the damaged data with --data {join(self._directory.path, aside)}"
            )
        with closing(OverlayFiles(self._files)) as files:
            store = SnapshotStore(self._directory.snapshot_path, files)
            newest = store.newest()
            damage = [join(store.directory, name) + ": " + reason for name, reason in store.damaged.items()]
            try:
                log = Log.open(self._directory.log_path, files=files)
            except CorruptionError as error:
                return self._report(None, newest, None, [*damage, str(error)], _unusable_log(error, newest))
            newest_index = newest.index if newest else 0
            # lost_log checks the real disk, because opening the log has just created one in the overlay.
            if lost := self._directory.lost_log or never_held_a_term(log, newest_index):
                damage.append(f"{log.directory}: {lost}")
            try:
                holding = examine(log, newest.meta if newest else None)
            except (InvariantError, CorruptionError) as error:
                return self._report(log, newest, None, damage, f"{_text(error)}; {OTHER_SURVIVOR_ADVICE}")
            unusable = (
                ""
                if holding.last_term  # a new node writes a first entry of term 0 by itself
                else "the directory holds no entry and no snapshot: there is nothing to recover"
            )
            return self._report(log, newest, holding, damage, unusable)

    def _report(
        self,
        log: Log | None,
        newest: SnapshotInfo | None,
        holding: SurvivorState | None,
        damage: list[str],
        unusable: str,
    ) -> SurvivorReport:
        identity = self._directory.identity
        configuration = holding.configuration if holding else Configuration()
        dropped = configuration
        if holding and identity.next_cluster_id and configuration.ids == (identity.node_id,):
            dropped = holding.before  # the interrupted recovery already wrote its configuration
        own = configuration.get(identity.node_id)
        return SurvivorReport(
            last_term=holding.last_term if holding else None,
            last_index=holding.last_index if holding else None,
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            next_cluster_id=identity.next_cluster_id,
            disk_id=identity.disk_id,
            log=_log_report(log) if log else None,
            snapshot=self._snapshot_report(newest) if newest else None,
            configuration_index=configuration.index,
            members=tuple(map(_member_report, configuration.members)),
            is_member=not configuration.members or (own is not None and own.disk in {"", identity.disk_id}),
            others=tuple(_member_report(member) for member in dropped.members if member.node_id != identity.node_id),
            damage=tuple(damage),
            unusable=unusable,
            incarnation=configuration.incarnation,
        )

    def _snapshot_report(self, info: SnapshotInfo) -> SnapshotReport:
        path = Path(self._directory.snapshot_path) / info.name
        try:
            age_s = round(max(0.0, self._now_s - path.stat().st_mtime), 1)
        except OSError:
            age_s = None
        return SnapshotReport(info.name, info.index, info.term, info.size_bytes, age_s)

    # ------------------------------------------------------------ recovering
    def new_cluster_id(self, wanted: str, random: str) -> str:
        """Choose the id of the cluster that recovery will create from this node.

        Use ``wanted`` if given. Otherwise reuse the id that an interrupted recovery chose, or else use ``c-`` followed
        by ``random``. Raises ConfigError if the id is invalid or equals the old cluster's id.
        """
        chosen = wanted or self.report.next_cluster_id or f"c-{random}"
        kind = SETTINGS["cluster_id"].kind
        try:
            kind.read(chosen)
        except ValueError:
            raise ConfigError(f"--cluster-id is {chosen!r}; allowed: {kind.allowed}") from None
        self._reject_old_cluster_id(chosen)
        return chosen

    def _reject_old_cluster_id(self, chosen: str) -> None:
        if chosen == self.report.cluster_id:
            raise ConfigError(
                f"--cluster-id is {chosen}, the old one: old members that come back could mix with the new; choose another"
            )

    def check_recoverable(self, *, even_if_not_a_member: bool) -> None:
        """Raise RaftKVError if this directory cannot or should not become a new cluster."""
        report = self.report
        if report.unusable:
            raise RaftKVError(report.unusable)
        if not report.is_member and not even_if_not_a_member:
            raise RaftKVError(
                f"{report.node_id} (disk {report.disk_id or 'without an id'}) is not a member of the newest configuration that "
                f"it holds (entry {report.configuration_index}): it was removed, or never fully added, and its data is "
                "old or partial; recover another survivor. If there is none: --even-if-not-a-member"
            )
        with translate_errors(self._directory.path):
            machine = from_directory(self._directory, self._files).machine if self._mentions_shards() else None
        if machine is not None and machine.shards.number is not None:  # Enlist may have been refused, or undone
            self.shard, self._header = summarize(machine), header(machine.stamp_ms, machine.cluster_version)

    def _mentions_shards(self) -> bool:
        """Return whether this node may belong to a shard, without loading its keys."""
        with closing(OverlayFiles(self._files)) as files:
            newest = (store := SnapshotStore(self._directory.snapshot_path, files)).newest()
            with suppress(InvariantError):  # no node starts on a snapshot whose header it cannot read
                if newest is not None and shard_state_of(store.read(newest)).shards.directory_number is not None:
                    return True
            with Log.open(self._directory.log_path, files=files) as log:
                first = max(log.first_index, newest.index + 1 if newest else 1)
                slices = (log.entries(low, READ_ENTRIES) for low in range(first, log.last_index + 1, READ_ENTRIES))
                return any(_ENLIST in payload for entries in slices for payload, _, _ in entries)

    def recover(self, cluster_id: str, new_disk_id: str, approved: Directory | None = None) -> int:
        """Make this node the only member of the new cluster ``cluster_id``, and return the log index of the new
        configuration. A member of a shard needs the directory that the other shards have ``approved``.

        ``new_disk_id`` becomes the id of the data directory if the directory has none, or if the node had been removed
        from the old cluster. After a RaftKVError, either nothing changed or the command can be rerun, as the message
        explains. Raises ConfigError if the directory already belongs to ``cluster_id``, for example when a completed
        recovery is rerun.
        """
        self._reject_old_cluster_id(cluster_id)
        incarnation, entry = "", b""
        if self.shard is not None:
            if approved is None or (listed := approved.shard(self.shard.number)) is None:
                raise InvariantError("the other shards have not approved this recovery")
            incarnation = listed.incarnation or ""
            entry = self._header + encode_group(order_group(SetDirectory(approved)))
        report, directory = self.report, self._directory
        disk_id = report.disk_id if report.is_member and report.disk_id else new_disk_id
        try:
            newest = SnapshotStore(directory.snapshot_path, self._files).newest()
            with Log.open(directory.log_path, files=self._files) as log:
                directory.begin_move(cluster_id, disk_id)
                directory.begin_log(log.salt)
                index = force_new_cluster(
                    log, newest.meta if newest else None, report.node_id, disk_id, incarnation, entry
                )
            if log.failed is not None:
                raise log.failed
            directory.finish_move()
        except (PersistenceError, OSError) as error:
            raise RaftKVError(
                f"interrupted: {error}. No node will start on {directory.path} in an inconsistent state: fix the "
                "cause and run the same command again"
            ) from error
        return index


def _unusable_log(error: CorruptionError, newest: SnapshotInfo | None) -> str:
    last = (
        f"; if there is neither, move {Path(error.path).parent} away: the snapshot up to entry {newest.index} (term "
        f"{newest.term}) is intact, and everything after it is lost then"
        if newest
        else ""
    )
    return f"the log cannot be trusted, the damage may include acknowledged entries ({error}); {OTHER_SURVIVOR_ADVICE}{last}"


def _text(error: Exception) -> str:
    return error.message if isinstance(error, RaftKVError) else str(error)


def _log_report(log: Log) -> LogReport:
    state = log.hard_state
    return LogReport(state.term, state.voted_for, log.first_index, log.last_index, log.last_term)


def _member_report(member: Member) -> MemberReport:
    return MemberReport(member.node_id, member.address, member.disk, member.voter)
