"""Replicas compare their digests: the majority wins, the minority is repaired, and no node halts."""

from __future__ import annotations

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import pinned, run_checked
from chaos.sim.variants.divergence import DivergenceSimulation
from raftkv.consensus.repair import verification
from raftkv.consensus.repair.verification import CPU_SHARE, INTERVAL_AFTER_FAILURE_S, PERIOD_S, RETRY_S, DigestVerifier
from raftkv.consensus.snapshots.compaction import CompactionPolicy
from raftkv.consensus.transport.messages import DigestRequest
from raftkv.machine.sessions import Session
from tests.repetition import in_soak, scaled, soak_after
from tests.simulation.repair_cluster import Cluster
from tests.simulation.test_apply_failures import send

RARELY = 1_000_000
FIVE_NODE_PROFILES = ("storm",)
"""The profiles that CI runs on five nodes as well as three. ``make soak`` runs all on both."""


@pytest.fixture
def make():
    def make(nodes=3, interval=RARELY, **profile):
        group = Cluster(1, nodes, interval, **profile)
        group.write(10)
        group.settle()
        return group

    with pinned():
        yield make


def compare(group):
    """Open a round, and wait for it and any resulting repairs to finish."""
    group.leader().call(group.leader().replica.verifier.open_round)
    group.run(1.5)


def repairs(group):
    counts = {
        member.id: member.replica.core.counters.get("state_repairs_completed") for member in group.members.values()
    }
    return {node: count for node, count in counts.items() if count}


def conflicts(group):
    return [member.id for member in group.members.values() if member.up and member.replica.core.dispute]


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_the_majority_wins_in_an_idle_cluster(make, role):
    group = make()
    victim = group.leader() if role == "leader" else group.followers()[0]
    victim.machine.digest()  # the cached digests hide what follows
    group.corrupt(victim)
    last = victim.log.last_index
    group.until(lambda: repairs(group), RETRY_S + 2)
    group.check()
    assert repairs(group) == {victim.id: 1}
    assert victim.outcomes == ["diverged"]
    assert all("other_diverged" in member.outcomes for member in group.members.values() if member is not victim)
    assert victim.log.last_index <= last + 1, "a comparison writes nothing to the log; a new leader adds one entry"


def test_two_of_five_are_repaired_while_writes_continue(make):
    group = make(5, interval=20)
    victims = [group.leader(), group.followers()[0]]
    for victim in victims:
        group.corrupt(victim, value=victim.id.encode())
    deadline = group.scheduler.now + RETRY_S / 2
    while len(repairs(group)) < 2:
        assert group.scheduler.now < deadline, "digest_interval has no effect"
        group.submit()
        group.run(0.02)
    group.check()
    assert repairs(group) == {victim.id: 1 for victim in victims}


def test_state_besides_the_keys_is_compared(make):
    group = make()
    victim = group.followers()[0]
    victim.machine.sessions.by_id[bytes(16)] = Session(10**12, 0)
    compare(group)
    assert (repairs(group), victim.machine.sessions.by_id.get(bytes(16))) == ({victim.id: 1}, None)


@pytest.mark.parametrize("period_s", [45.0, in_soak(PERIOD_S)])
def test_an_idle_cluster_is_compared_again_within_ten_minutes(make, monkeypatch, period_s):
    monkeypatch.setattr(verification, "PERIOD_S", period_s)
    group = make(2)
    compare(group)
    leader = group.leader()
    group.run(period_s - 5)
    assert leader.outcomes == ["agreed"]
    group.run(5)
    assert leader.outcomes == ["agreed"] * 2
    assert PERIOD_S < 600


@pytest.mark.parametrize("has_ram", [False, True])
def test_digests_and_snapshots_take_turns_when_ram_is_short(make, has_ram):
    group, overlaps, snapshots = make(interval=1), 0, set()
    for member in group.members.values():
        member.snapshot_s = lambda: 0.7
        member.replica.verifier.has_ram_for_two_forks = lambda: has_ram
        member.replica.retention._limits = member.replica.retention._policy = CompactionPolicy(entries=20)
    for _ in range(200):
        group.submit()
        group.run(0.1)
        for replica in (member.replica for member in group.members.values()):
            overlaps += replica.snapshots.is_writing and replica.verifier._digester.running
        snapshots.add(group.leader().replica.snapshots.index)
    assert bool(overlaps) == has_ram
    assert min(len(snapshots), *[member.outcomes.count("agreed") for member in group.members.values()]) > 3


def test_the_cpu_budget_overrides_the_digest_interval(make):
    group = make(interval=1)
    leader = group.leader()
    leader.replica.verifier._digester.cpu_s = 5 * CPU_SHARE
    for _ in range(110):
        group.submit()
        group.run(0.1)
    assert leader.outcomes == ["agreed"] * 2


