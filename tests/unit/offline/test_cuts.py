"""Sharded backups whose shards were copied at different steps of a transaction."""

from itertools import product

import pytest

from raftkv.errors import RaftKVError
from raftkv.machine.blocked_clients import block_group
from raftkv.machine.shards import transaction_orders as orders
from raftkv.machine.shards.transaction_sums import marked
from raftkv.offline.cuts import Conflict, Trace, conflicts, latest_consistent, progress_of
from raftkv.offline.manifest import Part, assemble, candidate, inconsistencies
from raftkv.offline.restore_shard import finish_transactions
from raftkv.store.slots import key_slot
from raftkv.versions import V10, V11
from tests.unit.machine.shard_machines import ShardMachine, words

A, B = 0, 1
"""The shards of the keys a and b. B decides."""


class Run:
    """Shards whose states are recorded after every entry."""

    def __init__(self):
        self.shards = [ShardMachine(number) for number in range(3)]
        self.shards[A].run("SET a 100", "SET b 100")
        self.shards[A].move(self.shards[B], key_slot(b"b"))
        self.snapshots, self.traces, self.sequence = [[], [], []], [Trace() for _ in range(3)], 0
        for number, shard in enumerate(self.shards):
            self.record(number)
            shard.apply = self.recording(number, shard.apply)

    def recording(self, number, apply):
        def apply_and_record(group):
            result = apply(group)
            self.record(number)
            return result

        return apply_and_record

    def record(self, number):
        machine = self.shards[number].machine
        self.snapshots[number].append([*machine.dump()])
        self.traces[number].observe(machine, len(self.snapshots[number]) - 1, 0)

    def send(self, number, order):
        self.shards[number].apply(orders.transaction_group(order))

    def transfer(self, *, rounds=1, commits=True, line="DECRBY a 10", once=None):
        self.sequence += 1
        name, debit = marked(orders.TransactionId(bytes(8), self.sequence, 1000)), orders.Part(0, [words(line)])
        if rounds == 2:
            self.send(A, orders.Prepare(name, 0, orders.Part(0, keys=[b"a"], writes=True), 2, B, 1500))
        self.send(A, orders.Prepare(name, 0, debit, 2, B, 1500, rounds))
        if commits:
            self.send(B, orders.Decide(name, 0, orders.Part(0, [words("INCRBY b 10")]), 2, (A,), b"", once=once))
            self.send(A, orders.Commit(name))
            self.send(B, orders.Confirm([(name, b"+OK\r\n")]))
        else:
            self.send(A, orders.Abort(name))

    def load(self, cut):
        shards = [ShardMachine() for _ in cut]
        for shard, snapshots, at in zip(shards, self.snapshots, cut, strict=False):
            shard.machine.load(snapshots[at])
        return shards, [candidate("source", "c", 9, 1, shard.machine) for shard in shards]

    def restore(self, cut):
        shards, candidates = self.load(cut)
        for shard, part in zip(shards, assemble(candidates)[0].shards, strict=True):
            finish_transactions(shard.machine, part)
            shard.restart()
            assert shard.machine.transactions.packed() == b""
        return shards


@pytest.fixture(scope="module")
def transfers():
    run = Run()
    run.transfer()
    run.transfer(commits=False)
    run.transfer(rounds=2)
    return run


