"""A simulated cluster without faults, driven step by step by the tests of state repair and digests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.profiles import Profile
from chaos.sim.simulation import pinned
from chaos.sim.variants.divergence import VerifyingMember
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.protocol.encoder import encode_command


class Cluster(SimCluster):
    """A cluster that remembers the acknowledged writes, so that it can check them on every member."""

    def __init__(self, seed, nodes, digest_interval=0, **profile):
        """Digests are compared only with a ``digest_interval``."""
        self._digest_interval = digest_interval
        super().__init__(seed, Profile("repair", "no fault by chance", **profile), nodes)
        self.acknowledged = {}
        self._written = 0
        for member in self.members.values():
            member.start()
        self.until(self.leader)

    def make_member(self, node_id):
        if not self._digest_interval:
            return super().make_member(node_id)
        return VerifyingMember(self, node_id, self.ids, self._digest_interval)

    def run(self, seconds):
        self.scheduler.run_until(self.scheduler.now + seconds)

    def until(self, condition, seconds=20.0, step=0.005):
        deadline = self.scheduler.now + seconds
        while not condition():
            assert self.scheduler.now < deadline, "\n".join(self.trace.lines(30))
            self.run(step)

    def followers(self):
        return [member for member in self.members.values() if member is not self.leader()]

    def submit(self):
        """Propose one SET of a new key; the returned list gets its error, or None."""
        self._written += 1
        key, value, outcome = b"key:%d" % self._written, b"value:%d" % self._written, []

        def done(_result, error):
            if error is None:
                self.acknowledged[key] = value
            outcome.append(error)

        self.until(self.leader)
        self.leader().propose(encode_group(Group(PLAIN, 0, 1, encode_command([b"SET", key, value]))), done)
        return outcome

    def write(self, count):
        for _ in range(count):
            outcome = self.submit()
            self.until(outcome.__len__)

    def settle(self):
        """Wait until every member that is up has applied the leader's whole log."""

        def settled():
            leader = self.leader()
            cores = [member.replica.core for member in self.members.values() if member.up]
            return leader and all(core.applied == leader.log.last_index and not core.apply_paused for core in cores)

        self.until(settled)

    def corrupt(self, member, key=b"key:1", value=b"wrong"):
        """Change a value without going through the log or the digest cache, as faulty RAM would."""
        database = member.machine.keyspace.databases[0]
        next(bucket for bucket in map(database.bucket, database.used_slots()) if key in bucket).put(key, value)

    def get(self, member, key=b"key:1"):
        return member.query([b"GET", key], member.machine.stamp_ms)

    def check(self):
        """Assert that every running member has every acknowledged write and the same digest."""
        self.settle()
        members = [member for member in self.members.values() if member.up]
        for member in members:
            assert {key: self.get(member, key) for key in self.acknowledged} == self.acknowledged, member.id
        assert len({member.machine.digest() for member in members}) == 1

    def bounce(self, member, *, power=False):
        self.crash(member, power=power)
        member.start()


@contextmanager
def cluster(seed=1, nodes=3, **profile) -> Iterator[Cluster]:
    with pinned(chunk_bytes=128):
        yield Cluster(seed, nodes, **profile)
