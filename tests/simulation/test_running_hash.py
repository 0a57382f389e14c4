"""A script that writes different things on different replicas is caught at once, and acknowledged results stay."""

from __future__ import annotations

import pytest

from chaos.sim.cluster.member import SimMember
from chaos.sim.faults.apply_failures import buggy_command
from chaos.sim.simulation import pinned
from raftkv.commands.scripts import runtime
from raftkv.consensus.repair import running_hash
from raftkv.consensus.repair.running_hash import HashHistory
from raftkv.consensus.transport.messages import HashReport, HashRequest
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.protocol.encoder import encode_command
from tests.simulation.repair_cluster import Cluster
from tests.simulation.test_apply_failures import send

ENQUEUE = b"return redis.call('RPUSH', 'queue:' .. redis.call('ECHO', 'usual'), 'job')"
ONLY_IF_USUAL = b"if redis.call('ECHO', 'usual') == 'usual' then redis.call('SET', 'flag', 1) end"


class Skewed(Cluster):
    """A cluster in which ECHO stands for arithmetic that differs between machines."""

    def __init__(self, nodes):
        super().__init__(1, nodes, 1_000_000)
        self.results = {}
        """What ECHO returns on the members where it is unusual."""
        self.write(3)
        self.settle()

    def echo(self, _context, argv):
        return self.results.get(SimMember.running.id, argv[1])

    def call(self, *argv):
        outcome = []
        group = encode_group(Group(PLAIN, 0, 1, encode_command(argv)))
        self.leader().propose(group, lambda result, error: outcome.append(error or result))
        self.until(outcome.__len__, step=0.001)
        return outcome[0]

    def counts(self, event):
        found = {name: member.replica.core.counters.get(event) for name, member in self.members.items() if member.up}
        return {name: count for name, count in found.items() if count}

    def refusing(self):
        return [member for member in self.members.values() if member.up and member.replica.core.dispute]

    def lists(self, key):
        running = [member for member in self.members.values() if member.up]
        return [member.query([b"LRANGE", key, b"0", b"-1"], member.machine.stamp_ms) for member in running]


@pytest.fixture
def make(monkeypatch):
    def make(nodes=3):
        group = Skewed(nodes)
        monkeypatch.setitem(runtime._SPECIAL, b"ECHO", group.echo)
        return group

    with pinned():
        yield make


def await_repairs(group, members, seconds=2.0):
    expected = {member.id: 1 for member in members}
    group.until(lambda: group.counts("state_repairs_completed") == expected, seconds)
    group.check()
    assert group.counts("state_repairs_started") == expected


@pytest.mark.parametrize("script", [ENQUEUE, ONLY_IF_USUAL], ids=["another key", "no write"])
def test_a_follower_that_differs_stops_serving_within_a_second(make, script):
    group = make()
    group.run(3.0)  # until the members rest
    victim = group.followers()[0]
    group.results[victim.id] = b"odd"
    others_stopped = []
    for member in (group.leader(), group.followers()[1]):
        member.replica.verifier.dispute.on_change = others_stopped.append
    group.call(b"EVAL", script, b"0")
    group.until(lambda: victim.replica.core.state_invalid, 0.5, step=0.001)
    await_repairs(group, [victim])
    group.run(2.0)
    assert not others_stopped


@pytest.mark.parametrize("nodes", [2, 3, 5])
@pytest.mark.parametrize("with_digests", [False, True])
def test_the_majority_does_not_undo_what_the_leader_acknowledged(make, nodes, with_digests):
    group = make(nodes)
    leader = group.leader()
    group.results[leader.id] = b"odd"
    group.call(b"EVAL", b"return redis.call('SET', 'delays', 'the next request')", b"0")
    group.until(lambda: len(group.counts("running_hashes_agreed")) == nodes, step=0.001)
    group.call(b"EVAL", ENQUEUE, b"0")
    assert group.call(b"LMOVE", b"queue:odd", b"done", b"LEFT", b"LEFT") == [b"job"]
    if with_digests:
        for member in group.members.values():
            member.snapshot_s = lambda: 0.001
        leader.call(leader.replica.verifier.open_round)
    await_repairs(group, group.followers())
    assert group.lists(b"done") == [[b"job"]] * nodes


