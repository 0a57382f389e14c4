"""Spreads the leaders of the shards over the hosts, since a leader does more work than a follower.

Leadership moves only to a host that leads at least two shards fewer. Every transfer thus improves the balance, and none
is undone by another. A leader that an operator chose is left alone.

Priorities come first: :mod:`raftkv.consensus.placement` moves each shard's leadership to a higher ``leader_priority``,
and this module only chooses among the members whose priority equals the leader's.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from functools import partial
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.server.shards.messages import LEAD
from raftkv.server.shards.replica import MemberView, Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.tasks import Done
from raftkv.server.shards.view import ClusterView, ShardView

INTERVAL_S: Final = 2.0
SETTLED_S: Final = 30.0
"""How long a shard's leader and reachable members must have stayed the same before its leadership is moved."""
BACKOFF_S: Final = 600.0
"""How long a shard is left alone after an attempt. If the chosen node cannot keep leading, this limits the harm."""


def _host(member: MemberView) -> str:
    return member.peer_address.rpartition(":")[0]


def choose_transfer(shards: list[ShardView], movable: Collection[int]) -> tuple[int, str] | None:
    """Return a shard among ``movable`` and the member that should lead it, or None if no transfer would help."""
    current = {shard.number: m for shard in shards for m in shard.members if m.node_id == shard.leader}
    leaders = Counter(map(_host, current.values()))
    options = [
        (leaders[_host(member)] - leaders[_host(current[shard.number])], -shard.number, member.node_id)
        for shard in shards
        if shard.number in movable and shard.number in current
        for member in shard.members
        if member.voter and member.reachable and member.leader_priority == current[shard.number].leader_priority
    ]
    difference, number, node_id = min(options, default=(0, 0, ""))
    return (-number, node_id) if difference <= -2 else None


class LeaderSpreader:
    """Chooses transfers on the leader of shard 0, and carries them out on the leader of each shard."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc) -> None:
        self._replica = replica
        self._view = view
        self._rpc = rpc
        self._attempted_at: dict[int, float] = {}
        rpc.register(LEAD, self._serve_lead)

    async def run(self) -> None:
        replica, view = self._replica, self._view
        since: dict[ShardView, float] = {}
        while True:
            await replica.sleep(INTERVAL_S)
            now, shards = replica.clock.monotonic(), [shard for shard in view.shards() if shard.state == "active"]
            since = {shard: since.get(shard, now) for shard in shards}
            movable = {shard.number for shard in shards if now >= since[shard] + SETTLED_S and self._may_move(shard)}
            is_calm = not view.directory.is_busy and all(shard.leader for shard in shards)
            if is_calm and (choice := choose_transfer(shards, movable)) is not None:
                await self._transfer(*choice)

    def _may_move(self, shard: ShardView) -> bool:
        listed, attempted_at = self._view.directory.shard(shard.number), self._attempted_at.get(shard.number)
        if attempted_at is not None and self._replica.clock.monotonic() < attempted_at + BACKOFF_S:
            return False
        return listed is not None and listed.pinned_leader != shard.leader

    async def _transfer(self, shard: int, node_id: str) -> None:
        self._attempted_at[shard] = self._replica.clock.monotonic()
        self._replica.log.info("spreading leaders", shard=shard, leader=node_id)
        try:
            await self._rpc.request(shard, LEAD, node_id)
        except RaftKVError as error:
            self._replica.log.warning("leadership was not transferred", shard=shard, reason=error.message)

    def _serve_lead(self, node_id: str, done: Done) -> None:
        if self._replica.has_stalled(node_id):
            done(None, RaftKVError(f"the disk of {node_id} has recently stalled or been slow"))
        else:
            self._replica.transfer_leadership(node_id, partial(done, None))
