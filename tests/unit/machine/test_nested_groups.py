"""RAFT.GROUP: a transaction or WATCH as one command of a batch."""

from __future__ import annotations

import pytest

from raftkv.commands.nested_groups import ALONE
from raftkv.errors import AbortedError, Position
from raftkv.machine.batch import OPEN, PLAIN, TXN, WATCH, Group, SessionRequest, WatchedKey, encode_group, header
from raftkv.machine.nested_groups import as_sent, nest
from raftkv.machine.sessions import MEDIUM_REPLY_BYTES
from raftkv.machine.shards.transaction_orders import Part, Prepare, TransactionId, transaction_group
from raftkv.offline.entries import explain
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.versions import LATEST, V10
from tests.unit.machine.shard_machines import ShardMachine, code_of, group_of, words


def multi(*lines, watched=(), shard=None):
    return nest(group_of(*lines, kind=TXN, watches=tuple(WatchedKey(0, *item) for item in watched)), b"a", shard)


def watch(keys):
    return nest(group_of(keys, kind=WATCH), b"a", None)


def batch(*rows, **fields):
    return Group(PLAIN, 0, len(rows), b"".join(rows), **fields)


@pytest.fixture
def shard():
    return ShardMachine(0)


def test_each_transaction_has_its_own_outcome(shard):
    (reply,) = shard.apply(batch(watch("a")))
    assert reply == f"{shard.machine.index} 0"
    checked = multi("INCR a", watched=[(b"a", shard.machine.index)], shard=0)
    shard.restart()
    assert shard.apply(batch(checked, checked, multi("INCR a", "GET a"))) == [[1], NIL_ARRAY, [2, b"2"]]


def test_the_index_of_another_shards_log_is_not_compared(shard):
    shard.apply(batch(watch("a")))
    assert shard.apply(batch(multi("INCR a", watched=[(b"a", 1000)], shard=1))) == [ALONE]
    assert shard.read("GET a") is None


@pytest.mark.parametrize("obstacle", ["frozen", "moved", "locked"])
def test_a_slot_that_is_not_free_leaves_it_to_the_general_path(shard, obstacle):
    if obstacle == "frozen":
        shard.freeze()
    elif obstacle == "moved":
        shard.move(ShardMachine(1))
    else:
        part = Part(0, [words("SET a 1")])
        shard.apply(transaction_group(Prepare(TransactionId(b"origin", 1, 1000), 0, part, 2, 1, 1000, revision=1)))
    assert shard.apply(batch(multi("INCR a"), watch("a"), multi("INCR b"))) == [ALONE, ALONE, [1]]


def test_so_do_several_slots_and_a_reply_that_a_session_may_not_keep(shard):
    shard.run(f"SETRANGE a {MEDIUM_REPLY_BYTES} x")
    assert shard.apply(batch(multi("INCR {a}n", "INCR b"), multi("INCR {a}n", "GET a"))) == [ALONE, ALONE]
    assert shard.read("GET {a}n") is None


def test_a_retry_in_a_session_gets_the_first_replies(shard):
    session = bytes.fromhex(shard.apply(Group(OPEN, 0, 0, b"", numbers=(60_000,))).decode())
    request = batch(multi("INCR a", "INCR a"), multi("INCR b"), run=SessionRequest(session, 1, 0), numbers=(2,))
    assert [shard.apply(request)[0] for _ in range(2)] == [b"*2\r\n:1\r\n:2\r\n*1\r\n:1\r\n"] * 2


def test_an_aborted_command_takes_only_its_own_transaction_along(shard):
    entry = header(1000, shard.version) + encode_group(batch(multi("INCR a", "INCR a"), multi("INCR b", "INCR b")))
    ((first, second),) = shard.machine.apply(shard.machine.index + 1, entry, [Position(0, 5)])
    assert (first, type(second), shard.read("GET b")) == ([1, 2], AbortedError, None)


def test_it_is_unknown_at_version_10_and_in_a_script():
    machine = ShardMachine()
    assert "not allowed from script" in machine.error("EVAL \"return redis.call('RAFT.GROUP', 'a', '', '')\" 0")
    machine.version = V10
    assert "unknown command" in str(machine.apply(batch(multi("INCR a")))[0])


@pytest.mark.parametrize("arguments", [[], [b"a", b"", b"x"], [b"a", b"", encode_group(group_of("INCR a"))]])
def test_a_malformed_one_is_an_error(shard, arguments):
    assert code_of(shard.apply(batch(encode_commands([[b"RAFT.GROUP", *arguments]])))[0]) == "ERR"


def test_observers_see_the_commands_of_the_client():
    sent = [as_sent(argv) for argv in parse_commands(watch("a b") + multi("INCR a"))]
    assert sent == [[words("WATCH a b")], [*map(words, ("MULTI", "INCR a", "EXEC"))]]


def test_so_does_the_listing_of_a_log():
    (group,) = explain(header(1000, LATEST) + encode_group(batch(multi("INCR a"))), 1, whole=True)["groups"]
    assert group["commands"] == [["MULTI"], ["INCR", "a"], ["EXEC"]]