def test_an_abort_does_not_hide_an_earlier_difference(make):
    with buggy_command():
        group = make()
        leader = group.leader()
        for member in group.members.values():
            member.replica.verifier.running_hash.takes_part = lambda _peer: False
        group.results[leader.id] = b"odd"
        group.call(b"EVAL", ENQUEUE, b"0")
        group.until(send(group, how="slow").outcome.__len__)
        group.until(lambda: len(group.counts("aborts_applied")) == 3)
        for member in group.members.values():
            member.replica.verifier.running_hash.takes_part = lambda _peer: True
        group.until(lambda: len(group.counts("state_repairs_completed")) == 2, 2.0)
        assert group.lists(b"queue:odd") == [[b"job"]] * 3


def test_the_entries_from_an_aborted_one_to_its_record_are_not_compared(make):
    group = make()
    leader, applied = group.leader(), group.leader().replica.core.applied
    group.results[leader.id] = b"odd"
    for member in group.followers():  # as if the leader had applied the entry, and had yet to learn of the abort
        member.replica.verifier.running_hash.on_abort(applied + 1, applied + 2)
    group.call(b"EVAL", ENQUEUE, b"0")
    group.call(b"SET", b"record", b"1")
    group.call(b"EVAL", b"return redis.call('SET', 'equal', 1)", b"0")
    group.run(2.0)
    assert (group.counts("running_hashes_differed"), len(group.counts("running_hashes_agreed"))) == ({}, 3)


def test_three_different_results_end_in_the_leaders(make):
    group = make()
    group.results = {name: name.encode() for name in group.ids}
    group.call(b"EVAL", ENQUEUE, b"0")
    await_repairs(group, group.followers())
    assert group.lists(b"queue:" + group.leader().id.encode()) == [[b"job"]] * 3


def test_a_former_leaders_results_stay_when_its_successor_has_acknowledged_others(make):
    group = make()
    former, others = group.leader(), group.followers()
    for member in group.members.values():
        member.replica.verifier.running_hash.takes_part = lambda _peer: False
    group.results[former.id] = b"odd"
    group.call(b"EVAL", ENQUEUE, b"0")
    former.call(former.replica.transfer.start, others[0].id, lambda _error: None)
    group.until(lambda: group.leader() is others[0])
    group.call(b"EVAL", ENQUEUE, b"0")
    for member in group.members.values():
        member.replica.verifier.running_hash.takes_part = lambda _peer: True
    await_repairs(group, others)
    assert group.lists(b"queue:odd") == [[b"job"] * 2] * 3


def lose_the_leader_during_the_repair(group):
    leader, followers = group.leader(), group.followers()
    group.results[leader.id], leader.snapshot_s = b"odd", lambda: 1.0
    group.call(b"EVAL", ENQUEUE, b"0")
    group.until(lambda: all(member.replica.core.state_invalid for member in followers), 1.0)
    group.shut_down(leader)
    group.run(15.0)
    assert "RAFT.REPAIR" in group.call(b"SET", b"refused", b"1").message
    assert group.refusing() == followers
    return leader, followers


def test_the_majority_waits_for_a_leader_that_dies_before_it_has_repaired_them(make):
    group = make()
    leader, followers = lose_the_leader_during_the_repair(group)
    leader.start()
    await_repairs(group, followers, 5.0)
    assert (group.lists(b"queue:odd"), group.refusing()) == ([[b"job"]] * 3, [])


def test_an_operator_can_give_up_what_a_lost_leader_acknowledged(make):
    group = make()
    leader, followers = lose_the_leader_during_the_repair(group)
    for member in followers:
        member.call(member.replica.verifier.keep_state)
    group.write(2)
    assert len(group.acknowledged) == 5
    leader.start()
    group.until(lambda: group.counts("state_repairs_completed") == {leader.id: 1})
    group.check()
    assert (group.lists(b"queue:usual"), group.refusing()) == ([[b"job"]] * 3, [])


def choose_the_former_leader(group, leader, followers):
    group.run(25.0)
    assert (len(group.refusing()), group.counts("state_repairs_started")) == (3, {})
    followers[0].call(followers[0].replica.state_repair.start, [leader.id], 0, "an operator chose")
    await_repairs(group, followers, 6.0)
    assert (group.lists(b"queue:odd"), group.refusing()) == ([[b"job"]] * 3, [])


def test_restarts_do_not_let_the_majority_overrule_the_leader_that_it_waits_for(make):
    group = make()
    leader, followers = lose_the_leader_during_the_repair(group)
    for member in followers:
        group.bounce(member, power=True)
    group.run(15.0)
    assert group.refusing() == followers
    leader.start()
    choose_the_former_leader(group, leader, followers)


