"""The general path looks each command up once, and reports errors in a fixed order of precedence."""

from __future__ import annotations

import sys
from contextlib import contextmanager

import pytest

from raftkv.commands.registry import TABLE, lookup
from raftkv.machine.batch import SESSION_ID_BYTES
from raftkv.protocol.replies import OK
from raftkv.server.access import session_signature
from raftkv.server.client_state import LINEARIZABLE, LOCAL

SESSION = "ab" * 16
RESTRICTED = "+@all -del ~k* &*"


@contextmanager
def registry_lookups():
    """Collect the callers of ``lookup`` and of ``TABLE.get``, under whatever name they imported them."""
    callers = []

    def observe(frame, event, function):
        if event == "call" and frame.f_code is lookup.__code__:
            callers.append(frame.f_back.f_code.co_name)
        elif event == "c_call" and function.__self__ is TABLE and frame.f_code is not lookup.__code__:
            callers.append(frame.f_code.co_name)

    previous = sys.getprofile()
    sys.setprofile(observe)
    try:
        yield callers
    finally:
        sys.setprofile(previous)


def in_session(peer, line):
    signature = session_signature(peer.client, SESSION.encode()).decode()
    return f"RAFT.SESSION RUN {SESSION}{signature} 1 0 {line}"


@pytest.fixture(params=["unrestricted", "restricted"])
def any_peer(request, node):
    if request.param == "restricted":
        node.restrict(RESTRICTED)
    return node.connect()


def test_the_counter_sees_both_kinds_of_lookup():
    with registry_lookups() as callers:
        lookup([b"PiNg"])
        TABLE.get(b"PING")
    assert len(callers) == 2


@pytest.mark.parametrize(
    ("lines", "result"),
    [
        (["ECHO a"], None),
        (["CLIENT ID"], None),
        (["Sort_Ro k"], []),
        (["OBJECT ENCODING k"], b"int"),
        (["WATCH k"], 7),
        (["RAFT.SESSION OPEN"], SESSION.encode()),
        (["CLIENT TRACKING ON", "GET k"], b"v"),
        (["MULTI", "SET k v", "ECHO a", "EXEC"], [OK]),
        (["MULTI", "GET k", "EXEC"], [b"v"]),
        (["CLIENT TRACKING ON", "MULTI", "GET k", "EXEC"], [b"v"]),
        (["MULTI", "SET k v", "RAFT.ONCE name fingerprint"], [7, 0, [OK]]),
    ],
    ids=repr,
)
def test_each_command_is_looked_up_once(node, any_peer, lines, result):
    with registry_lookups() as callers:
        output = any_peer.send(*lines)
        if result is not None:
            node.complete(result)
    assert callers == ["resolve"] * len(lines)
    assert b"-" not in output + any_peer.read()
    assert not any_peer.connection.has_pending_replies()


def test_a_session_request_and_its_command_are_looked_up_once_each(node, any_peer):
    with registry_lookups() as callers:
        any_peer.send(in_session(any_peer, "OBJECT ENCODING k"))
        node.complete(OK)
    assert (callers, any_peer.read()) == (["resolve"] * 2, b"+OK\r\n")
    assert node.metrics.stat(lookup([b"OBJECT", b"ENCODING", b"k"])).calls == 1


@pytest.mark.parametrize("wrapped", [False, True])
def test_a_blocking_command_is_looked_up_once(node, any_peer, wrapped):
    with registry_lookups() as callers:
        any_peer.send(in_session(any_peer, "BLPOP k 0") if wrapped else "BLPOP k 0")
        node.unblock(b"*-1\r\n")
    assert (callers, any_peer.read()) == (["resolve"] * (1 + wrapped), b"*-1\r\n")


def test_a_command_that_waits_three_times_is_looked_up_once(node, peer):
    peer.send("GET k")
    node.access.set_up_to_date(False)
    node.routing.pause_clients(node.clock.now + 60, writes_only=True)
    with registry_lookups() as callers:
        peer.send("SeT k v")
        node.requests.pop().complete_values([b"v"])
        node.access.set_up_to_date(True)
        node.acl_replicator.catch_up.call_args.args[0](None)
        assert not node.requests
        node.routing.pause_clients(0, writes_only=True)
        node.complete(OK)
    assert (callers, peer.read()) == (["resolve"], b"$1\r\nv\r\n+OK\r\n")


def test_a_denied_command_is_looked_up_once(node):
    node.restrict(RESTRICTED)
    peer = node.connect()
    with registry_lookups() as callers:
        assert peer.send("MULTI", "DEL k").startswith(b"+OK\r\n-NOPERM")
    assert callers == ["resolve"] * 2
    assert node.metrics.stat(TABLE[b"DEL"]).rejected == 1


def test_a_pipeline_of_data_commands_needs_at_most_one_lookup(node, any_peer):
    with registry_lookups() as callers:
        any_peer.send("SET k v", "SORT_RO k", "GET k")
    assert (callers, len(node.requests)) == ([] if any_peer.client.rights is None else ["resolve"], 1)


@pytest.mark.parametrize(
    ("lines", "sizes"),
    [(["GET k", "SET k v", "GET k"], [3]), (["MEMORY USAGE k", "GET k", "SET k v"], [2]), (["GET k", "PING"], [1])],
)
def test_consecutive_data_commands_start_as_one_request(node, peer, lines, sizes):
    peer.send("ECHO a", *lines)
    assert [request.count for request in node.requests] == sizes


