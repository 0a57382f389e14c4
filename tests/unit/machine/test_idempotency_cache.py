"""The idempotency cache: a transaction with a key runs once within its window, and the cache's memory is bounded."""

from __future__ import annotations

import tracemalloc
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.errors import CommandError, InvariantError
from raftkv.machine import idempotency
from raftkv.machine.batch import ALARM, TICK, VERSION, Group, commands_in, encode_group, header
from raftkv.machine.components import control_group
from raftkv.machine.idempotency import AGE_MS_MAX, OVERHEAD_BYTES, RECEIPTS, idempotent_group
from raftkv.machine.machine import StateMachine
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_command
from raftkv.versions import V10

WINDOW_MS = 1000


def named(name, row="INCR n", *, user=b"ada", fingerprint=b"", room=3 * OVERHEAD_BYTES, proto=2):
    commands = [part.encode().split() for part in row.split(";") if part]
    return idempotent_group(
        user, name, fingerprint, commands, database=0, proto=proto, window_ms=WINDOW_MS, capacity=room
    )


def apply(machine, group, at=0, version=VERSION):
    """Apply a group and return the reply as a client decodes it, or the code of an error."""
    (result,) = machine.apply(machine.index + 1, header(at, version) + encode_group(group))
    return result.code if isinstance(result, CommandError) else ReplyParser().feed(encode(result, 2))[0]


def test_key_belongs_to_one_request_of_one_user():
    machine = StateMachine()
    assert apply(machine, named(b"k", "")) is None
    assert apply(machine, named(b"k")) == [2, 0, [1]]
    assert apply(machine, named(b"k")) == apply(machine, named(b"k", "")) == [2, 1, [1]]
    assert apply(machine, named(b"k", fingerprint=b"other")) == apply(machine, named(b"k", proto=3)) == "REUSED"
    assert apply(machine, named(b"k", user=b"grace"))[1:] == [0, [2]]
    assert apply(machine, named(b"ak", user=b"ad"))[1:] == [0, [3]]


@given(st.lists(st.tuples(st.sampled_from(b"abcdef"), st.sampled_from([0, 0, 1, 499, 500, AGE_MS_MAX]), st.booleans())))
def test_once_within_the_window_and_alike_after_snapshots(steps):
    steady, restarted = StateMachine(), StateMachine()
    now, done = 0, {}
    for name, pause, restarts in steps:
        now += pause
        if restarts:
            restarted.idempotency.restore(restarted.idempotency.packed(), restarted.keyspace)
        promised = {item for item, (at, _) in done.items() if now < at + WINDOW_MS}
        reply = apply(steady, named(bytes([name])), now)
        assert reply == apply(restarted, named(bytes([name])), now)
        assert (reply == "TRYAGAIN") == (name not in promised and len(promised) == 3)
        if name in promised or reply[1] == 1:
            assert reply[1:] == [1, done[name][1]]
        elif reply != "TRYAGAIN":
            done[name] = now, reply[2]
        assert len(steady.idempotency.by_name) <= 3
        assert (steady.idempotency.checksum, steady.idempotency.size) == (
            restarted.idempotency.checksum,
            restarted.idempotency.size,
        )


def test_after_a_day_nothing_is_left():
    first, machine = StateMachine(), StateMachine()
    apply(first, named(b"k"))
    machine.load(first.dump())
    assert apply(machine, named(b"k"), AGE_MS_MAX - 1) == [1, 1, [1]]
    apply(machine, Group(TICK, 0, 0, b""), AGE_MS_MAX)
    assert (machine.idempotency.checksum, machine.idempotency.size, machine.idempotency.packed()) == (0, 0, b"")


def test_request_refused_by_an_alarm_may_be_retried():
    machine = StateMachine()
    apply(machine, Group(ALARM, 0, 1, encode_command([b"RAISE", b"n1", b"NOSPACE", b"full"])))
    assert apply(machine, named(b"k")) == "EXECABORT"
    apply(machine, Group(ALARM, 0, 1, encode_command([b"CLEAR", b"n1", b"NOSPACE"])))
    assert apply(machine, named(b"k"))[1:] == [0, [1]]


def test_in_version_10_oversized_replies_still_leave_a_record(monkeypatch):
    monkeypatch.setattr(idempotency, "REPLY_BYTES_MAX", 3)
    machine = StateMachine()
    for repeated in (0, 1):
        _, replayed, error = apply(machine, named(b"k", "APPEND k long;GET k"), version=V10)
        assert (replayed, error.code) == (repeated, "UNKNOWN")


def test_accounted_size_matches_real_memory():
    machine = StateMachine(digest_interval=0)
    apply(machine, named(b"first"))
    tracemalloc.start()
    try:
        for number in range(1000):
            apply(machine, named(b"%d" % number, room=1 << 30))
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.7 < taken / machine.idempotency.size < 1.2


@given(st.integers(1, 7), st.binary() | st.sampled_from([b"0", b"-1", b"9" * 18, b"*0\r\n", b"*1\r\n$0\r\n\r\n"]))
def test_malformed_control_command_does_not_halt_the_node(place, word):
    machine = StateMachine()
    (words,) = commands_in(named(b"k"))
    words[place : place + 1] = [word]
    reply = apply(machine, control_group(RECEIPTS, *words[1:]))
    assert len(machine.idempotency.by_name) == isinstance(reply, list)


@given(st.integers(0, 80), st.binary(max_size=4))
def test_damaged_snapshot_is_reported(place, damage):
    machine = StateMachine()
    apply(machine, named(b"k"))
    packed = machine.idempotency.packed()
    with pytest.raises(InvariantError, match="damaged"):
        machine.idempotency.restore(packed[: place % (len(packed) - 1) + 1], machine.keyspace)
    with suppress(InvariantError):
        machine.idempotency.restore(packed[:place] + damage + packed[place + 1 :], machine.keyspace)
