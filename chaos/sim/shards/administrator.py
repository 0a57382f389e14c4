"""The administrator of a simulated sharded cluster, who keeps slots moving while faults are injected."""

from __future__ import annotations

from random import Random
from typing import Any, Final

from chaos.sim.shards.group import ShardGroup
from chaos.sim.shards.workloads import World
from raftkv.errors import RaftKVError
from raftkv.machine.shards.directory import Directory
from raftkv.server.shards import Add, Cancel, Change, MoveSlots, Rebalance, Remove
from raftkv.store.slots import SLOTS

POLL_S: Final = 0.03
CANCELLING_RUNS: Final = 0.3
"""The share of runs in which plans are cancelled. In the others, every plan must be carried out in full."""
CANCEL_SHARE: Final = 0.01
"""The probability of cancelling the running plan at each poll."""
MOVE_WIDTHS: Final = (0, 0, 300, 3000, 8000)


class Administrator:
    """Adds and removes shards, rebalances, moves the slots that clients use, and cancels plans. Each request goes to a
    random node, which may be in any shard.
    """

    def __init__(self, world: World, slots: tuple[int, ...]) -> None:
        """``slots`` are those that clients use."""
        self._world = world
        self._slots = slots
        self._rng = Random(f"{world.label}/administrator")  # noqa: S311 -- seeded on purpose
        world.ownership.allows_cancelling = self._rng.random() < CANCELLING_RUNS
        self.accepted = 0
        """The number of requests that the cluster has accepted."""
        self.last_error = ""
        self._busy_until = 0.0

    @property
    def is_busy(self) -> bool:
        """Whether a request is waiting for its reply."""
        return self._world.scheduler.now < self._busy_until

    def poll(self) -> None:
        """Start the next plan whenever none is running, until the faults end."""
        world, rng = self._world, self._rng
        if not world.storming:
            return
        world.scheduler.after(POLL_S, self.poll)
        if self.is_busy:
            return
        if not world.ownership.directory.is_busy:
            self.request(self.choose())
        elif world.ownership.allows_cancelling and rng.random() < CANCEL_SHARE:
            self.request(Cancel())

    def choose(self) -> Change:
        """Return a random request that starts a plan."""
        rng, ownership = self._rng, self._world.ownership
        directory = ownership.directory
        active = [shard for shard in directory.shards if shard.state == "active"]
        spares, choice = self._spares(directory), rng.random()
        if spares and (len(active) < 2 or choice < 0.4):
            return self.add(spares[0])
        if len(active) > 2 and choice > 0.95:
            return Remove(rng.choice(active[1:]).number)
        slot, width = rng.choice(self._slots), rng.choice(MOVE_WIDTHS)
        targets = [shard.number for shard in active if shard.cluster_id != ownership.owner(slot)]
        if not targets or 0.85 < choice < 0.95:
            return Rebalance()
        return MoveSlots(max(0, slot - width), min(SLOTS - 1, slot + width), rng.choice(targets))

    def _spares(self, directory: Directory) -> list[ShardGroup]:
        known = {shard.cluster_id for shard in directory.shards}
        return [group for group in self._world.groups[1:] if group.cluster_id not in known]

    def add(self, group: ShardGroup) -> Add:
        """Return the request that makes ``group`` a shard."""
        node = self._rng.choice(group.nodes)
        return Add(group.cluster_id, node.id, node.address)

    def request(self, change: Change) -> None:
        """Send a request. Nothing happens if the chosen node is down."""
        world = self._world
        # A group that is not a shard yet would found a sharded cluster of its own.
        enlisted = {cluster_id for cluster_id, shard in world.ownership.shards.items() if shard.number}
        shards = [group for group in world.groups if group.cluster_id in enlisted]
        node = self._rng.choice(self._rng.choice([world.groups[0], *shards]).nodes)
        if not node.is_serving:
            return
        self._busy_until = world.scheduler.now + (0.5 if world.storming else world.profile.request_s)

        def done(_result: Any, error: RaftKVError | None) -> None:
            self._busy_until = 0.0
            if error is None:
                self.accepted += 1
                node.group.note("admin", node.id, str(change))
            else:
                self.last_error = f"{change} at {node.id}: {error}"
                node.group.trace.note(world.scheduler.now, "refused", node.id, self.last_error)

        node.call(node.control.administer, change, done)
