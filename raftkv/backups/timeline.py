"""Keeps each directory of a repository to one history, and an encrypted one encrypted. Every writer goes through it.

Copies of a cluster cannot talk to each other, and not every store has conditional writes. So a leader first writes its
*claim*, and then reads all claims and the names in the log. It goes on only if its own history includes them all
(:mod:`raftkv.machine.lineage`). Of two histories that race, at least one therefore sees the other, gets ForkError, and
moves to a new timeline. A deposed leader gets that error too, but cannot commit a new timeline.

An archive file counts once its writer has read the claims again. If a successor has taken over meanwhile, that one has
recorded where the writer's term ends in its history, and readers ignore a file that goes further.

Below cluster version 11 there are no epochs. A leader then claims nothing, and respects every claim.
"""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import pairwise
from typing import Final, Literal, NoReturn

from persistence.archive import LogPosition, shared_runs, term_end_name
from persistence.directory import write_file
from persistence.errors import StorageError
from persistence.files import join
from persistence.shared_archive import SharedArchiveWriter
from persistence.storage import Storage
from raftkv.backups.channel import DeletedError, Destination, ForkError
from raftkv.errors import RaftKVError
from raftkv.machine.lineage import Epoch, Fork
from raftkv.machine.summary import StateSummary
from raftkv.offline import repository
from raftkv.offline.checked_json import encode_checked
from raftkv.offline.repository import CLAIMS, FORMAT_VERSION, GROUP, LOG, Claim, DamagedError, Group, Progress

CLAIMED_EPOCHS: Final = 16
"""How many epochs a claim lists. All but the last only serve to locate a fork."""
_BEYOND_ALL: Final = 2**63 - 1


