"""Alarms are the same on every replica, survive snapshots, and refuse every command that may use space."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.commands.registry import TABLE
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.alarms import ALARMS_MAX, NOSPACE, Alarm, Alarms, NoSpaceError, check, clear_command, raise_command
from raftkv.machine.batch import ALARM, Group, SessionRequest, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.snapshot import HEADER_BYTES
from raftkv.machine.validation import validate_group
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.replies import OK
from tests.unit.machine.test_machine import START_MS, Replica, open_session, plain, tick, txn

SET = (b"SET", b"key", b"value")


def alarm(words):
    return Group(ALARM, 0, 1, encode_commands([words])), [words]


def raised(node="n2", reason="5 bytes are free"):
    return alarm(raise_command(node, NOSPACE, reason))


def cleared(node="n2"):
    return alarm(clear_command(node, NOSPACE))


def full(**options):
    """Return a replica that holds a key of each type and has an active alarm."""
    replica = Replica(**options)
    replica.apply(
        plain(
            SET,
            (b"RPUSH", b"list", b"a", b"b"),
            (b"SADD", b"set", b"a"),
            (b"ZADD", b"zset", b"1", b"a"),
            (b"HSET", b"hash", b"f", b"v"),
        )
    )
    assert replica.apply(raised(), at=7) == 1
    return replica


# ------------------------------------------------------------ refused commands
def test_commands_that_may_use_space_are_refused_and_others_run():
    replica = full()
    replies = replica.apply(
        plain(SET, (b"DEL", b"key"), (b"append", b"key", b"x"), (b"LPOP", b"list"), (b"ExPiRe", b"set", b"9"))
    )
    assert [type(reply) for reply in replies] == [NoSpaceError, int, NoSpaceError, bytes, int]
    assert str(replies[0]) == (
        "NOSPACE the disk of n2 is full (5 bytes are free): only commands that take no space are run until there is room; "
        "delete keys, make room on that disk, see RAFT.ALARM LIST"
    )
    assert replies[0].definite
    assert replica.call(b"GET", b"key") is None
    assert replica.apply(cleared()) == 1
    assert replica.apply(plain(SET)) == [OK]


def test_exactly_the_denyoom_commands_are_refused():
    machine = full().machine
    for name, command in TABLE.items():
        if command.scope != "data" or command.subcommands:
            continue
        for spelling in (name, name.swapcase(), name.title()):
            group, _ = plain([spelling] + [b"1"] * (abs(command.arity) - 1))
            ((reply,),) = machine.apply(machine.index + 1, header(START_MS, command.version) + encode_group(group))
            assert isinstance(reply, NoSpaceError) is ("denyoom" in command.flags), spelling


def test_a_long_run_of_one_command_is_refused_too():
    replies = full().apply(plain(*[(b"SET", b"%d" % number, b"x") for number in range(50)]))
    assert {type(reply) for reply in replies} == {NoSpaceError}


def test_a_transaction_is_refused_as_a_whole():
    replica = full()
    reply = replica.apply(txn((b"DEL", b"key"), SET))
    assert isinstance(reply, CommandError)
    assert str(reply).startswith("EXECABORT Transaction discarded because of: NOSPACE the disk of n2")
    assert replica.call(b"GET", b"key") == b"value", "nothing of it was done"
    assert replica.apply(txn((b"DEL", b"key"), (b"GET", b"key"))) == [1, None]


def test_refused_session_request_stays_refused():
    """The client was told that the request definitely failed, so a late copy of it must not run."""
    replica = full()
    identity = bytes.fromhex(replica.apply(open_session(10_000)).decode())
    request = plain(SET, run=SessionRequest(identity, 1, 0))
    assert replica.apply(request)[0].startswith(b"-NOSPACE")
    replica.apply(cleared())
    assert replica.apply(request)[0].startswith(b"-NOSPACE")
    assert replica.apply(plain(SET, run=SessionRequest(identity, 2, 0)))[0] == b"+OK\r\n"


def test_expiry_continues():
    replica = Replica()
    replica.apply(plain((b"SET", b"key", b"x", b"PX", b"10")), raised())
    replica.apply(tick(), at=11)
    assert replica.machine.expired_keys == 1


# ------------------------------------------------------------ the alarms themselves
def test_raising_again_changes_the_reason_and_not_the_time():
    replica = full()
    assert replica.apply(raised(reason="none is free"), at=9) == 0
    assert replica.machine.alarms.active == (Alarm("n2", NOSPACE, "none is free", START_MS + 7),)


def test_each_member_has_its_own_alarm():
    replica = full()
    assert replica.apply(raised("n3")) == 1
    assert "(and 1 more)" in str(replica.machine.refusal)
    assert replica.apply(cleared("n2")) == 1
    assert isinstance(replica.apply(plain(SET))[0], NoSpaceError)
    assert replica.apply(cleared("n2")) == 0
    assert replica.apply(cleared("n3")) == 1
    assert replica.machine.refusal is None


def test_alarms_are_bounded():
    alarms = Alarms()
    for number in range(ALARMS_MAX + 5):
        alarms.raise_(f"n{number}", NOSPACE, "x", 1)
    assert len(alarms.active) == ALARMS_MAX
    alarms.raise_("n0", NOSPACE, "y", 2)
    assert alarms.nospace_alarm("n0").reason == "y"


def test_snapshot_keeps_alarms():
    refusals = []
    other = full().moved()
    assert other.machine.alarms.nospace_alarm("n2").since_ms == START_MS + 7
    assert isinstance(other.apply(plain(SET))[0], NoSpaceError)
    other.machine.on_alarms = lambda: refusals.append(other.machine.refusal)
    other.machine.load(list(StateMachine().dump()))
    assert refusals == [None]
    assert other.machine.alarms.active == ()


def test_snapshot_from_before_alarms_is_loaded():
    replica = full()
    head, *rest = replica.machine.dump()
    fields = msgspec.msgpack.decode(head[HEADER_BYTES:])
    assert fields[0] == 2
    old = msgspec.msgpack.encode([1, *fields[1:6]])
    replica.machine.load([len(old).to_bytes(HEADER_BYTES, "big") + old, *rest])
    assert replica.machine.alarms.active == ()
    assert replica.apply(plain(SET)) == [OK]


@settings(deadline=None)
@given(st.lists(st.tuples(st.booleans(), st.sampled_from(["n1", "n2", "n3"]), st.text(max_size=9)), max_size=12))
def test_the_same_entries_give_the_same_alarms(steps):
    replica, model = Replica(), {}
    for at, (raises, node, reason) in enumerate(steps):
        replica.apply(raised(node, reason) if raises else cleared(node), at=at)
        if raises:
            model[node] = reason.encode()[:200].decode("utf-8", "replace")
        else:
            model.pop(node, None)
        replica = replica.moved() if at % 3 == 2 else replica
        assert {each.node: each.reason for each in replica.machine.alarms.active} == model
        assert (replica.machine.refusal is not None) is bool(model)


@pytest.mark.parametrize(
    "words",
    [
        [],
        [b"RAISE"],
        [b"RAISE", b"n1", b"NOSPACE"],
        [b"CLEAR", b"n1", b"NOSPACE", b"x"],
        [b"CLEAR", b"n1", b"CORRUPT"],
        [b"RAISE", b"n" * 33, b"NOSPACE", b"x"],
        [b"RAISE", b"n1", b"NOSPACE", b"x" * 201],
        [b"LIST", b"n1", b"NOSPACE"],
    ],
)
def test_malformed_alarm_is_refused_before_the_log(words):
    with pytest.raises(InvariantError, match="alarm"):
        check(words)
    machine = StateMachine()
    if words:
        group, _ = alarm(words)
        with pytest.raises(InvariantError, match="alarm"):
            validate_group(group, machine.components, machine.database_count)
    with pytest.raises(InvariantError, match="an alarm of 2 commands"):
        validate_group(
            Group(ALARM, 0, 2, encode_commands([clear_command("n1", NOSPACE)] * 2)),
            machine.components,
            machine.database_count,
        )


def test_long_reason_is_truncated():
    check(raise_command("n1", NOSPACE, "ä" * 300))
