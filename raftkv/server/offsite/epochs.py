"""Commits a leader's epoch, and new timelines (:mod:`raftkv.machine.lineage`)."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Callable
from hashlib import blake2b
from typing import Final

from raftkv.consensus.node import RaftNode
from raftkv.errors import RaftKVError
from raftkv.machine.lineage import TIMELINE_BYTES, Epoch, Fork, Lineage, recoveries_before
from raftkv.server.client_state import PendingGroup
from raftkv.server.connections import ConnectionHost
from raftkv.server.disk import last_up_to_term, stamp_after
from raftkv.versions import INCARNATIONS, TIMELINES

RETRY_S: Final = 1.0
UPGRADE_S: Final = 10.0
"""How long a node that has started may take to reach the cluster version before it reports an error."""
_UPGRADE: Final = "needs cluster version {}; upgrade every node, and raise max_cluster_version if it is set"
NEEDS_EPOCHS: Final = _UPGRADE.format(TIMELINES.start)


class Epochs:
    """Changes the replicated lineage. A change by a deposed leader fails, because its successor has made one first."""

    def __init__(self, node: ConnectionHost, raft: RaftNode) -> None:
        self._node = node
        self._raft = raft
        self._own: Epoch | None = None
        self._is_proposing = False
        self._retry_at = 0.0

    def report_missing_upgrade(self, now: float, report: Callable[[str], None]) -> None:
        """Report an error if the cluster is too old to identify its history at all."""
        if self._node.machine.cluster_version not in INCARNATIONS and now > self._node.started + UPGRADE_S:
            report(f"it {_UPGRADE.format(INCARNATIONS.start)}")

    def establish(self) -> Lineage | None:
        """Return the lineage under which this leader may write, or None while its epoch is being committed."""
        machine, core, term = self._node.machine, self._raft.replica.core, self._raft.status().term
        if core.log.term_at(core.applied) != term:
            return None
        if machine.cluster_version not in TIMELINES:
            return Lineage()
        lineage = machine.lineage.current
        if self._own is not None and self._own.term == term and lineage.epochs[-1:] == (self._own,):
            return lineage
        if self._may_propose():
            self._own = self._new_epoch(lineage, term)
            self._propose(lineage.begin(self._raft.replica.membership.incarnation, self._own))
        return None

    def fork(self, lineage: Lineage, at: Fork, reason: str, timeline: str | None = None) -> None:
        """Leave the timeline of ``lineage``, if that is still current, for a new one or for ``timeline``."""
        if lineage.epochs and lineage == self._node.machine.lineage.current and self._may_propose():
            if timeline is None:
                timeline = f"{secrets.token_hex(TIMELINE_BYTES)}{self._recoveries or ''}"
            self._propose(lineage.fork(timeline, at), reason)

    def predates_recovery(self, lineage: Lineage) -> bool:
        """Return whether the timeline may hold entries that the recovery of a shard has given up."""
        return recoveries_before(lineage.timeline) < self._recoveries

    @property
    def _recoveries(self) -> int:
        shards = self._node.machine.shards
        return 0 if shards.number is None else len(shards.directory.abandoned or ())

    def _new_epoch(self, lineage: Lineage, term: int) -> Epoch:
        core, settings = self._raft.replica.core, self._node.settings
        end, started_ms = 0, None
        if lineage.epochs and lineage.incarnation == self._raft.replica.membership.incarnation:
            previous = lineage.epochs[-1]
            end = last_up_to_term(core.log, previous.term, core.applied) or previous.index
            started_ms = stamp_after(core.log, end, core.applied)
        place = (socket.gethostname(), settings.peer_listen, settings.peer_advertise), settings.data_dir.absolute()
        return Epoch(
            secrets.token_hex(8),
            term,
            core.applied,
            end,
            started_ms or self._node.clock.wall_ms(),
            "-".join(blake2b(ascii(part).encode(), digest_size=4).hexdigest() for part in place),
            1000 * self._window_s(),
        )

    def _window_s(self) -> int:
        settings = self._node.settings
        if settings.backup_to is None and (settings.backup_keep_s or settings.shared_archive is None):
            return settings.backup_keep_s
        return max(settings.backup_keep_s, settings.backup_keep * settings.backup_interval_s)

    def _may_propose(self) -> bool:
        return not self._is_proposing and self._node.clock.monotonic() >= self._retry_at

    def _propose(self, new: Lineage, fork_reason: str = "") -> None:
        node = self._node

        def done(_result: object, _error: RaftKVError | None) -> None:
            self._is_proposing = False
            if node.machine.lineage.current != new:
                self._retry_at = node.clock.monotonic() + RETRY_S
            elif fork_reason:
                node.log.warning(
                    "NEW TIMELINE: the disks of this cluster were copied or have returned to a snapshot, or a shard was recovered",
                    timeline=new.timeline,
                    reason=fork_reason,
                )

        self._is_proposing = True
        node.forwarder.submit(PendingGroup(node.machine.lineage.change_to(new), [], 2, done))