def test_a_leader_whose_digest_fails_backs_off(make):
    group = make(2, interval=1)
    leader, began = group.leader(), []
    leader.replica.verifier._digester.start = lambda: began.append(group.scheduler.now)
    group.until(lambda: len(began) == 2, 2 * INTERVAL_AFTER_FAILURE_S, step=1.0)
    assert began[1] - began[0] == pytest.approx(INTERVAL_AFTER_FAILURE_S, abs=1)


@pytest.mark.parametrize("nodes", [2, 3])
def test_without_a_majority_nothing_is_overwritten_until_an_operator_chooses(make, nodes):
    group = make(nodes)
    right, wrong = group.followers()[0], [group.leader(), *group.followers()[1:]]
    for member in wrong:
        group.corrupt(member, value=member.id.encode())
    compare(group)
    group.write(3)
    assert (conflicts(group), repairs(group), len(group.acknowledged)) == (group.ids, {}, 10)
    wrong[0].call(wrong[0].replica.state_repair.start, [right.id], 0, "an operator chose")
    group.until(lambda: not conflicts(group) and len(repairs(group)) == len(wrong), 3.0)
    group.check()


def test_a_voter_that_comes_back_decides(make):
    group = make()
    victim, absent = group.leader(), group.followers()[0]
    group.shut_down(absent)
    group.corrupt(victim)
    compare(group)
    assert (len(conflicts(group)), repairs(group)) == (2, {})
    absent.start()
    group.until(lambda: repairs(group))
    group.check()
    assert (conflicts(group), repairs(group)) == ([], {victim.id: 1})


def test_a_conflict_outlasts_restarts_and_a_failover(make):
    group = make(2)
    group.corrupt(group.leader())
    compare(group)
    for member in group.members.values():
        member.call(member.replica.snapshots.request)
    group.run(1.0)
    for member in (group.leader(), *group.followers()):
        group.bounce(member, power=True)
        assert conflicts(group) == group.ids
        group.run(3.0)
        outcome = group.submit()
        group.until(outcome.__len__)
        assert "RAFT.REPAIR" in outcome[0].message


def test_a_replica_that_restarts_during_its_repair_does_not_serve_its_old_state(make):
    group = make()
    victim = group.followers()[0]
    group.corrupt(victim)
    victim.call(victim.replica.snapshots.request)
    group.until(lambda: victim.replica.state_repair.active, step=0.001)
    group.bounce(victim, power=True)
    assert (conflicts(group), group.get(victim)) == ([victim.id], b"wrong")
    group.until(lambda: not conflicts(group), 5.0)
    group.check()


def test_a_conflict_does_not_wait_for_the_round_of_a_deposed_leader(make):
    group = make()
    for member in group.members.values():
        core, verifier = member.replica.core, member.replica.verifier
        verifier.on_request("n1", DigestRequest(core.term - 1, 1, core.applied + 5))
        verifier.dispute.open(core.applied, "a test says so")
    group.until(lambda: not conflicts(group), 4.0)


def test_a_conflict_ends_soon_if_a_restart_cures_the_replica(make):
    group = make(2)
    victim = group.followers()[0]
    group.corrupt(victim)
    compare(group)
    assert conflicts(group) == group.ids
    group.leader().replica.verifier._digester.cpu_s = 10.0
    group.bounce(victim)
    group.until(lambda: not conflicts(group), 4.0)
    group.bounce(victim, power=True)
    assert not conflicts(group)
    group.check()


def behind_the_log(make):
    group = make(snapshot_entries=10, retain_bytes=0, segment_bytes=8192)
    absent = group.followers()[0]
    group.shut_down(absent)
    return group, absent


@pytest.mark.parametrize("restarts", [False, True])
def test_a_copy_of_a_diverged_leader_does_not_outvote_the_last_good_replica(make, restarts):
    group, absent = behind_the_log(make)
    good = next(follower for follower in group.followers() if follower.up)
    group.corrupt(group.leader())
    group.write(250)
    absent.start()
    group.run(3.0)  # until all links are dialled again
    group.settle()
    if restarts:
        group.bounce(absent, power=True)
        group.run(3.0)
    assert group.get(absent) == b"wrong"
    compare(group)
    assert (conflicts(group), repairs(group), group.get(good)) == (group.ids, {}, b"value:1")
    assert f"copied from a leader: {absent.id}" in good.replica.core.dispute
    group.shut_down(good)
    compare(group)
    assert len(conflicts(group)) == 2


def test_a_leader_and_its_copy_do_not_outvote_an_earlier_copy(make, monkeypatch):
    monkeypatch.setattr(DigestVerifier, "_is_due", lambda *_: False)
    group = make(snapshot_entries=10, retain_bytes=0, segment_bytes=8192)
    good, bad = group.followers()
    for member in (good, bad):
        group.shut_down(member)
        group.write(250)
        member.start()
        group.run(3.0)
        group.settle()
        group.corrupt(group.leader())
    assert group.get(bad) == b"wrong"
    compare(group)
    assert (conflicts(group), group.get(good)) == (group.ids, b"value:1")


