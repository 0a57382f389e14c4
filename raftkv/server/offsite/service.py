"""Decides which node writes to the shared storage, and tells the others how that is going.

Each group's leader writes its archive. The leader of shard 0, or of an unsharded cluster, runs the backup schedule
(:mod:`raftkv.backups.schedule`). Nothing of this is in the log: a new leader reads from the storage what has been done.
"""

from __future__ import annotations

import asyncio
import os
import socket
from functools import partial
from math import inf
from typing import Final

from msgspec import Struct

from raftkv.backups.channel import BackUp, Destination, Register, Result
from raftkv.consensus.node import RaftNode
from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import RaftKVError
from raftkv.offline.repository import FIRST_FORMAT, Group, group_name
from raftkv.server.connections import ConnectionHost
from raftkv.server.disk import BackupState, SharedArchiver
from raftkv.server.offsite.connection import BackupConnection, relay
from raftkv.server.offsite.job import Job
from raftkv.server.runtime import Component
from raftkv.server.shards import Done, Method
from raftkv.versions import V10

POLL_S: Final = 1.0
RETRY_S: Final = 2.0
RETRY_S_MAX: Final = 300.0
"""The limit of the delay after a failed backup, which doubles each time."""
UPGRADE_S: Final = 10.0
"""How long a node that has started may take to reach the cluster version before it reports an error."""


class _Status(Struct, frozen=True):
    backup: BackupState | None = None
    archive: tuple[int, int, int, str] | None = None
    """The arguments of :meth:`SharedArchiver.follow`."""


_STATUS: Final[Method[None, _Status]] = Method("offsite status", None, _Status, leader_only=True)


