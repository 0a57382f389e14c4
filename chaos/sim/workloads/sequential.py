"""The base class of most simulated clients."""

from __future__ import annotations

from random import Random

from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import SimCluster


class SequentialClient:
    """A client that runs one operation at a time, with random pauses between."""

    def __init__(self, world: SimCluster, name: str) -> None:
        self.world = world
        self.name = name
        self.rng = Random(f"{world.label}/{name}")  # noqa: S311 -- seeded on purpose
        self.busy = False

    def start(self) -> None:
        """Schedule the first operation after a random delay."""
        self.world.scheduler.after(0.5 * self.rng.random(), self.next)

    def next(self) -> None:
        """Start the next operation."""
        raise NotImplementedError

    def pause(self, mean_s: float) -> None:
        """Schedule the next operation after a random pause."""
        self.busy = False
        self.world.scheduler.after(mean_s * self.rng.expovariate(1.0), self._resume)

    def _resume(self) -> None:
        if not self.world.draining:
            self.next()

    def member(self) -> SimMember | None:
        """Pick a random node, and return it if it is serving clients."""
        member = self.world.members[self.rng.choice(self.world.ids)]
        return member if member.is_serving else None
