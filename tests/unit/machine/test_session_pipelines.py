"""A whole pipeline as one session request, and the control records for the proxy's sessions."""

from __future__ import annotations

import pytest

from raftkv.machine import machine as machine_module
from raftkv.machine.batch import OPEN, PLAIN, Group, SessionRequest, encode_group, groups, header
from raftkv.machine.components import control_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.required_versions import group_requirement
from raftkv.machine.sessions import CLOSE, RENEW, SESSIONS, SessionError
from raftkv.protocol.encoder import encode_commands
from raftkv.versions import V10

TTL_MS = 1000


def apply(machine, group, now_ms=1):
    return machine.apply(machine.index + 1, header(now_ms, V10) + encode_group(group))[0]


def open_session(machine):
    return bytes.fromhex(apply(machine, Group(OPEN, 0, 0, b"", numbers=(TTL_MS,))).decode())


def pipeline(session, sequence, *commands, proto=2):
    data = encode_commands([command.encode().split() for command in commands])
    return Group(PLAIN, 0, len(commands), data, run=SessionRequest(session, sequence, sequence - 1), numbers=(proto,))


@pytest.mark.parametrize(("proto", "nil"), [(2, b"$-1\r\n"), (3, b"_\r\n")])
def test_a_retry_gets_all_replies_from_a_snapshot_and_runs_nothing(proto, nil):
    first, second = StateMachine(collect_replies=False), StateMachine()
    session = open_session(first)
    group = pipeline(session, 1, "INCR n", "GET none", "LPOP n", "INCR n", proto=proto)
    assert groups(header(1, V10) + encode_group(group)) == [group]
    replies = apply(first, group)[proto - 2]
    assert replies.startswith(b":1\r\n%b-WRONGTYPE" % nil)
    assert replies.endswith(b"\r\n:2\r\n")
    second.load(first.dump())
    assert apply(second, group)[proto - 2] == replies
    assert apply(second, pipeline(session, 2, "INCR n"))[0] == b":3\r\n"
    assert isinstance(apply(second, group), SessionError)


@pytest.mark.parametrize(("proto", "kept"), [(2, (b"$-1\r\n", b"")), (3, (b"", b"_\r\n"))])
def test_a_pipeline_of_one_command_is_stored_alike_behind_another_session_request(proto, kept):
    machine = StateMachine()
    first, second = open_session(machine), open_session(machine)
    found = pipeline(first, 1, "INCR n")._replace(numbers=()), pipeline(second, 1, "LPOP none", proto=proto)
    results = machine.apply(machine.index + 1, header(1, V10) + b"".join(map(encode_group, found)))
    assert results[1] == (kept[proto - 2],) * 2
    assert machine.sessions.by_id[second].replies == {1: kept}


def test_large_replies_reach_the_first_attempt_but_are_not_kept(monkeypatch):
    monkeypatch.setattr(machine_module, "SESSION_REPLY_BYTES_MAX", 10)
    machine = StateMachine()
    group = pipeline(open_session(machine), 1, "SET k 0123456789", "GET k")
    entry = header(1, V10) + encode_group(group)
    machine.prepare(entry, [[]])
    assert machine.apply(machine.index + 1, entry)[0][0] == b"+OK\r\n$10\r\n0123456789\r\n"
    assert apply(machine, group)[0].count(b"-UNKNOWN the commands were applied") == 2


def test_a_session_is_renewed_only_before_it_expires_and_closing_stops_late_copies():
    machine = StateMachine()
    renewed, late, closed = (open_session(machine) for _ in range(3))
    apply(machine, control_group(SESSIONS, CLOSE, closed))
    assert isinstance(apply(machine, pipeline(closed, 1, "INCR n")), SessionError)
    apply(machine, control_group(SESSIONS, RENEW, renewed), TTL_MS)
    apply(machine, control_group(SESSIONS, RENEW, late), TTL_MS + 1)
    assert [*machine.sessions.by_id] == [renewed]
    assert apply(machine, pipeline(renewed, 1, "INCR n"), 2 * TTL_MS - 1)[0] == b":1\r\n"


def test_both_need_cluster_version_10():
    for group in (pipeline(bytes(16), 1, "INCR n"), control_group(SESSIONS, CLOSE)):
        assert group_requirement(group).version == V10
