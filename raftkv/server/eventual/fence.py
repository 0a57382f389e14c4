"""Stops a node from acknowledging writes to eventual databases that no member would ever receive.

Members do not communicate with a removed node. So a node *fences* itself, that is, refuses such writes, when the leader
warns that the node is about to be removed, or when the node learns that it has been removed already.

The fence is recorded in a file, so it survives restarts. It is lifted only when a quorum confirms that the node is
still a member. Lifting it after a timeout would not be safe, because a partition may keep the node from learning that
it was removed.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from persistence.directory import write_file
from persistence.files import OsFiles
from raftkv.consensus.node import RaftNode
from raftkv.errors import NodeStoppedError, NoLeaderError, RaftKVError
from raftkv.server.telemetry import Logger
from raftkv.server.writes import DRAIN_HOLD_S
from raftkv.util.paths import exists

FILE: Final = "eventual-fenced"
CONFIRM_AGAIN_S: Final = 0.5
CONTACT_S: Final = 1.0
"""How long a starting node waits for a member to tell it whether it was removed while it was down."""
FENCED: Final = "this node is leaving the cluster or was removed: nothing was done; use another node"
NO_MEMBER: Final = "this node is not a member of the cluster: nothing was done; use another node"


class WriteFence:
    """Decides whether this node may accept writes to eventual databases."""

    def __init__(self, directory: str, raft: RaftNode, monotonic: Callable[[], float], log: Logger) -> None:
        self._path = Path(directory, FILE)
        self._raft = raft
        self._monotonic = monotonic
        self._log = log
        self._fenced = exists(self._path)
        self._removal_until = monotonic() + DRAIN_HOLD_S if self._fenced else 0.0
        """The time until which an announced removal may still be committed."""
        self._confirm_at = 0.0
        self._contact_until: float | None = None

    def start(self) -> None:
        """Start the startup timer during which commands wait for this node's first contact with another member. That
        contact reveals whether this node was removed from the cluster while it was down.
        """
        self._contact_until = self._monotonic() + CONTACT_S

    @property
    def undecided(self) -> bool:
        """Whether commands should wait, because the node has just started and does not yet know whether it was removed
        from the cluster while it was down.
        """
        if self._contact_until is None:
            return False
        peers = self._raft.status().peers
        admitted = not peers or any(map(self._raft.links.both_ways, peers))
        if admitted or self.refusal() is not None or self._monotonic() >= self._contact_until:
            self._contact_until = None
        return self._contact_until is not None

    @property
    def removal_pending(self) -> bool:
        """Whether the leader has announced, within the last few seconds, that it is about to remove this node."""
        return self._monotonic() < self._removal_until

    def refusal(self) -> RaftKVError | None:
        """Return the error that writes are refused with, or None if they may run."""
        replica = self._raft.replica
        if self._fenced or replica.membership.removed:
            return NoLeaderError(FENCED)
        if replica.membership.latest.get(self._raft.me.node_id) is None:
            return NoLeaderError(NO_MEMBER)
        return NodeStoppedError(replica.core.halted) if replica.core.halted else None

    def announce_removal(self) -> None:
        """Stop accepting writes to eventual databases, because the leader is about to remove this node."""
        self._removal_until = self._monotonic() + DRAIN_HOLD_S
        self._fence()

    def step(self, now: float) -> None:
        """Stop accepting writes to eventual databases if this node was removed from the cluster.

        Writes also stop when the leader announces that it will remove this node. If no removal follows, request a read
        barrier to confirm that this node is still a member, so that writes can resume.
        """
        if self._raft.replica.membership.removed:
            self._fence()
        elif self._fenced and now >= max(self._removal_until, self._confirm_at):
            self._confirm_at = now + CONFIRM_AGAIN_S
            self._raft.read_barrier(partial(self._confirmed, self._removal_until))

    def _fence(self) -> None:
        if self._fenced:
            return
        self._fenced = True
        try:
            write_file(str(self._path.parent), FILE, b"", OsFiles())
        except OSError as error:
            self._log.error("the write fence will not survive a restart", file=str(self._path), reason=str(error))
        self._log.info("this node is being removed and no longer accepts writes to eventual databases")

    def _confirmed(self, removal_until: float, _index: int, error: RaftKVError | None) -> None:
        """Accept writes to eventual databases again if a read barrier has confirmed that this node is still a member,
        and no new removal was announced meanwhile.
        """
        announced_again = removal_until != self._removal_until
        if self._fenced and error is None and not announced_again and self._raft.status().is_member:
            self._fenced = False
            self._log.info("this node is still a member: it accepts writes to eventual databases again")
            self._path.unlink(missing_ok=True)  # not synced: if the file reappears, the node only checks again