def lose_the_leader_before_any_comparison(group, odd):
    leader, followers = group.leader(), group.followers()
    leader.replica._handlers.pop(HashRequest)
    group.results[odd.id] = b"odd"
    group.call(b"EVAL", ENQUEUE, b"0")
    group.shut_down(leader)
    group.settle()
    return leader, followers


def test_only_an_operator_overrules_a_leader_that_has_restarted(make):
    group = make()
    leader, followers = lose_the_leader_before_any_comparison(group, group.leader())
    leader.start()
    group.until(lambda: len(group.counts("running_hashes_differed")) == 3)
    group.until(lambda: len(group.refusing()) == 3, 1.0)
    choose_the_former_leader(group, leader, followers)


def test_followers_that_differ_without_their_leader_stop_until_it_returns(make):
    group = make()
    victim = group.followers()[0]
    leader, followers = lose_the_leader_before_any_comparison(group, victim)
    group.until(lambda: group.refusing() == followers, 1.0)
    leader.start()
    await_repairs(group, [victim], 6.0)
    group.until(lambda: not group.refusing(), 2.0)
    assert group.lists(b"queue:usual") == [[b"job"]] * 3


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_log_that_is_replayed_to_another_result_is_repaired(make, role):
    group = make()
    group.call(b"EVAL", ENQUEUE, b"0")
    group.run(1.0)
    victim = group.leader() if role == "leader" else group.followers()[0]
    group.shut_down(victim)
    group.results[victim.id] = b"odd"
    victim.start()
    await_repairs(group, [victim], 4.0)
    assert group.lists(b"queue:usual") == [[b"job"]] * 3


def test_a_script_overwrites_nothing_while_an_operator_has_to_choose(make):
    group = make(2)
    leader = group.leader()
    group.corrupt(leader)
    leader.call(leader.replica.verifier.open_round)
    group.until(lambda: all(member.replica.core.dispute for member in group.members.values()))
    script = b"return redis.call('SET', 'copy', redis.call('GET', 'key:1'))"
    assert "RAFT.REPAIR" in group.call(b"EVAL", script, b"0").message
    leader.replica.verifier.dispute.settle()  # as if the script had been proposed just before the conflict
    group.call(b"EVAL", script, b"0")
    group.run(3.0)
    assert len(group.counts("running_hashes_differed")) == 2
    assert not group.counts("state_repairs_started")
    assert len(leader.outcomes) <= 3, "the difference starts comparison after comparison"


def test_nothing_is_sent_without_computed_writes(make):
    group = make()
    leader, received = group.leader(), set()
    receive = leader.replica.receive
    leader.replica.receive = lambda peer, message: (received.add(type(message)), receive(peer, message))
    group.write(5)
    group.run(0.5)
    assert not received & {HashRequest, HashReport}
    group.call(b"EVAL", ENQUEUE, b"0")
    group.run(0.5)
    assert received >= {HashRequest, HashReport}
    received.clear()
    group.run(0.5)
    assert not received & {HashRequest, HashReport}


def test_histories_of_different_lengths_agree_on_the_ranges_that_both_know(monkeypatch):
    monkeypatch.setattr(running_hash, "ENTRIES_KEPT", 4)
    long, short = HashHistory(0), HashHistory(25)
    for index in range(1, 31, 2):
        for history in (long, short) if index > 25 else (long,):
            history.add(index, 7)
    assert 0 < long.start < 25
    assert long.hash_of(25, 30) == short.hash_of(25, 30) != short.hash_of(25, 28)
    assert long.hash_of(27, 28) == 0


def test_a_member_that_catches_up_from_a_snapshot_compares_only_what_it_has_applied():
    with pinned():
        group = Cluster(1, 3, 1_000_000, snapshot_entries=10, retain_bytes=0, segment_bytes=8192)
        script = encode_group(Group(PLAIN, 0, 1, encode_command([b"EVAL", ENQUEUE, b"0"])))
        absent = group.followers()[0]
        for writes in (1, 250, 1):
            group.leader().propose(script, lambda _result, _error: None)
            group.run(1.0)
            if writes > 1:
                group.shut_down(absent)
                group.leader().propose(script, lambda _result, _error: None)
                group.write(writes)
                absent.start()
                group.run(3.0)
        group.check()
        assert absent.installed
        assert absent.replica.core.counters["running_hashes_agreed"]
        assert not any("running_hashes_differed" in member.replica.core.counters for member in group.members.values())
