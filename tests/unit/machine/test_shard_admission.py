"""A shard refuses at Prepare whatever could fail on it alone, and attributes a failure to the client's command."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.commands.registry import TABLE
from raftkv.errors import AbortedError, ApplyFailedError, CommandError
from raftkv.machine.alarms import NOSPACE, raise_command
from raftkv.machine.batch import ALARM, Group, encode_group, header
from raftkv.machine.catalog import Run, catalog_group
from raftkv.machine.modes import RemoteDatabase
from raftkv.machine.shards import orders
from raftkv.machine.shards.transaction_orders import Commit, Decide, Part, Prepare, transaction_group
from raftkv.protocol.encoder import encode_command
from raftkv.store.slots import SLOTS, key_slot
from raftkv.versions import LATEST, V10
from tests.unit.machine.test_shard_transactions import Participant, attempt, words

INDEX = "FT.CREATE names SCHEMA name TAG"


@pytest.fixture
def shard():
    return Participant(restarts=False)


def define(shard, line):
    return shard.apply(catalog_group(Run(0, words(line)[0])))


@pytest.mark.parametrize("lines", [("SELECT 20", "SET a 1"), ("SWAPDB 0 20",)])
@pytest.mark.parametrize("step", ["prepare", "decide"])
def test_a_database_that_only_other_shards_have_refuses_the_part(shard, step, lines):
    with pytest.raises(CommandError, match=r"database 20 does not exist"):
        getattr(shard, step)(1, *lines, **({"revision": 1} if step == "decide" else {}))
    assert shard.run("GET a") == [None]


def test_an_eventual_database_refuses_the_part(shard):
    shard.machine.keyspace.databases[3] = RemoteDatabase(shard.machine.keyspace)
    with pytest.raises(CommandError, match="eventual"):
        shard.prepare(1, "SET a 1", "SELECT 3", "SET b 1")


def test_a_swap_that_would_fail_on_this_shard_is_refused(shard):
    define(shard, INDEX)
    with pytest.raises(CommandError, match="the same JSON indexes"):
        shard.prepare(1, "SWAPDB 0 1")
    assert shard.prepare(2, "SWAPDB one two").state == "prepared"  # this fails alike on all shards


@pytest.mark.parametrize("line", [INDEX, "JSON.INDEX ADD users $.name", "HISTORY.KEEP a"])
def test_no_definition_can_make_a_prepared_swap_fail(shard, line):
    shard.prepare(1, "SWAPDB 0 1")
    assert define(shard, line).code == "TRYAGAIN"
    assert shard.order(Commit(attempt(1))).replies == [b"+OK\r\n"]
    assert not isinstance(define(shard, line), CommandError)


def test_keys_in_every_slot_are_not_taken_for_a_whole_database(shard):
    by_slot = {key_slot(key): key for key in (b"%d" % number for number in range(120_000))}
    assert len(by_slot) == SLOTS
    shard.apply(orders.order_group(orders.Freeze(0, 0, 1)))
    outcome = shard.order(Prepare(attempt(1), 0, Part(0, [[b"DEL", *by_slot.values()]]), 2, 1, 1000, revision=1))
    assert outcome.state == "locked"


@pytest.mark.parametrize("whole", ["FLUSHDB", "SWAPDB 1 2", "FT.DROP names", "(LOCKALL)"])
@pytest.mark.parametrize("step", ["prepare", "decide"])
def test_a_command_for_whole_databases_takes_no_key_of_another_shard_along(shard, step, whole):
    """A coordinator can have the current directory before it has learned of the last move."""

    def send(number, key):
        return getattr(shard, step)(number, f"SET {key} 1", whole, **({"revision": 1} if step == "decide" else {}))

    shard.version, slot = LATEST, key_slot(b"a")
    move = shard.apply(orders.order_group(orders.Freeze(slot, slot, 1)))
    shard.apply(orders.order_group(orders.Give(move, 1)), orders.order_group(orders.Done(move)))
    outcome = send(1, "a")
    assert (outcome.state, outcome.slot, outcome.shard) == ("moved", slot, 1)
    assert send(2, "b").state in {"prepared", "committed"}
    shard.order(Commit(attempt(2)))
    shard.version = V10  # which must replay as it was applied
    assert send(3, "a").state in {"prepared", "committed"}


def test_a_disk_alarm_refuses_a_script_at_prepare_but_no_commit(shard):
    script = "EVAL return(redis.call('INCR',KEYS[1])) 1 "
    shard.prepare(1, script + "a")
    shard.apply(Group(ALARM, 0, 1, encode_command(raise_command("n1", NOSPACE, "test"))))
    with pytest.raises(CommandError, match="NOSPACE"):
        shard.prepare(2, script + "b")
    assert shard.prepare(3, "DEL c", "EVAL_RO return(1) 1 d").state == "prepared"
    assert shard.order(Commit(attempt(1))).replies == [b":1\r\n"]


@pytest.fixture
def broken_command(monkeypatch):
    monkeypatch.setitem(TABLE, b"INCRBYFLOAT", replace(TABLE[b"INCRBYFLOAT"], function=lambda *_: 1 / 0))


@pytest.mark.usefixtures("broken_command")
@pytest.mark.parametrize("is_decider", [False, True])
def test_a_command_that_fails_in_the_trial_of_a_schema_does_not_quarantine_other_transactions(is_decider):
    def prepared_shard():
        shard = Participant(restarts=False)
        define(shard, 'SCHEMA.SET numbers bug* {"type":"number"}')
        shard.prepare(1, "SET a 1")
        return shard

    def entry(number):
        part = Part(0, words(f"INCRBYFLOAT bug {number}"))
        order = (
            Decide(attempt(number), 0, part, 2, (1,), b"") if is_decider else Prepare(attempt(number), 0, part, 2, 1, 1)
        )
        return header(shard.now_ms, shard.version) + encode_group(transaction_group(order))

    shard, failing = prepared_shard(), prepared_shard().machine
    with pytest.raises(ApplyFailedError) as failure:
        failing.apply(failing.index + 1, entry(2), on_step=lambda _: None)
    for number in (2, 3, 4):
        (reply,) = shard.machine.apply(shard.machine.index + 1, entry(number), [failure.value.position])
        assert isinstance(reply, AbortedError)
    assert shard.order(Commit(attempt(1))).replies == [b"+OK\r\n"]
    assert shard.machine.quarantine.refuses(words("INCRBYFLOAT bug 5")[0])


@pytest.mark.usefixtures("broken_command")
@pytest.mark.parametrize("is_indivisible", [False, True])
def test_the_rest_of_a_committed_part_runs_without_its_aborted_command(is_indivisible):
    failing, shard = Participant(restarts=False), Participant(restarts=False)
    for replica in (failing, shard):
        replica.prepare(1, "DECR a", "INCRBYFLOAT bug 1", "INCR b", all_or_nothing=is_indivisible)
    index = shard.machine.index + 1
    entry = header(shard.now_ms, shard.version) + encode_group(transaction_group(Commit(attempt(1))))
    with pytest.raises(ApplyFailedError) as failure:
        failing.machine.apply(index, entry, on_step=lambda _: None)
    shard.machine.apply(index, entry, [failure.value.position])
    assert [b"aborted" in reply for reply in shard.order(Commit(attempt(1))).replies] == [
        is_indivisible,
        True,
        is_indivisible,
    ]
    assert shard.run("GET a", "GET b") == ([None, None] if is_indivisible else [b"-1", b"1"])