@pytest.mark.extended
def test_a_cut_is_refused_exactly_if_its_restore_would_hold_half_a_transfer(transfers):
    accepted = 0
    for cut in product(*(range(len(snapshots)) for snapshots in transfers.snapshots[:2])):
        one, other = transfers.restore(cut)
        total = int(one.run("INCRBY a 0")[0]) + int(other.run("INCRBY b 0")[0])
        found = inconsistencies(transfers.load(cut)[1])
        assert found == (
            [] if total == 200 else [Conflict(*((B, A) if total > 200 else (A, B)), abs(total - 200) // 10)]
        )
        accepted += not found
    assert accepted == 16


def test_lowering_finds_the_latest_consistent_cut_before_any_other(transfers):
    cuts = [*product(*(range(len(snapshots)) for snapshots in transfers.snapshots[:2]))]
    machines = [
        [transfers.load((0,) * number + (at,))[0][number].machine for at in range(len(transfers.snapshots[number]))]
        for number in (A, B)
    ]
    consistent = [cut for cut in cuts if not [*conflicts({at: progress_of(machines[at][cut[at]]) for at in (A, B)})]]
    for cut in cuts:
        traces = {A: Trace(), B: Trace()}
        for number, trace in traces.items():
            for at in range(cut[number] + 1):
                trace.observe(machines[number][at], at, 0)
        found = latest_consistent(traces)
        below = [item for item in consistent if item[A] <= cut[A] and item[B] <= cut[B]]
        assert (found[A].position, found[B].position) == tuple(map(max, zip(*below, strict=True)))


def test_equal_losses_on_two_shards_do_not_cancel_out():
    run, other = Run(), Run()
    run.transfer()
    other.transfer()
    other.sequence += 1
    run.transfer()
    other.transfer()
    run.snapshots[B], run.traces[B] = other.snapshots[B], other.traces[B]
    assert inconsistencies(run.load((-1, -1))[1]) == [Conflict(A, B, 1)]
    cut = latest_consistent(dict(enumerate(run.traces)))
    one, two = run.restore((cut[A].position, cut[B].position))
    assert one.run("GET a") + two.run("GET b") == [b"90", b"110"]


@pytest.mark.parametrize("old", [A, B])
def test_a_shard_that_is_older_than_the_coordinator_thought_causes_no_conflict(old):
    run = Run()
    for version in (V10, V11):
        run.shards[old].version = run.shards[old].machine.cluster_version = version
        run.transfer()
        state = run.shards[old].machine.transactions
        assert bool(state.decided_sums or state.committed_sums) == (version == V11)
        assert inconsistencies(run.load((-1, -1))[1]) == []


def test_a_slot_cannot_bring_half_a_transfer_to_a_third_shard():
    run = Run()
    run.transfer()
    run.shards[A].move(run.shards[2], key_slot(b"a"))
    assert inconsistencies(run.load((0, 0, -1))[1]) == [Conflict(2, A)]
    assert inconsistencies(run.load((-1, -1, -1))[1]) == []


@pytest.mark.parametrize(("target", "source"), [(0, 1), (1, 2), (2, 3)])
def test_a_source_goes_back_until_its_slots_are_in_some_shard(target, source):
    """The target is idle, staged or has taken. The source is then frozen, has given, or is done."""
    run = Run()
    run.shards[A].move(run.shards[2], key_slot(b"a"))
    del run.traces[2].stretches[target + 1 :]
    cut = latest_consistent(dict(enumerate(run.traces)))
    assert [item.position for item in cut.values()] == [source, 0, target]
    assert assemble(run.load((source, 0, target))[1])[1] == []


def test_without_a_consistent_cut_nothing_is_lowered(transfers):
    (early, late), traces = transfers.load((0, -1))[0], {A: Trace(), B: Trace()}
    traces[A].observe(early.machine, 1, 0)
    traces[B].observe(late.machine, 1, 0)
    assert latest_consistent(traces) is None
    assert progress_of(late.machine).decided == {A: 2}


def test_a_restore_keeps_pushed_elements_and_idempotency_keys():
    run, once = Run(), orders.Once(bytes(16), bytes(16), 60_000, 10, key_slot(b"b"))
    run.shards[A].apply(block_group(b"n1", 1, 1, 0, 0, words("BLPOP {a}list 0")))
    run.transfer(line="RPUSH {a}list job", once=once)
    one, other = run.restore((2, 1))
    assert one.run("LRANGE {a}list 0 -1") == [[b"job"]]
    assert b"was applied" in other.machine.idempotency.find(bytes(16), bytes(16))[1]


def test_a_manifest_that_lists_an_unknown_transaction_is_refused():
    with pytest.raises(RaftKVError, match="lacks a transaction"):
        finish_transactions(ShardMachine(0).machine, Part(0, "source", "c", 9, 1, commits=("6f-1",)))
