"""A simulation in which replicas silently diverge, and digest comparison must detect and repair them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from random import Random
from typing import Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import DIGEST_INTERVAL, Environment, SimMember
from chaos.sim.profiles import Profile
from chaos.sim.simulation import Simulation
from persistence.directory import DataDirectory
from raftkv.consensus.repair.verification import Outcome, describe
from raftkv.machine.full_digest import full_digest

STRAY_KEY: Final = b"stray"
"""The key that makes a replica diverge. No client uses it, so the usual client checks still apply."""
DIVERGE_GAP_S: Final = 1.5
REPAIRED_WITHIN_S: Final = 30.0


class DelayedDigester:
    """Stands in for the child process that a real node forks to compute a digest. Hashes the state when asked, and
    delivers the result a little later in virtual time.
    """

    cpu_s = 0.0

    def __init__(self, member: SimMember) -> None:
        self._member = member
        self._digest, self._ready_at = 0, 0.0
        self.running = False

    def start(self) -> None:
        member = self._member
        self._digest, _ = full_digest(member.machine)
        self.running, self._ready_at = True, member.monotonic() + member.snapshot_s()

    def poll(self) -> int | None:
        if self._member.monotonic() < self._ready_at:
            return None
        self.running = False
        return self._digest


class VerifyingMember(SimMember):
    """A node that takes part in digest comparisons, as a server does."""

    def __init__(self, world: Environment, node_id: str, peers: list[str], interval: int = DIGEST_INTERVAL) -> None:
        super().__init__(world, node_id, peers)
        self._interval = interval
        self.outcomes: list[Outcome] = []
        """The round outcomes across all incarnations."""
        self.installed = False
        """Whether this node has installed a leader's snapshot."""

    def configure(self, directory: DataDirectory) -> None:
        self.replica.snapshots.origin.persist(directory.copied_at, directory.record_copy)

    def _boot(self) -> None:
        super()._boot()
        verifier = self.replica.verifier
        verifier.enable(DelayedDigester(self), self._interval, lambda peer: self.others[peer].up)
        self.machine.on_computed_writes = verifier.running_hash.on_written
        verifier.running_hash.takes_part = lambda peer: self.others[peer].up
        verifier.on_outcome = self._on_outcome
        self.replica.snapshots.receiver.on_end = self._on_received

    def _on_received(self, _name: str, _size: int, error: OSError | None) -> None:
        self.installed |= error is None

    def _on_outcome(self, outcome: Outcome, index: int, digests: Mapping[str, int]) -> None:
        self.outcomes.append(outcome)
        if outcome != "agreed":
            self.world.note(outcome, self.id, f"at {index}: {describe(digests)}")


class DivergenceSimulation(Simulation):
    """A simulation that makes a fixed minority of the replicas diverge, by writing a key that bypasses the Raft log."""

    def __init__(self, seed: int, profile: Profile, nodes: int, *, diverges: bool = True) -> None:
        """Set up the simulation. If ``diverges`` is false, no replica is corrupted, and the run checks that no node
        falsely reports a divergence.
        """
        # A leader that has diverged must give up its leadership.
        super().__init__(seed, replace(profile, steady_leader=False) if diverges else profile, nodes)
        self._divergence_rng = Random(f"{self.label}/divergence")  # noqa: S311 -- seeded on purpose
        self._victims = self._divergence_rng.sample(self.ids, (nodes - 1) // 2) if diverges else []
        self.scheduler.after(DIVERGE_GAP_S, self._diverge)

    def make_member(self, node_id: str) -> SimMember:
        return VerifyingMember(self, node_id, self.ids)

    def _diverge(self) -> None:
        if not self._victims or self.scheduler.now >= self.healed_s:
            return
        member = self.members[self._divergence_rng.choice(self._victims)]
        if member.up:
            member.machine.keyspace[0].set(STRAY_KEY, self._divergence_rng.randbytes(4))
            self.note("diverges", member.id, "leader" if member.replica.core.is_leader else "follower")
        self.scheduler.after(DIVERGE_GAP_S * 2 * self._divergence_rng.random(), self._diverge)

    def _diverged(self) -> list[str]:
        """Return the replicas with the extra key. If snapshots have copied it to all, return those whose value differs
        from the most common one.
        """
        values = {item: self.members[item].machine.keyspace[0].raw(STRAY_KEY) for item in self.ids}
        found = list(values.values())
        right = max(found, key=found.count) if all(found) and self._copied() else None
        return [item for item, value in values.items() if value != right]

    def heal(self) -> None:
        super().heal()
        self._choose()

    def _choose(self) -> None:
        """Keep starting the repairs that need an operator. Nothing can be written until then."""
        diverged = self._diverged()
        running = [item for item in self.ids if self.members[item].up]
        healthy = [item for item in running if item not in diverged and not self._needs_snapshot(item)]
        # A repair after a failed apply copies a state too, which is no evidence until a comparison has confirmed it.
        has_copies = self._copied() or any(self.members[item].replica.snapshots.origin.copied_at for item in running)
        for member in map(self.members.__getitem__, diverged):
            replica = member.replica
            voters = replica.core.voters  # members may have left, so the healthy voters may no longer be a majority
            is_stuck = has_copies or 2 * len(set(healthy) & set(voters)) <= len(voters)
            if healthy and member.up and replica.core.dispute.startswith("no majority") and is_stuck:
                member.call(replica.state_repair.start, healthy, replica.core.committed, "an operator chose")
        self.scheduler.after(0.1, self._choose)

    def _needs_snapshot(self, node_id: str) -> bool:
        """Return whether a replica is behind a leader's log. It then has no state of its own to compare."""
        leaders = (member.replica for member in self.members.values() if member.up and member.replica.core.is_leader)
        found = (leader.replication.progress.get(node_id) for leader in leaders)
        return any(progress is not None and progress.needs_snapshot for progress in found)

    def _drain(self) -> None:
        """Wait until every diverged replica is repaired, and raise Violation if that takes too long.

        A replica diverges by getting an extra key outside the Raft log. A diverged leader may copy that key to all
        nodes in a snapshot, which also ends the wait.
        """
        deadline = self.scheduler.now + REPAIRED_WITHIN_S
        while diverged := self._diverged():
            if self.scheduler.now >= deadline:
                raise Violation("digest", f"{', '.join(diverged)} diverged and was not repaired")
            self.scheduler.run_until(self.scheduler.now + 0.1)
        for member in self.members.values():
            assert isinstance(member, VerifyingMember)
            if not self._victims and set(member.outcomes) - {"agreed"}:
                raise Violation("digest", f"{member.id} reported a divergence, but none was injected")
        super()._drain()

    def _copied(self) -> bool:
        """Return whether any follower has installed a leader's snapshot."""
        return any(isinstance(member, VerifyingMember) and member.installed for member in self.members.values())
