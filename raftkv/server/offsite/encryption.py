"""Keeps a leader without ``backup_recipients`` from writing while another node has them.

Once the storage has encrypted files, :mod:`raftkv.backups.timeline` refuses too, whichever nodes are running.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from raftkv.consensus.node import RaftNode
from raftkv.errors import RaftKVError
from raftkv.server.connections import ConnectionHost
from raftkv.server.shards import Method

POLL_S: Final = 5.0
_ENCRYPTS: Final[Method[None, bool]] = Method("offsite encrypts", None, bool, needs_quorum=False)


class EncryptionCheck:
    """Asks the connected members, and the other shards, whether they encrypt."""

    def __init__(self, node: ConnectionHost, raft: RaftNode) -> None:
        self._node = node
        self._raft = raft
        self._refusal: str | None = None
        self._asked: set[str] = set()
        self._encrypting: set[str] = set()
        self._poll_at = 0.0
        node.shards.register(_ENCRYPTS, lambda _request, done: done(bool(node.settings.backup_recipients), None))

    def refusal(self, now: float) -> str | None:
        """Return why this leader must not write, an empty string if it may, or None until the others have answered."""
        if self._node.settings.backup_recipients:
            return ""
        if not self._asked and now >= self._poll_at:
            self._poll_at = now + POLL_S
            self._poll()
        return self._refusal

    def reset(self) -> None:
        """Forget the answers, because this node does not lead."""
        self._refusal, self._poll_at = None, 0.0

    def _poll(self) -> None:
        shards = self._node.shards
        calls = {
            name: partial(shards.call_node, target)
            for name, peer in self._raft.status().peers.items()
            if peer.connected and (target := self._raft.links.tunnel_target(name)) is not None
        }
        for shard in shards.shards():
            if bool(shard.number) != bool(shards.number):
                calls[f"shard {shard.number}"] = partial(shards.call, shard.number)
        self._asked, self._encrypting = set(calls), set()
        for name, call in calls.items():
            call(_ENCRYPTS, None, partial(self._answered, name))
        self._conclude()

    def _answered(self, name: str, encrypts: object, _error: RaftKVError | None) -> None:
        self._asked.discard(name)
        if encrypts:
            self._encrypting.add(name)
        self._conclude()

    def _conclude(self) -> None:
        if self._encrypting:
            self._refusal = (
                f"nothing is written because {min(self._encrypting)} encrypts and the leader has no backup_recipients; "
                "give every node the same"
            )
        elif not self._asked:
            self._refusal = ""
