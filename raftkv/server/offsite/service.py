"""Decides which node writes to the shared storage and to which timeline, and tells the others how that is going.

Each group's leader writes its archive, and the leader of shard 0 takes the backups. Only the lineage is in the log: a
new leader reads from the storage what has been done. Shard 0 begins a new timeline if any shard finds a fork, and the
others follow it, so that the directories of one history belong together.

To an idle shard's directory, a copy of the disks looks like the next leader, and only another shard's may show the fork.
So after all nodes have started, no shard writes until each has checked its directory. A node has then *joined* the
timeline, and passes that on to the nodes that start later, so that a failover does not depend on other shards.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from raftkv.backups.channel import Destination, ForkError, Survey, SurveyDirectory
from raftkv.consensus.membership.incarnation import all_began_empty
from raftkv.consensus.node import RaftNode
from raftkv.errors import RaftKVError
from raftkv.machine.lineage import Fork, Lineage
from raftkv.offline.repository import FIRST_FORMAT, Group
from raftkv.server.client_state import completed
from raftkv.server.connections import ConnectionHost
from raftkv.server.disk import BackupState, EventualProgress, RestoreState, SharedArchiver
from raftkv.server.offsite.backups import ScheduledBackups, further_shards
from raftkv.server.offsite.directory_check import DirectoryCheck
from raftkv.server.offsite.encryption import EncryptionCheck
from raftkv.server.offsite.epochs import NEEDS_EPOCHS, Epochs
from raftkv.server.offsite.restore_test import RestoreTester
from raftkv.server.offsite.survey import Surveyor
from raftkv.server.runtime import Component
from raftkv.server.shards import Done, Method

POLL_S: Final = 1.0
TIMELINE_WAIT_S: Final = 10.0
"""How long a new leader waits for other shards. It then goes on if it has joined the timeline, or reports an error."""
DRAIN_S: Final = 1.0
_DRAIN_POLL_S: Final = 0.01


class _Status(Struct, frozen=True):
    backup: BackupState | None = None
    archive: tuple[int, int, int, str] | None = None
    """The arguments of :meth:`SharedArchiver.follow`."""
    timeline: str = ""
    fork_ms: int = 0
    is_settled: bool = True
    """Whether the leader has found that timeline to be its own."""
    conflict: Fork | None = None
    """Set if it has found another history there."""
    reached_ms: int = 0
    test: tuple[int, str] = (0, "")
    """When this group's restore test last passed, and its error."""
    cluster: RestoreState | None = None
    survey_error: str = ""
    has_joined: bool = False
    is_checked: bool = True
    """Whether the leader has found no other history in its directories, or writes to none."""
    losses: int = 0
    eventual: EventualProgress | None = None
    can_complete: bool = True
    """Whether a backup of the leader would have every member's writes to eventual databases."""


_STATUS: Final[Method[None, _Status]] = Method("offsite status", None, _Status, leader_only=True)