class OffsiteCopies(Component):
    """Runs the scheduled backups, and directs the shared archiver. Without either setting it does nothing."""

    def __init__(self, node: ConnectionHost, raft: RaftNode) -> None:
        self._node = node
        self._raft = raft
        self._archiver = node.archiver if isinstance(node.archiver, SharedArchiver) else None
        self.state = None if node.settings.backup_to is None else BackupState()
        self._group: Group | None = None
        """This node's group while it is the leader, and may write."""
        self._job: Job | None = None
        self._connections: set[asyncio.Task[object]] = set()
        self._due = self._poll_at = 0.0
        self._retry_s = RETRY_S
        node.shards.register(_STATUS, self._serve_status)

    def step(self) -> None:
        if self.state is None and self._archiver is None:
            return
        now = self._node.clock.monotonic()
        self._update_role(now)
        if self.state is not None and self._group is not None and self._job is None and now >= self._due:
            self._start_job(self._group)
        if now >= self._poll_at:
            self._poll()

    async def drain(self) -> None:
        if self._job is not None:
            self._job.cancel()
        for task in self._connections:
            task.cancel()

    # ------------------------------------------------------------ the role
    def _update_role(self, now: float) -> None:
        node, group = self._node, self._group
        incarnation, shards = self._raft.replica.membership.incarnation, node.machine.shards
        if not self._raft.is_leader or not incarnation or node.shards.data_refusal():
            group = None
            if self._raft.is_leader and node.machine.cluster_version < V10 and now > node.started + UPGRADE_S:
                self._report_old_version()
        elif group is None or group.shard != shards.number:
            cluster_id = self._raft.me.cluster_id
            group = Group(
                FIRST_FORMAT, cluster_id, incarnation, node.clock.wall_ms(), shards.number, shards.directory.id
            )
        if group is self._group:
            return
        self._group, self._due, self._retry_s = group, 0.0, RETRY_S
        if self._job is not None:
            self._job.cancel()
        if self._archiver is not None:
            self._archiver.destination = None if group is None else self._destination(node.settings.archive_dir, group)

    def _report_old_version(self) -> None:
        error = f"it needs cluster version {V10}; upgrade every node, and raise max_cluster_version if it is set"
        if self.state is not None:
            self.state.error = error
        if self._archiver is not None:
            self._archiver.state.error = error

    def _destination(self, prefix: os.PathLike[str] | str | None, group: Group) -> Destination:
        return Destination(os.fsencode(prefix or ""), group, self._node.settings.backup_recipients)

    # ------------------------------------------------------------ backups
    def _start_job(self, group: Group) -> None:
        settings, shards = self._node.settings, self._node.shards
        destination = self._destination(settings.backup_to, group)
        groups, targets = {0: group.name}, dict[int, list[TunnelTarget]]()
        owners = {item.shard for item in shards.ranges()}
        for shard in shards.shards():  # one that is joining or leaving need not be running while it has no slots
            if shard.number and (shard.state == "active" or shard.number in owners):
                groups[shard.number] = group_name(shard.cluster_id, shards.identity(shard.number).incarnation)
                targets[shard.number] = shards.targets(shard.number)[:1]
        archive = os.fsencode(settings.shared_archive or "")
        request = BackUp(destination, settings.backup_interval_s, settings.backup_keep, groups, archive)
        connect = partial(self._connect, targets)
        self._job = Job(Register(destination) if group.shard else request, connect, self._succeeded, self._done)

    def _connect(self, targets: dict[int, list[TunnelTarget]], shard: int, stream: socket.socket) -> None:
        """Connect ``stream`` to the node that was chosen for a shard. It must not change, since it has the snapshot."""
        loop = asyncio.get_running_loop()
        if shard and not targets[shard]:
            stream.close()
            return
        task: asyncio.Task[object] = loop.create_task(
            relay(stream, self._raft.links.tunnels, targets[shard][0])
            if shard
            else loop.connect_accepted_socket(lambda: BackupConnection(self._node), stream)
        )
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    def _succeeded(self, finished_ms: int) -> None:
        assert self.state is not None
        self.state.last_success_ms = finished_ms

    def _done(self, result: Result) -> None:
        job, state, log, now = self._job, self.state, self._node.log, self._node.clock.monotonic()
        assert job is not None and state is not None  # noqa: PT018 -- a job needs the state
        self._job = None
        if job.is_cancelled:
            return
        if result.error:
            log.warning(
                "backup failed; the node keeps running and will retry", reason=result.error, retry_s=self._retry_s
            )
            self._due = now + self._retry_s
            self._retry_s = min(2 * self._retry_s, RETRY_S_MAX, max(RETRY_S, self._node.settings.backup_interval_s))
        else:
            self._due, self._retry_s = inf if isinstance(job.request, Register) else now + result.due_in_s, RETRY_S
        if isinstance(job.request, BackUp):
            state.error = result.error
        if result.warning:
            log.warning("backup is verified, but incomplete", path=result.taken, reason=result.warning)
        elif result.taken:
            log.info("backup is verified", path=result.taken)

    # ------------------------------------------------------------ status
    def _serve_status(self, _request: None, done: Done) -> None:
        state = None if self._archiver is None else self._archiver.state
        done(
            _Status(self.state, None if state is None else (state.run, state.index, state.base_index, state.error)),
            None,
        )

    def _poll(self) -> None:
        """Ask this group's leader. The leader of another shard asks shard 0 about the backups."""
        raft, shards = self._raft, self._node.shards
        if raft.is_leader:
            if self.state is not None and shards.number:
                self._poll_at = inf
                shards.call(0, _STATUS, None, partial(self._learn, is_own_group=False))
        elif raft.leader_id and (target := raft.links.tunnel_target(raft.leader_id)) is not None:
            self._poll_at = inf
            shards.call_node(target, _STATUS, None, partial(self._learn, is_own_group=True))

    def _learn(self, status: _Status, error: RaftKVError | None, *, is_own_group: bool) -> None:
        self._poll_at = self._node.clock.monotonic() + POLL_S
        if error is not None or (is_own_group and self._raft.is_leader):
            return
        if self.state is not None:
            reported = status.backup or BackupState(error="the leader has no backup_to; give every node the same")
            self.state.error = reported.error
            self.state.last_success_ms = reported.last_success_ms or self.state.last_success_ms
        if self._archiver is not None and is_own_group:
            self._archiver.follow(
                *status.archive or (0, 0, 0, "the leader has another archive_dir; give every node the same")
            )
