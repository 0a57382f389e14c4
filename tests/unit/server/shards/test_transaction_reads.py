"""A part that only reads is answered outside the log only if the log would give the same answer."""

from __future__ import annotations

from random import Random

import pytest

from chaos.tier import MemoryEngine
from raftkv.machine.shards.transaction_orders import Commit, Decide, Part, Resolve
from raftkv.machine.shards.transactions import claim_of_part
from raftkv.server.shards.transactions.reads import read_last, read_prepared
from raftkv.store.cold import ColdStore
from raftkv.store.slots import FOREIGN, FROZEN, key_slot
from tests.unit.machine.test_shard_transactions import Participant, attempt, is_refused, words

BOTH = [b"*2\r\n$1\r\n1\r\n$1\r\n2\r\n"]


@pytest.fixture
def shard():
    shard = Participant(restarts=False)
    shard.run("SET a 1 PX 100", "SET b 2")
    return shard


def read(shard, line="MGET a b", *, later_ms=0, database=0):
    order = Decide(attempt(9), 0, Part(database, words(line)), 2, (1,), b"")
    claim = claim_of_part(shard.machine.keyspace, order.part)
    return read_last(shard.machine, order, claim, shard.now_ms + later_ms, Random(0))


def test_a_read_in_several_slots_changes_nothing_and_leaves_the_guard_in_place(shard):
    before = shard.machine.digest()
    assert read(shard) == BOTH
    assert shard.machine.digest() == before
    assert shard.read("MGET a b").code == "CROSSSLOT"


@pytest.mark.parametrize("line", ["DEL a b", "GETEX b PX 1", "EVAL_RO return 1 a", "SELECT 1", "GET"])
def test_anything_but_a_plain_read_is_left_to_the_log(shard, line):
    assert read(shard, line) is None


def test_a_missing_database_is_left_to_the_log(shard):
    assert read(shard, database=10_000) is None


@pytest.mark.parametrize("state", [FROZEN, FOREIGN])
def test_a_slot_that_is_not_served_is_left_to_the_log(shard, state):
    shard.machine.keyspace.slot_states[key_slot(b"b")] = state
    assert read(shard) is None


def test_only_an_exclusive_lock_is_in_the_way(shard):
    shard.prepare(1, "GET a")
    assert read(shard) == BOTH
    shard.prepare(2, "SET b 3")
    assert read(shard) is None


def test_a_resolved_transaction_may_have_lost_its_other_locks(shard):
    shard.order(Resolve(attempt(9)))
    assert read(shard) is None


def test_an_expiry_is_revealed_only_once_the_log_implies_it(shard):
    assert read(shard, later_ms=200) is None
    shard.tick(200)
    assert read(shard) == [b"*2\r\n$-1\r\n$1\r\n2\r\n"]


def test_a_prepared_part_reads_what_its_commit_would(shard):
    shard.prepare(1, "MGET a b")
    shard.tick(200)
    assert is_refused(shard.read("GET a"))
    assert read_prepared(shard.machine, attempt(1), Random(0)) == BOTH == shard.order(Commit(attempt(1))).replies
    assert read_prepared(shard.machine, attempt(1), Random(0)) is None


def test_only_a_cold_value_of_its_own_leaves_a_read_to_the_log(shard):
    shard.run(f"SET cold {'x' * 1000}")
    assert shard.machine.keyspace[0].spill(ColdStore(MemoryEngine()), [b"cold"]) == 1
    assert read(shard, "MGET a cold") is None
    assert read(shard) == BOTH