class OffsiteCopies(Component):
    """Directs the scheduled backups, the shared archiver and the checks of both."""

    def __init__(self, node: ConnectionHost, raft: RaftNode) -> None:
        self._node = node
        self._raft = raft
        self._archiver = node.archiver if isinstance(node.archiver, SharedArchiver) else None
        self._backups = None if node.settings.backup_to is None else ScheduledBackups(node, raft, self._found_fork)
        self.state = None if self._backups is None else self._backups.state
        self.restorable = None if self.state is None and node.archiver is None else RestoreState()
        self._cluster = RestoreState()
        """The state of the shared storage, to which ``restorable`` adds this node's own archive."""
        self._prefixes = {os.fsencode(path) for path in (node.settings.backup_to, node.settings.shared_archive) if path}
        self._epochs = Epochs(node, raft)
        self._encryption = EncryptionCheck(node, raft)
        self._surveyor = Surveyor(node, self._archiver)
        self._own_surveyor = Surveyor(node, node.archiver)
        self._tester = RestoreTester(node, raft) if node.settings.restore_test_interval_s else None
        self._role: Destination | None = None
        """What this node writes as, while it is the leader and may write. It has no prefix."""
        self._conflict: ForkError | None = None
        self._check = DirectoryCheck(node.clock)
        self._has_joined = self._has_refused = False
        self._losses = 0
        self._leads_since = inf
        self._shards: dict[int, _Status] = {}
        """On a leader, what shard 0 has reported, or on that of shard 0, what the others have."""
        self._poll_at: dict[int | None, float] = {}
        if self._archiver is not None:
            self._archiver.on_fork, self._archiver.on_loss = self._found_fork, self._found_loss
        node.shards.register(_STATUS, self._serve_status)

    def step(self) -> None:
        now = self._node.clock.monotonic()
        if self._tester is not None:
            self._tester.poll()
        if self._prefixes:
            self._update_role(now)
            if self._role is not None:
                self._lead(self._role, now)
            self._poll(now)
        elif self._raft.is_leader and self._lineage.epochs:
            self._epochs.establish()  # or the next leader with the settings could not tell where the last one ended
        if self.restorable is not None:
            self._update_restorable(self.restorable)

    async def drain(self) -> None:
        """Stop the jobs, and prepare the archiver's last writes while this node still leads."""
        if self._archiver is not None and self._raft.is_leader:
            with suppress(TimeoutError, RaftKVError):
                async with asyncio.timeout(DRAIN_S):
                    while self._update_role(self._node.clock.monotonic()):  # noqa: ASYNC110 -- steps have ended
                        await asyncio.sleep(_DRAIN_POLL_S)
                    self._archiver.confirmed(await completed(self._raft.read_barrier), None)
        self._own_surveyor.reset()
        self._reset_jobs()

    # ------------------------------------------------------------ the role
    @property
    def _lineage(self) -> Lineage:
        """The replicated lineage, unless it is that of the cluster from which this one was restored."""
        lineage = self._node.machine.lineage.current
        return lineage if lineage.incarnation == self._raft.replica.membership.incarnation else Lineage()

    def _update_role(self, now: float) -> bool:
        """Return whether this node leads, but has to wait before it writes."""
        node = self._node
        if not self._raft.is_leader or not self._raft.replica.membership.incarnation or node.shards.data_refusal():
            if self._raft.is_leader:
                self._epochs.report_missing_upgrade(now, self._report)
            self._leads_since = inf
            self._shards.clear()
            self._encryption.reset()
            self._check.reset()
            self._set_role(None)
            return False
        self._leads_since = min(self._leads_since, now)
        lineage, refusal = self._epochs.establish(), self._encryption.refusal(now)
        may_write = lineage is not None and self._agrees_on_timeline(lineage, now) and refusal == ""
        if refusal:
            self._report(refusal)
        self._set_role(lineage if may_write else None)
        return not may_write and not refusal

    def _set_role(self, lineage: Lineage | None) -> None:
        node, shards, role = self._node, self._node.machine.shards, self._role
        if lineage is None:
            role = None
        elif role is None or (role.lineage, role.group.shard) != (lineage, shards.number):
            role, self._has_joined = self._new_role(lineage), True
        if role is not self._role:
            if self._conflict is not None or (self._has_refused and role is not None):
                self._report("")
            self._role, self._conflict = role, None
            self._reset_jobs()
            if self._archiver is not None:
                self._archiver.destination = self._destination(node.settings.archive_dir)

    def _new_role(self, lineage: Lineage) -> Destination:
        node, shards = self._node, self._node.machine.shards
        names = self._raft.me.cluster_id, self._raft.replica.membership.incarnation
        group = Group(FIRST_FORMAT, *names, node.clock.wall_ms(), shards.number, shards.directory.id)
        configuration = self._raft.replica.membership.latest
        disks = *configuration.removed, *(member.disk for member in configuration.members)
        group = replace(group, founded_empty=all_began_empty(disks))
        return Destination(b"", group, node.settings.backup_recipients, lineage)

    def _found_loss(self) -> None:
        """Distrust what was known about the storage, and read it again."""
        self._losses += 1
        self._cluster = RestoreState()
        self._reset_jobs()
        if self._tester is not None:
            self._tester.forget()
        if self.state is not None and not self._node.shards.number:
            self.state.error = "files were deleted from the storage; the backups are being checked"

    def _reset_jobs(self) -> None:
        for jobs in (self._backups, self._surveyor, self._tester, self._check):
            if jobs is not None:
                jobs.reset()

    def _report(self, error: str) -> None:
        """Say why this leader does not write."""
        self._has_refused = bool(error)
        if self.state is not None:
            self.state.error = error
        if self._archiver is not None:
            self._archiver.state.error = error

    def _destination(self, prefix: os.PathLike[str] | str | None) -> Destination | None:
        return None if self._role is None or prefix is None else replace(self._role, prefix=os.fsencode(prefix))

    # ------------------------------------------------------------ timelines
    def _found_fork(self, destination: Destination, error: ForkError) -> RaftKVError:
        """Note that a new timeline is needed, and return the error to report until then."""
        if not destination.lineage.epochs:
            return RaftKVError(f"{error.message}. A new timeline {NEEDS_EPOCHS}")
        self._conflict = error
        return RaftKVError(
            f"{error.message}; {'shard 0' if destination.group.shard else 'the leader'} is to begin a new timeline"
        )

    def _agrees_on_timeline(self, lineage: Lineage, now: float) -> bool:
        """Begin a new timeline or follow shard 0 to one, as needed. Return False if this shard must wait for that."""
        if not self._node.shards.number:
            if self._epochs.predates_recovery(lineage):
                self._epochs.fork(lineage, Fork(0, self._node.clock.wall_ms()), "a shard was recovered")
                return False
            if self._conflict is not None and self._role is not None:
                self._epochs.fork(self._role.lineage, self._conflict.fork, self._conflict.message)
            for number, status in self._shards.items():
                if status.conflict is not None and status.timeline == lineage.timeline:
                    self._epochs.fork(lineage, Fork(0, status.conflict.since_ms), f"shard {number} has forked")
            return self._has_joined or not lineage.epochs or self._are_shards_checked(lineage, now)
        head = self._shards.get(0)
        if head is None or not head.is_settled:
            if self._has_joined or not lineage.epochs:
                return self._role is not None or now >= self._leads_since + TIMELINE_WAIT_S
            self._check.step(tuple(replace(self._new_role(lineage), prefix=prefix) for prefix in self._prefixes))
            self._wait_for(0, now)
            return False
        self._check.reset()
        if head.timeline != lineage.timeline:
            self._epochs.fork(lineage, Fork(0, head.fork_ms), "shard 0 has begun it", head.timeline)
            if not lineage.epochs:
                self._report(f"the timeline of shard 0 {NEEDS_EPOCHS}")
        return head.timeline == lineage.timeline

    def _are_shards_checked(self, lineage: Lineage, now: float) -> bool:
        if any(status.has_joined for status in self._shards.values()):
            return True
        for number in further_shards(self._node):
            status = self._shards.get(number)
            if status is None or (status.timeline == lineage.timeline and not status.is_checked):
                self._wait_for(number, now)
                return False
        return True

    def _wait_for(self, shard: int, now: float) -> None:
        if (checked := self._check.result) is not None and checked.error:
            self._report(checked.error)
        elif now >= self._leads_since + TIMELINE_WAIT_S:
            self._report(
                f"nothing is written until shard {shard} has confirmed the timeline; start that shard, or see its errors"
            )

    # ------------------------------------------------------------ the leader's jobs
    def _lead(self, role: Destination, now: float) -> None:
        archiver, backups, settings = self._archiver, self._backups, self._node.settings
        if self._conflict is not None:
            return
        if archiver is not None and not archiver.is_continuing and settings.archive_dir == settings.backup_to:
            if self.state is not None and archiver.state.error:
                self.state.error = archiver.state.error
            return  # a fork from files without a claim shows only in the archive
        numbers = [] if role.group.shard else sorted(further_shards(self._node))
        groups = [self._status(), *(self._shard_status(number) for number in numbers)]
        backup_to = self._destination(settings.backup_to)
        if backups is not None and backup_to is not None:
            backups.step(backup_to, now, can_complete=all(status.can_complete for status in groups))
        archive = archiver.destination if archiver and archiver.is_continuing and archiver.state.index else None
        reached_ms = min(status.reached_ms for status in groups)
        if backups is None or not backups.has_claimed:
            backup_to = None
        if archive or backup_to:
            request = Survey(archive, backup_to, (0, *numbers), 0 if backups else settings.backup_keep_s)
            changes = [
                (
                    item.losses,
                    item.archive and item.archive[2],
                    item.reached_ms > 0,
                    item.eventual and item.eventual.copy,
                )
                for item in groups
            ]
            self._surveyor.step(request, reached_ms, (backups and backups.runs, changes))
        if (found := self._surveyor.found) is None and not self._surveyor.error:
            return
        if found is not None and self._tester is not None and archiver is not None and archive is not None:
            self._tester.step(archive, archiver.state, found.tested_ms)
        if not role.group.shard:
            first_ms, last_ms = self._surveyor.times(reached_ms) or (0, 0)
            times, errors = zip(*(status.test for status in groups), strict=True)
            error = max(status.survey_error for status in groups)
            self._cluster = RestoreState(first_ms, last_ms, min(times), max(errors), role.lineage.timeline, error)

    # ------------------------------------------------------------ status
    def _update_restorable(self, state: RestoreState) -> None:
        archiver, own, timeline = self._node.archiver, self._node.settings.own_archive, self._lineage.timeline
        if timeline != state.timeline:  # what was known is about another directory
            if self.state is not None:
                self.state.last_success_ms = 0
            if self._tester is not None:
                self._tester.forget()
        cluster = self._cluster if self._cluster.timeline == timeline else RestoreState()
        times = [cluster.first_ms, cluster.last_ms] if cluster.last_ms else []
        if own is not None and archiver is not None and archiver.state.index:
            self._own_surveyor.step(SurveyDirectory(os.fsencode(own)), archiver.state.complete_ms)
            times += self._own_surveyor.times(archiver.state.complete_ms)
        state.first_ms, state.last_ms = min(times, default=0), max(times, default=0)
        state.tested_ms, state.test_error, state.timeline = cluster.tested_ms, cluster.test_error, timeline
        if self._tester is not None and not state.test_error:
            state.test_error = self._tester.overdue(state.tested_ms)
        state.error = cluster.error or self._own_surveyor.error

    def _shard_status(self, number: int) -> _Status:
        status = self._shards.get(number)
        return status if status is not None and status.timeline == self._lineage.timeline else _Status()

    def _status(self) -> _Status:
        archiver, tester, lineage = self._archiver, self._tester, self._lineage
        state = None if archiver is None else archiver.state
        is_current = self._role is not None and self._role.lineage == lineage
        is_own = (archiver is not None and archiver.is_continuing) or bool(self._backups and self._backups.has_claimed)
        checked = self._check.result
        checked_fork = None if checked is None else checked.fork
        return _Status(
            self.state,
            None if state is None else (state.run, state.index, state.base_index, state.error),
            lineage.timeline,
            lineage.forked.since_ms,
            not self._prefixes or (is_current and is_own and self._conflict is None),
            self._conflict.fork if is_current and self._conflict is not None else checked_fork,
            0 if state is None else state.complete_ms,
            (0, "a leader has no restore_test_interval_s; give every node the same")
            if tester is None
            else (tester.tested_ms, tester.error),
            self._cluster,
            self._surveyor.error,
            self._has_joined,
            not self._prefixes or (checked is not None and not checked.error),
            self._losses,
            None if state is None else state.eventual,
            self._node.eventual is None or self._node.eventual.is_complete,
        )

    def _serve_status(self, _request: None, done: Done) -> None:
        done(self._status(), None)

    def _poll(self, now: float) -> None:
        """Ask this group's leader. The leaders of shard 0 and of each other shard ask one another."""
        raft, shards = self._raft, self._node.shards
        if raft.is_leader:
            for number in [0] if shards.number else further_shards(self._node):
                if now >= self._poll_at.get(number, 0.0):
                    self._poll_at[number] = inf
                    shards.call(number, _STATUS, None, partial(self._learn, number))
        elif (
            now >= self._poll_at.get(None, 0.0)
            and raft.leader_id
            and (target := raft.links.tunnel_target(raft.leader_id))
        ):
            self._poll_at[None] = inf
            shards.call_node(target, _STATUS, None, partial(self._learn, None))

    def _learn(self, shard: int | None, status: _Status, error: RaftKVError | None) -> None:
        """Take the answer of another shard, or with None, of this group's leader."""
        self._poll_at[shard] = self._node.clock.monotonic() + POLL_S
        if error is not None or (shard is None) == self._raft.is_leader:
            return
        self._has_joined |= shard is None and status.has_joined
        if shard is not None:
            self._shards[shard] = status
        elif self._archiver is not None:
            archive = status.archive or (0, 0, 0, "the leader lacks this archive_dir; give every node the same")
            self._archiver.follow(*archive, status.eventual)
            if self._tester is not None:
                self._tester.tested_ms, self._tester.error = status.test
        if shard:
            return
        self._cluster = status.cluster or self._cluster
        if self.state is not None:
            reported = status.backup or BackupState(error="the leader has no backup_to; give every node the same")
            self.state.error = reported.error
            if reported.is_known or reported.last_success_ms:
                self.state.last_success_ms, self.state.is_known = reported.last_success_ms, True
