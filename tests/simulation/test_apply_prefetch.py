"""Apply waits for cold values while Raft goes on."""

from __future__ import annotations

import pytest

from chaos.sim.simulation import pinned
from chaos.tier import MemoryEngine
from raftkv.consensus.stall import COOLDOWN_S
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.protocol.encoder import encode_command
from raftkv.server.tier import Prefetcher
from raftkv.store.cold import ColdStore
from tests.simulation.repair_cluster import Cluster

KEYS = [b"key:%d" % number for number in range(1, 11)]


class Tier:
    """Spills all of a member's keys, and keeps the fetches waiting until :meth:`finish`."""

    def __init__(self, member):
        self.member, self.jobs, self.store = member, [], ColdStore(MemoryEngine())
        self.prefetcher = Prefetcher(member.machine, lambda *job: self.jobs.append(job), member.monotonic)
        self.prefetcher.store = self.store
        self.prefetcher.attach(member.replica, member.advance)
        self.spill()

    def spill(self):
        self.member.machine.keyspace.databases[0].spill(self.store, KEYS)

    def finish(self):
        jobs, self.jobs = self.jobs, []
        for work, done in jobs:
            work()
            self.member.call(done)


@pytest.fixture
def cluster():
    with pinned():
        cluster = Cluster(1, 3)
        cluster.write(len(KEYS))
        cluster.settle()
        yield cluster


def append(cluster, key):
    outcome = []
    group = Group(PLAIN, 0, 1, encode_command([b"APPEND", key, b"!"]))
    cluster.leader().propose(encode_group(group), lambda _result, error: outcome.append(error))
    return outcome


def test_a_leader_that_waits_for_a_value_keeps_leading_and_does_not_spin(cluster):
    leader = cluster.leader()
    core, tier = leader.replica.core, Tier(leader)
    term, outcome = core.term, append(cluster, KEYS[0])
    cluster.run(3 * core.timing.election_min_s)
    assert (outcome, core.committed - core.applied, core.apply_paused, len(tier.jobs)) == ([], 1, "", 1)
    assert not leader.replica.has_more_to_do
    assert not leader.replica.advance()
    assert [cluster.get(member) for member in cluster.followers()] == [b"value:1!"] * 2
    tier.finish()
    assert core.applied == core.committed
    cluster.until(outcome.__len__)
    assert (outcome, core.term, core.is_leader, tier.store.loads_begun) == ([None], term, True, 0)
    assert cluster.get(leader) == b"value:1!"


@pytest.mark.parametrize("waits_for", ["read", "write"])
def test_a_leader_whose_tier_hangs_hands_over(cluster, waits_for):
    leader = cluster.leader()
    tier, stall = Tier(leader), leader.replica.stall
    tier.prefetcher.must_wait = lambda: waits_for == "write"
    append(cluster, KEYS[0])
    cluster.run(COOLDOWN_S + leader.replica.core.timing.stall_s)
    assert cluster.leader() not in {None, leader}
    assert (stall.apply_stalled, stall.stalled) == (True, False)
    cluster.write(1)
    tier.prefetcher.must_wait = bool
    cluster.until(tier.jobs.__len__)
    tier.finish()
    cluster.settle()
    cluster.until(lambda: not stall.apply_stalled)
    assert cluster.get(leader) == b"value:1!"


def test_a_leader_whose_tier_is_only_slow_keeps_leading(cluster):
    leader = cluster.leader()
    core, tier = leader.replica.core, Tier(leader)
    term = core.term
    for key in KEYS:
        append(cluster, key)
        cluster.run(0.7 * core.timing.stall_s)
        tier.finish()
    assert (core.term, core.is_leader, tier.prefetcher.apply_waits) == (term, True, len(KEYS))


def test_a_member_that_is_behind_fetches_for_many_entries_at_once(cluster):
    follower = cluster.followers()[0]
    core, tier = follower.replica.core, Tier(follower)
    tier.prefetcher.must_wait = lambda: True
    for key in KEYS:
        cluster.until(append(cluster, key).__len__)
    cluster.run(0.2)
    assert (core.committed - core.applied, tier.jobs) == (len(KEYS), [])
    tier.prefetcher.must_wait = lambda: False
    cluster.until(tier.jobs.__len__)
    tier.finish()
    cluster.settle()
    assert (tier.prefetcher.apply_waits, tier.store.reads, tier.store.loads_begun) == (1, len(KEYS), 0)
    assert follower.machine.digest() == cluster.leader().machine.digest()


def test_a_plain_overwrite_does_not_wait(cluster):
    tier = Tier(cluster.leader())
    cluster.leader().propose(
        encode_group(Group(PLAIN, 0, 1, encode_command([b"SET", KEYS[0], b"new"]))), lambda *_: None
    )
    cluster.settle()
    assert (cluster.get(cluster.leader()), tier.jobs, tier.store.reads) == (b"new", [], 0)