def test_a_state_that_was_copied_after_a_failed_apply_does_not_outvote_the_good_replica(make):
    group = make()
    good, copy = group.followers()
    group.shut_down(good)
    group.corrupt(group.leader())
    send(group, [copy.id])
    group.until(lambda: repairs(group))
    good.start()
    group.run(3.0)
    compare(group)
    assert (conflicts(group), group.get(good)) == (group.ids, b"value:1")


def test_a_leader_in_a_conflict_gives_no_copy_of_its_state(make):
    group, absent = behind_the_log(make)
    leader, good = group.leader(), next(follower for follower in group.followers() if follower.up)
    group.write(250)
    group.corrupt(leader)
    leader.call(leader.replica.snapshots.request)
    compare(group)
    assert len(conflicts(group)) == 2
    absent.start()
    group.run(5.0)
    assert group.get(absent) == b"value:1"
    leader.call(leader.replica.state_repair.start, [good.id], 0, "an operator chose")
    group.until(lambda: not conflicts(group))
    group.check()


def test_a_copy_counts_once_it_was_confirmed(make):
    group, absent = behind_the_log(make)
    group.write(250)
    absent.start()
    group.run(3.0)  # until all links are dialled again
    group.settle()
    assert absent.replica.snapshots.origin.copied_at
    compare(group)
    group.bounce(absent, power=True)
    group.run(3.0)
    victim = group.leader()
    group.corrupt(victim)
    compare(group)
    assert repairs(group) == {victim.id: 1}


def test_a_leader_under_repair_sends_no_snapshots(make):
    group, absent = behind_the_log(make)
    leader, good = group.leader(), next(follower for follower in group.followers() if follower.up)
    group.corrupt(leader)
    group.write(250)
    good.snapshot_s = lambda: 2.0
    group.write(1)
    leader.call(leader.replica.state_repair.start, [good.id], 0, "diverged")
    absent.start()
    group.check()


def test_members_of_an_older_release_are_sent_nothing(make):
    group = make()
    old, received = group.followers()[0], []
    for member in group.members.values():
        member.replica.verifier._takes_part = lambda peer: peer != old.id
    receive = old.replica.receive
    old.replica.receive = lambda peer, message: (received.append(type(message).__name__), receive(peer, message))
    compare(group)
    assert group.leader().outcomes == ["agreed"]
    assert received
    assert not [name for name in received if name.startswith(("Digest", "Repair"))]


def run(seed, profile, nodes=3, *, diverges=True):
    chosen = PROFILES[profile]
    return run_checked(
        lambda: DivergenceSimulation(seed, chosen, nodes, diverges=diverges), 0, pinned(chosen.chunk_bytes)
    )


@pytest.mark.parametrize("always_five", [False, in_soak(value=True)])
@pytest.mark.parametrize(
    "profile", soak_after(3, ["storm", "crashes", "snapshots", "partitions", "unruly", "transfers"])
)
def test_divergence_amid_faults_ends_in_equal_replicas_and_loses_no_write(profile, always_five):
    results = [run(2, profile, 5)] if always_five or profile in FIVE_NODE_PROFILES else []
    for seed in range(1, 9):  # in many runs a restart or a leader's snapshot cures the replica first
        results.append(run(seed, profile, 3))
        if any(result.guards["state_repairs_completed"] for result in results):
            break
    assert [result.violation for result in results] == [""] * len(results)
    assert sum(result.guards["state_repairs_completed"] for result in results)


@pytest.mark.parametrize("profile", ["snapshots", "waiting", "scripts"])
def test_equal_replicas_with_different_histories_are_never_reported_as_diverged(profile):
    result = run(1, profile, diverges=False)
    assert not result.violation
    assert result.guards["digests_agreed"]
    assert result.guards["running_hashes_agreed"]
    assert not result.guards["running_hashes_differed"]


def test_a_disputed_leader_fails_the_writes_that_it_holds():
    assert not run(1, "waiting").violation


def test_the_simulation_notices_when_nothing_is_repaired(monkeypatch):
    monkeypatch.setattr(DigestVerifier, "open_round", lambda _self: None)
    assert "was not repaired" in run(1, "clocks").violation


@pytest.mark.soak
@pytest.mark.parametrize(
    ("profile", "diverges"),
    [
        (name, diverges)
        for name, profile in PROFILES.items()
        for diverges in (False, True)
        if not profile.mixed and not (diverges and profile.maxmemory)
    ],
)
def test_every_profile(profile, diverges):
    """Mixed-version profiles need their own kind of member. The checker of the memory profiles compares the replicas
    after every entry, so it would report the injected divergence itself.
    """
    for seed in range(1, 1 + scaled(1)):
        result = run(seed, profile, 3 if seed % 4 else 5, diverges=diverges)
        assert not result.violation, seed
        assert diverges or not result.guards["running_hashes_differed"], seed
