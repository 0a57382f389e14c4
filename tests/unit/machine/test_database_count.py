"""The number of databases is replicated state that only grows, and added databases have every feature."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import FORWARDED, OPEN, TXN, WATCH, Group, SessionRequest, encode_group, header
from raftkv.machine.cold_keys import ColdKeys
from raftkv.machine.components import control_group
from raftkv.machine.database_use import COUNT, DATABASE_USE, count_group
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.machine import StateMachine
from raftkv.machine.modes import modes_group
from raftkv.machine.required_versions import group_requirement
from raftkv.machine.shards.transfer import check_part, install_part, pack_slots
from raftkv.machine.validation import validate_group
from raftkv.server.client_state import complete_entry
from raftkv.store.keyspace import Database
from raftkv.store.slots import SLOTS
from raftkv.versions import V9, V10
from tests.unit.server.test_memory import commands


def entry(*groups, at_ms=1000):
    return header(at_ms, V10) + b"".join(map(encode_group, groups))


def apply(machine, *groups, at_ms=1000):
    return machine.apply(machine.index + 1, entry(*groups, at_ms=at_ms))[-1]


def with_databases(count):
    machine = StateMachine()
    apply(machine, count_group(count))
    return machine


def test_commands_reach_a_database_only_after_the_entry_that_adds_it():
    machine = StateMachine()
    calls = commands("SET k v", "COPY k k DB 40", "MOVE k 41", "SWAPDB 40 42", "SELECT 42", "GET k")._replace(kind=TXN)
    assert [str(reply) for reply in apply(machine, calls)[1:5]] == ["ERR DB index is out of range"] * 4
    assert apply(machine, count_group(43), calls) == ["OK", 1, 1, "OK", "OK", b"v"]
    assert isinstance(apply(machine, commands("MOVE k 43", database=42))[0], CommandError)
    assert group_requirement(count_group(43)).version == V10


@pytest.mark.parametrize("words", [[b"16"], [b"257"], [b"0"], [b"x"], [], [b"40", b"50"]])
def test_a_lower_or_invalid_count_changes_nothing(words):
    machine = with_databases(20)
    apply(machine, control_group(DATABASE_USE, COUNT, *words))
    assert machine.database_count == 20


def test_the_count_is_in_snapshots_and_digests():
    machine, copy = with_databases(256), StateMachine()
    assert len({item.digest()[0] for item in (machine, copy, with_databases(255))}) == 3
    apply(machine, commands("SET k v PX 50", database=255), modes_group([200]))
    apply(machine, commands("HISTORY.KEEP k", "SCHEMA.SET s k* false", database=100))
    assert apply(machine, commands("BRANCH.CREATE b", database=255)) == [254]
    copy.load(machine.dump())
    assert (copy.database_count, copy.eventual, copy.digest()) == (256, (200,), machine.digest())
    assert "schema" in str(apply(copy, commands("MOVE k 100", database=255))[0])
    apply(copy, commands("DBSIZE"), at_ms=2000)
    assert (copy.expired_keys, copy.keyspace[254].size) == (2, 0)


def test_keys_expire_in_a_database_that_was_flushed_or_swapped():
    machine = with_databases(40)
    apply(machine, commands("SET a v PX 9", "FLUSHDB", "SET b v PX 9", "SWAPDB 30 2", "SET c v PX 9", database=30))
    assert machine.keyspace.expiring() == [machine.keyspace[2], machine.keyspace[30]]
    apply(machine, commands("DBSIZE"), at_ms=2000)
    assert (machine.expired_keys, machine.next_expiry_ms) == (2, None)


def test_observers_and_listeners_follow_into_added_databases():
    machine, events, changes = StateMachine(), [], []
    machine.observe(KeyspaceNotifier(lambda: machine.keyspace, lambda *event: events.append(event[1:])), wanted=True)
    listener = type("Listener", (), {"changed": staticmethod(lambda *key: changes.append(key))})()
    machine.listen(listener, wanted=True)
    apply(machine, count_group(20), commands("SET k v", database=19))
    assert (events, {*changes}) == ([(b"set", 19, b"k")], {(19, b"k")})


def test_the_databases_remain_while_the_state_is_rebuilt():
    machine = with_databases(20)
    machine.discard()
    assert machine.database_count == 20


@pytest.mark.parametrize("group", [commands("SET k v", database=20), modes_group([20])])
def test_a_forwarded_request_needs_its_database(group):
    with pytest.raises(InvariantError):
        validate_group(group, {}, 20)
    validate_group(group, {}, 21)


@pytest.mark.parametrize("collect_replies", [True, False], ids=["general path", "fast path"])
def test_a_logged_request_for_a_missing_database_fails_alone(collect_replies):
    machine = StateMachine(collect_replies=collect_replies)
    session = bytes.fromhex(apply(machine, Group(OPEN, 0, 0, b"", numbers=(60_000,))).decode())
    write = commands("INCR n", database=16)
    first, second = (write._replace(run=SessionRequest(session, number, 0)) for number in (1, 2))
    forwarded = Group(FORWARDED, 0, 0, encode_group(write), numbers=(1, 1, 0))
    refused = write, write._replace(kind=TXN), write._replace(kind=WATCH), second
    results = machine.apply(2, entry(forwarded, first._replace(database=0), *refused, count_group(17), second))
    assert results[1] == results[-1] == (b":1\r\n", b":1\r\n")  # so the session has not stored the error
    for error in (*results[0], *results[2:-2]):
        assert "database 16 does not exist" in str(error)
        requests = [Mock(group=None, count=1), Mock(group=None, count=1)]
        complete_entry([requests], [error])
        assert [request.fail.call_args.args for request in requests] == [(error,)] * 2


@pytest.mark.parametrize(
    ("call", "created"),
    [("SET k 1", 1), ("COPY k k2", 1), ("COPY k k DB 254", 2), ("MOVE k 254", 2), ("HISTORY.AT INDEX 2 GET k", 1)],
)
def test_a_scratch_keyspace_creates_only_the_databases_in_use(monkeypatch, call, created):
    machine = with_databases(256)
    setup = [commands("SCHEMA.SET s k* true", "HISTORY.KEEP k", database=number) for number in (254, 255)]
    apply(machine, *setup, commands("SET k 0", database=255))
    init = Mock(wraps=Database.__init__)
    monkeypatch.setattr(Database, "__init__", lambda *args: init(*args))  # noqa: PLW0108 -- a Mock is not bound
    assert apply(machine, commands(call, database=255))[0] in {"OK", 1, b"0"}
    assert init.call_count == created


def test_an_entry_can_be_read_ahead_of_the_one_that_adds_its_database():
    cold = ColdKeys(StateMachine())
    cold.add_entry(entry(commands("GET k", "SELECT 30", "OBJECT ENCODING k", database=20)))
    cold.install({})
    assert cold.stubs() == []


def test_a_moved_slot_adds_its_databases_to_the_target():
    source, target = with_databases(64), StateMachine()
    apply(source, commands("SET k v", database=50))
    source.keyspace.slot_states = bytearray(SLOTS)
    (part,) = pack_slots(source, 0, SLOTS - 1)
    with pytest.raises(CommandError, match="cluster version 10"):
        check_part(target.keyspace, part, range(SLOTS), V9)
    check_part(target.keyspace, part, range(SLOTS), V10)
    install_part(target, part, 0, 1)
    assert target.keyspace[50].get(b"k") == b"v"
