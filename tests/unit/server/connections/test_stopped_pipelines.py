"""After RAFT.KEYSPACE UNSHARDED, no command of a connection overtakes one that its client will send again."""

from __future__ import annotations

import pytest

from raftkv.errors import BEHIND_REFUSAL, BusyError, CommandError, NoLeaderError, UnknownOutcomeError
from raftkv.machine.sessions import SessionError

BEHIND = f"-TRYAGAIN {BEHIND_REFUSAL}\r\n".encode()
WRITE = f"RAFT.SESSION RUN {'0' * 31}1 1 0 SET a 1"


@pytest.fixture(autouse=True)
def _in_order(peer):
    assert peer.send("RAFT.KEYSPACE UNSHARDED") == b"+OK\r\n"


@pytest.mark.parametrize("first", [WRITE, "GET a", "RAFT.SESSION OPEN"])
@pytest.mark.parametrize("error", [BusyError, NoLeaderError, UnknownOutcomeError, SessionError])
def test_nothing_runs_behind_a_refusal_until_the_client_has_seen_it(node, peer, first, error):
    peer.send(first)
    peer.send(WRITE, "GET b", "PUBLISH c x", "MULTI", "SET b 1", "EXEC")
    node.requests.pop().fail(error("no"))
    assert (peer.read().count(BEHIND), peer.send(WRITE), node.requests) == (6, BEHIND, [])
    peer.send("RAFT.KEYSPACE UNSHARDED", WRITE)
    assert len(node.requests) == 1


def test_the_writes_in_flight_learn_of_a_refusal(node, peer):
    peer.send(WRITE, WRITE)
    node.requests.pop(0).fail(BusyError("no"))
    assert node.requests[0].is_behind_refusal


def test_a_final_error_stops_nothing(node, peer):
    peer.send(WRITE, "PING")
    node.requests.pop().fail(CommandError("no"))
    assert peer.read() == b"-ERR no\r\n+PONG\r\n"


def test_other_connections_go_on(node):
    other = node.connect()
    other.send(WRITE, "PING")
    node.requests.pop().fail(BusyError("no"))
    assert other.read().endswith(b"+PONG\r\n")


def test_a_refused_exec_ends_its_transaction(node, peer):
    peer.send("MULTI", "SET a 1")
    node.machine.shards.number = 0
    assert peer.send("EXEC").startswith(b"-TRYAGAIN")
    assert peer.send("RAFT.KEYSPACE ANY") == b"+OK\r\n"