class Timeline:
    """A leader's access to its group's directory. Methods raise ForkError, RaftKVError and the storage's errors."""

    def __init__(self, destination: Destination, storage: Storage, role: Literal["log", "backups"] | None) -> None:
        """Check and register the directory, or without a ``role`` only check it.

        A leader has one writer, with its own claim, for each role.
        """
        self.storage, self.group, self.folder = storage, destination.stored_group, destination.folder
        self.lineage = lineage = destination.lineage
        self.log = join(self.folder, LOG)
        self._prefix = os.fsdecode(destination.prefix)
        self._epoch = lineage.epochs[-1] if lineage.epochs else None
        self._name = f"{self._epoch.id}-{role}.json" if self._epoch else ""
        self._has_claimed = False
        self._progress = Progress()
        claims = self._check_claims()  # before any write, so that a copy does not disturb the original
        self._was_unclaimed = not claims
        self._log_names = self._check_log()
        if role is None:
            return
        if not self.group.encrypted:
            self._refuse_plaintext(is_unclaimed=not claims)
        if lineage.timeline and not claims:
            self._close_parent()
        repository.register(self._prefix, self.group, storage)

    def archive(self) -> SharedArchiveWriter:
        """Open the archive for writing."""
        return SharedArchiveWriter(
            self.log, self.group.cluster_id, self.storage, StateSummary.stamp_of, self._log_names, self
        )

    def claim(self, index: int, now_ms: int = 0) -> None:
        """Reserve the directory for this leader's history up to entry ``index``."""
        self._require_folder()
        if self._epoch is not None:
            self._write_claim(self.folder, Claim(FORMAT_VERSION, self._listed, index, self._progress, now_ms))
        claims = self._check_claims()
        if self._epoch is not None and not self._has_claimed:
            self._take_over(claims)
            if self._was_unclaimed:
                repository.register(self._prefix, self.group, self.storage, has_claimed=True)
        self._has_claimed = True

    def confirm(self, progress: Progress) -> None:
        """Record how far the archive is complete."""
        self._progress = max(self._progress, progress)
        self.claim(progress.index, progress.complete_ms)

    def require_own_term(self, term: int) -> None:
        """Refuse the data of a later leader, which this one's epoch does not identify."""
        if self._epoch is not None and term > self._epoch.term:
            raise RaftKVError("another leader has taken over, and continues the work")

    def reserve(self, last: LogPosition) -> None:
        """Claim the history up to a base that is yet to be uploaded."""
        self.require_own_term(last.term)
        self.claim(last.index)

    def before_write(self, last: LogPosition) -> None:
        self.require_own_term(last.term)
        if not self._has_claimed:
            self.claim(last.index)
        else:
            self._require_folder()
            self._require_claim()

    def after_write(self) -> None:
        self._check_claims()

    def found_deleted(self, path: str) -> NoReturn:
        raise DeletedError(f"{path} was deleted, wholly or in part; it is created again")

    def _require_claim(self) -> None:
        """A directory that was deleted and written again no longer says where this leader's term ends."""
        if self._name and not self.storage.exists(join(join(self.folder, CLAIMS), self._name)):
            self._check_claims()
            self.found_deleted(self.folder)

    def _require_folder(self) -> None:
        if not self.storage.exists(join(self.folder, GROUP)):
            self.found_deleted(self.folder)

    # ------------------------------------------------------------ one history
    @property
    def _listed(self) -> tuple[Epoch, ...]:
        return self.lineage.epochs[-CLAIMED_EPOCHS:]

    def _write_claim(self, folder: str, claim: Claim) -> None:
        self.storage.make_dir(join(folder, CLAIMS))
        write_file(join(folder, CLAIMS), self._name, encode_checked(claim), self.storage.unencrypted())

    def _check_claims(self) -> dict[str, Claim | None]:
        claims = repository.claims(self.folder, self.storage)
        for name, claim in claims.items():
            index = _BEYOND_ALL if claim is None else claim.index
            if self._epoch is None or not self.lineage.holds(name.partition("-")[0], index):
                fork = self.lineage.fork_from(() if claim is None else claim.epochs)
                raise ForkError(f"{self.folder} is claimed by another history of this cluster", fork)
            if claim is not None:
                self._progress = max(self._progress, claim.progress)
        return claims

    def _check_log(self) -> list[str]:
        """Check that no earlier leader has archived more of its term than this history has. Return the log's names."""
        names = self.storage.names(self.log)
        following = {epoch.term: after for epoch, after in pairwise(self.lineage.epochs)}
        for run in shared_runs(self.log, names):
            ends = [(file.last, file.last_term) for file in (*run.entries, *run.redundant)]
            for index, term in ends + [(base.index, base.term) for base in run.bases]:
                if (after := following.get(term)) and index > after.previous_end:
                    reason = f"{self.log} has entry {index} of term {term} that this cluster never had"
                    raise ForkError(reason, Fork(after.previous_end, after.started_ms))
        return names

    def _take_over(self, claims: dict[str, Claim | None]) -> None:
        """End the terms of the earlier leaders, and delete their claims, which this one implies."""
        for epoch, after in pairwise(self.lineage.epochs):
            if f"{epoch.id}-log.json" in claims:
                self._end_term(LogPosition(after.previous_end, epoch.term))
        with suppress(StorageError, OSError):  # the keys of an archive need not allow deletion
            for name in claims:
                if not name.startswith(f"{self.lineage.epochs[-1].id}-"):
                    self.storage.remove(join(join(self.folder, CLAIMS), name))

    def _end_term(self, last: LogPosition) -> None:
        if (name := term_end_name(last)) not in self._log_names:
            self._check_log()
            with suppress(FileNotFoundError):  # no late file can reach a directory that was deleted
                write_file(self.log, name, b"{}\n", self.storage.unencrypted())

    def _close_parent(self) -> None:
        """If a copy of this leader's disks has taken over the parent, make it leave too, so that it deletes nothing."""
        group = self.group
        parent = join(self._prefix, repository.group_name(group.cluster_id, group.incarnation, group.parent))
        found = [claim for claim in repository.claims(parent, self.storage).values() if claim is not None]
        if any(self._epoch in claim.epochs for claim in found):
            progress = max(claim.progress for claim in found)
            self._write_claim(parent, Claim(FORMAT_VERSION, self._listed, _BEYOND_ALL, progress))

    # ------------------------------------------------------------ encryption
    def _refuse_plaintext(self, *, is_unclaimed: bool) -> None:
        """Refuse to write if any timeline or shard of this cluster is encrypted. Release 0.2.0 did not record that."""
        if any(group.encrypted for group in self._related_groups()) or (is_unclaimed and self._has_encrypted_files()):
            raise RaftKVError(
                f"this cluster's files in {self._prefix} are encrypted but the leader has no backup_recipients; give "
                "every node the same. Only another prefix can be unencrypted"
            )

    def _related_groups(self) -> list[Group]:
        own, found = self.group, []
        for name in self.storage.names(self._prefix):
            if own.shard is not None or name.startswith(repository.group_name(own.cluster_id, own.incarnation)):
                with suppress(DamagedError, PermissionError):
                    found.append(repository.read_group(join(self._prefix, name), self.storage))
        return [
            group
            for group in filter(None, found)
            if group.incarnation == own.incarnation or (own.directory_id and group.directory_id == own.directory_id)
        ]

    def _has_encrypted_files(self) -> bool:
        newest = [(run.entries or run.bases)[-1].path for run in shared_runs(self.log, self._log_names)[-1:]]
        for path, record in repository.scheduled_backups(self.folder, self.storage)[-1:]:
            newest += [join(path, name) for name in self.storage.names(path)[-1:]] if record.sharded else [path]
        return any(self.storage.exists(path) and self.storage.is_encrypted(path) for path in newest)
