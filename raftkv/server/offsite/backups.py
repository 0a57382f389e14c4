"""Runs the backup schedule (:mod:`raftkv.backups.schedule`) on the leader of shard 0, or of an unsharded cluster."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from raftkv.backups.channel import BackUp, Destination, ForkError, Register, Result
from raftkv.consensus.node import RaftNode
from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import RaftKVError
from raftkv.offline.repository import group_name
from raftkv.server.connections import ConnectionHost
from raftkv.server.disk import BackupState
from raftkv.server.offsite.connection import backup_connection, relay
from raftkv.server.offsite.job import JobSlot

RETRY_S: Final = 2.0
RETRY_S_MAX: Final = 300.0
"""The limit of the delay after a failed backup, which doubles each time."""
CLAIM_S: Final = 300.0
"""How often a leader renews its claim between backups, so that a copy of its disks finds the directory taken."""


def further_shards(node: ConnectionHost) -> dict[int, str]:
    """Return the cluster IDs of the shards after shard 0. One that joins or leaves counts only while it has slots."""
    owners = {item.shard for item in node.shards.ranges()}
    return {
        shard.number: shard.cluster_id
        for shard in node.shards.shards()
        if shard.number and (shard.state == "active" or shard.number in owners)
    }


class ScheduledBackups:
    """The leader of any other shard only registers and claims its directory."""

    def __init__(
        self, node: ConnectionHost, raft: RaftNode, on_fork: Callable[[Destination, ForkError], RaftKVError]
    ) -> None:
        self._node = node
        self._raft = raft
        self._on_fork = on_fork
        self.state = BackupState()
        self.runs = 0
        """The number of times that the schedule has run without an error."""
        self._slot = JobSlot()
        self._connections: set[asyncio.Task[object]] = set()
        self.reset()

    def reset(self) -> None:
        """Give up the work for the last destination."""
        self._slot.cancel()
        for task in self._connections:
            task.cancel()
        self._due, self._retry_s = 0.0, RETRY_S
        self.has_claimed = False
        self._awaits_completeness = False
        """Whether the newest backup is incomplete, and another would have been too."""

    def step(self, destination: Destination, now: float, *, can_complete: bool) -> None:
        """``can_complete`` says whether a backup that began now would have all eventual writes, as far as is known."""
        if not self._slot.is_free or (now < self._due and not (self._awaits_completeness and can_complete)):
            return
        settings, shards, applied = self._node.settings, self._node.shards, self._raft.replica.core.applied
        done = partial(self._done, destination, can_complete=can_complete)
        if destination.group.shard:
            self._slot.start(Register(destination, applied), done)
            return
        groups, targets = {0: destination.stored_group.name}, dict[int, list[TunnelTarget]]()
        for number, cluster_id in further_shards(self._node).items():
            groups[number] = group_name(cluster_id, shards.identity(number).incarnation, destination.lineage.timeline)
            targets[number] = shards.targets(number)[:1]
        archive = os.fsencode(settings.shared_archive or "")
        request = BackUp(
            destination,
            settings.backup_interval_s,
            settings.backup_keep,
            groups,
            archive,
            settings.backup_keep_s,
            applied,
            can_complete,
        )
        self._slot.start(request, done, partial(self._connect, targets), self._succeeded)

    def _connect(self, targets: dict[int, list[TunnelTarget]], shard: int, stream: socket.socket) -> None:
        """Connect ``stream`` to the node that was chosen for a shard. It must not change, since it has the snapshot."""
        loop = asyncio.get_running_loop()
        if shard and not targets[shard]:
            stream.close()
            return
        task: asyncio.Task[object] = loop.create_task(
            relay(stream, self._raft.links.tunnels, targets[shard][0])
            if shard
            else loop.connect_accepted_socket(lambda: backup_connection(self._node), stream)
        )
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    def _succeeded(self, finished_ms: int) -> None:
        if not self._slot.is_cancelled:
            if finished_ms < self.state.last_success_ms:
                self.state.error = "the newest backup is no longer in the storage"
            self.state.last_success_ms, self.state.is_known, self.has_claimed = finished_ms, True, True

    def _done(self, destination: Destination, result: Result, *, can_complete: bool) -> None:
        log, now, error = self._node.log, self._node.clock.monotonic(), result.error
        self._awaits_completeness = bool(result.warning) and not can_complete
        if result.fork is not None:
            error = self._on_fork(destination, ForkError(error, result.fork)).message
        if error:
            log.warning("backup failed; the node keeps running and will retry", reason=error, retry_s=self._retry_s)
            self._due = now + self._retry_s
            self._retry_s = min(2 * self._retry_s, RETRY_S_MAX, max(RETRY_S, self._node.settings.backup_interval_s))
        else:
            self._due = now + (CLAIM_S if destination.group.shard else min(CLAIM_S, result.due_in_s))
            self._retry_s = RETRY_S
            self.runs += 1
        if not destination.group.shard:
            self.state.error = error or result.warning
        if result.taken and result.warning:
            log.warning("backup is verified, but incomplete", path=result.taken, reason=result.warning)
        elif result.taken:
            log.info("backup is verified", path=result.taken)