@pytest.mark.parametrize("wrapped", [False, True])
def test_a_blocking_command_of_a_client_that_hung_up_leaves_no_nil_in_its_session(node, peer, wrapped):
    peer.send("GET k", in_session(peer, "BLPOP k 0") if wrapped else "BLPOP k 0")
    peer.connection.eof_received()
    node.complete(None)
    node.blocked_clients.block.call_args.args[1].on_blocked()
    assert (node.blocked_clients.unblock.called, peer.transport.closed) == (not wrapped, wrapped)


def test_a_command_that_waited_is_admitted_again(node, peer):
    peer.send("GET k")
    peer.send("DeL k")
    node.restrict(RESTRICTED)
    node.complete(None)
    assert peer.read().startswith(b"$-1\r\n-NOPERM")


@pytest.mark.parametrize(
    ("line", "error"),
    [("NOPE", b"-ERR unknown command"), ("GET", b"-ERR wrong number of arguments"), ("GET k", b"-NOAUTH")],
)
def test_resolution_errors_precede_admission_errors(peer, line, error):
    peer.client.authenticated = False
    peer.connection.refresh_dispatch()
    assert peer.send(line).startswith(error)


@pytest.mark.parametrize(
    ("lines", "error"),
    [
        (["RAFT.SESSION RUN bad 1 0 NOPE"], b"-ERR session id must be"),
        (["MULTI", f"RAFT.SESSION RUN {SESSION} 1 0 NOPE"], b"+OK\r\n-ERR RAFT.SESSION RUN inside MULTI"),
        ([f"RAFT.SESSION RUN {SESSION} 1 0 NOPE"], b"-ERR unknown command 'NOPE'"),
        ([f"RAFT.SESSION RUN {SESSION} 1 0 EXEC now"], b"-ERR wrong number of arguments for 'exec'"),
        ([f"RAFT.SESSION RUN {SESSION} 1 0 " * 2000 + "GET k"], b"-ERR 'raft.session run' is not a data command"),
    ],
    ids=["session id", "inside MULTI", "unknown", "arity", "nested"],
)
def test_the_error_of_a_wrapped_command_comes_last(peer, lines, error):
    assert peer.send(*lines).startswith(error)


def test_a_restricted_user_gets_the_error_of_a_wrapped_command_first(node):
    node.restrict(RESTRICTED)
    assert node.connect().send("RAFT.SESSION RUN bad 1 0 NOPE").startswith(b"-ERR unknown command 'NOPE'")


def test_session_requests_are_pipelined_but_a_rejected_one_keeps_its_place(node, peer):
    assert peer.send(*(in_session(peer, line) for line in ("INCR k", "INCR k", "NOPE"))) == b""
    assert len(node.requests) == 2
    node.complete(1)
    node.complete(2)
    assert peer.read().startswith(b":1\r\n:2\r\n-ERR unknown command")


@pytest.mark.parametrize(
    ("consistency", "others", "started"),
    [(LINEARIZABLE, ["PING"], 3), (LOCAL, ["PING"], 1), (LOCAL, [], 3)],
    ids=["linearizable", "local", "local without a server command"],
)
def test_a_local_read_beside_a_server_command_needs_no_quorum(node, peer, consistency, others, started):
    node.requests.consistency = peer.client.consistency = consistency
    peer.connection.data_received(b"".join(f"{line}\r\n".encode() for line in ("GET a", "SET b 1", "GET b", *others)))
    assert [request.count for request in node.requests] == [started]


def test_the_scripts_of_a_restricted_user_are_examined_in_linear_time(node):
    looked_up = []

    class Kinds(dict):
        def get(self, name):
            looked_up.append(name)
            return self[name]

    node.restrict("+@all ~app:*")
    node.routing.kinds, node.routing.table = Kinds(node.routing.kinds), {}
    node.connect().send(*["EVALSHA ab 1 app:k"] * 50)
    assert [[argv[0] for argv in request.commands] for request in node.requests] == [[b"RAFT.AS"] * 50]
    assert len(looked_up) <= 100


def test_a_script_in_a_session_is_refused_after_script_debug(node):
    peer = node.connect()
    peer.send("SCRIPT DEBUG YES")
    node.complete(None)
    peer.read()
    refusal = peer.send("EVAL return 0")
    assert refusal.startswith(b"-ERR")
    assert peer.send(f"RAFT.SESSION RUN {'00' * SESSION_ID_BYTES} 1 0 EVAL return 0") == refusal
    assert not node.requests


def test_a_pipeline_of_long_writes_is_not_kept_parsed(node, peer):
    node.account.sampler.enable(True)
    words = " ".join(map(str, range(100)))
    peer.send(*(f"RPUSH k{number} {words}" for number in range(10)))
    (request,) = node.requests
    assert request.parsed is None
    request.complete([b":100\r\n" * 10])
    node.account.record_requests([request], node.account.monotonic() - 60)  # for the sampler and the slow log
    assert (request.parsed, peer.read()) == (None, b":100\r\n" * 10)
    assert (0, b"k9") in node.account.sampler.windows.open.keys
