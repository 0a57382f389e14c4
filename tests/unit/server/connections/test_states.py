"""The connection's states, and the order of replies across their transitions."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.config import Secret
from raftkv.errors import BusyError, NoLeaderError
from raftkv.protocol.replies import OK
from raftkv.server.client_state import resolve
from raftkv.server.connections.connection import MAX_PENDING
from raftkv.server.connections.state import BATCHED, CLOSED, FAST, READY, RUNNING, SUSPENDED, WAITING
from tests.unit.server.connections.harness import Host, resp

MALFORMED = b"*1\r\n:1\r\n"


def pause(node, until):
    node.routing.pause_clients(until and node.clock.now + until, writes_only=True)


@pytest.mark.parametrize("line", ["GET k", "SET k v"])
def test_pipelines_of_one_kind_start_unparsed_and_leave_the_state_alone(node, peer, line):
    peer.send(line, line)
    peer.send(line)
    assert peer.state is FAST
    assert [(request.count, request.parsed) for request in node.requests] == [(2, None), (1, None)]


def test_a_parsed_pipeline_is_one_request(node, peer):
    peer.send("GETRANGE k 0 1", "SORT l", "GET k")
    assert [request.count for request in node.requests] == [3]


def test_batching_is_offered_only_while_nothing_is_in_flight(node, peer):
    peer.send("GET k")
    assert peer.client.socket_state.lane is None
    node.complete(b"v")
    assert peer.client.socket_state.lane is not None


def test_a_partial_command_must_be_parsed(node, peer):
    data = resp("GET k")
    peer.connection.data_received(data[:-3])
    assert (peer.state, peer.client.socket_state.lane) == (READY, None)
    peer.connection.data_received(data[-3:])
    assert peer.state is FAST
    assert node.requests[0].commands == [[b"GET", b"k"]]


@pytest.mark.parametrize("line", ["MULTI", "CLIENT REPLY OFF", "CLIENT REPLY SKIP", "CLIENT TRACKING ON"])
def test_a_client_mode_that_needs_checks_leaves_the_fast_path(peer, line):
    peer.send(line)
    assert (peer.state, peer.client.socket_state.lane) == (READY, None)
    peer.send("RESET")
    assert peer.state is FAST


def test_an_idle_connection_follows_the_freshness_of_the_acl(node, peer):
    peer.send("PING")
    node.access.set_up_to_date(False)
    assert (peer.state, peer.client.socket_state.lane) == (READY, None)
    node.access.set_up_to_date(True)
    assert peer.state is FAST


def test_commands_start_in_the_running_state(node, peer):
    seen = []
    node.requests.add = lambda _: seen.append(peer.state)
    peer.send("ECHO a", "GET k")
    assert seen == [RUNNING]


@pytest.mark.parametrize(("line", "reply"), [("ECHO a", b"$1\r\na\r\n"), ("NOPE", b"-ERR unknown command")])
def test_a_command_waits_for_the_requests_in_flight(node, peer, line, reply):
    peer.send("SET k v")
    assert peer.send(line) == b""
    assert peer.state is WAITING
    node.complete(OK)
    assert peer.read().startswith(b"+OK\r\n" + reply)
    assert peer.state is FAST


def test_a_command_that_replies_later_suspends_the_connection(node, peer):
    assert peer.send("BLPOP jobs 0", "ECHO a") + peer.send("PING") == b""
    assert peer.state is SUSPENDED
    node.unblock(b"*-1\r\n")
    assert peer.read() == b"*-1\r\n$1\r\na\r\n+PONG\r\n"
    assert peer.state is FAST


def test_input_behind_a_batched_command_waits_for_its_reply(peer):
    peer.client.socket_state.in_flight = True
    assert peer.send("PING") == b""
    assert (peer.state, peer.client.socket_state.input_pending) == (BATCHED, True)
    peer.client.socket_state.in_flight = False
    peer.connection.finish_reply(b"+OK\r\n")
    assert peer.read() == b"+OK\r\n+PONG\r\n"
    assert peer.state is FAST


def test_a_paused_write_starts_when_the_pause_ends(node, peer):
    pause(node, 60)
    peer.send("SET k v")
    assert (peer.state, node.requests) == (WAITING, [])
    pause(node, 0)
    assert (peer.state, len(node.requests)) == (FAST, 1)


def test_the_end_of_a_pause_does_not_resume_a_suspended_connection(node, peer):
    peer.send("GET k")
    pause(node, 60)
    peer.send("BLPOP jobs 0", "PING")
    node.complete(b"v")  # BLPOP is tried again, and so is now on the list of paused commands twice
    pause(node, 0)
    assert peer.read() == b"$1\r\nv\r\n"
    node.unblock(b"*-1\r\n")
    assert peer.read() == b"*-1\r\n+PONG\r\n"


def test_a_command_that_fails_before_it_returns_keeps_its_pipeline_ahead_of_the_backlog(node, peer):
    peer.send("GET k")
    peer.send("WATCH k", "ECHO a")
    peer.send("ECHO b")
    node.requests.submit = lambda request: request.fail(BusyError("full"))
    node.complete(b"v")
    assert peer.read() == b"$1\r\nv\r\n-TRYAGAIN full\r\n$1\r\na\r\n$1\r\nb\r\n"


def test_a_failed_acl_catch_up_rejects_the_commands_that_waited(node, peer):
    node.access.set_up_to_date(False)
    assert peer.send("GET k", "PING") == b""
    assert peer.state is WAITING
    node.acl_replicator.catch_up.call_args.args[0](NoLeaderError("no leader"))
    assert peer.read() == b"-CLUSTERDOWN no leader\r\n+PONG\r\n"
    assert peer.state is READY


def test_reading_pauses_while_too_many_requests_are_pending(node, peer):
    for _ in range(MAX_PENDING):
        assert peer.transport.reading
        peer.send("GET k")
    assert not peer.transport.reading
    while node.requests:
        node.complete(None)
    assert peer.transport.reading


def test_a_protocol_error_follows_the_earlier_replies(node, peer):
    peer.connection.data_received(resp("GET k") + MALFORMED)
    assert (peer.state, peer.transport.reading, peer.read()) == (WAITING, False, b"")
    node.complete(b"v")
    assert peer.read().startswith(b"$1\r\nv\r\n-ERR Protocol error")
    assert (peer.state, node.metrics.protocol_errors) == (CLOSED, 1)


def test_a_half_closed_connection_closes_after_its_last_reply(node, peer):
    peer.send("GET k")
    assert peer.connection.eof_received()
    assert peer.state is WAITING
    node.complete(b"v")
    assert (peer.read(), peer.state) == (b"$1\r\nv\r\n", CLOSED)


def test_a_half_closed_connection_with_nothing_pending_closes_at_once(peer):
    assert not peer.connection.eof_received()


def test_nothing_runs_after_quit(node, peer):
    assert peer.send("QUIT", "SET k v") + peer.send("SET k v") == b"+OK\r\n"
    assert (peer.state, node.requests) == (CLOSED, [])


@pytest.mark.parametrize("first", ["GET k", "WATCH k"])
def test_closed_is_final(node, peer, first):
    peer.send(first)
    peer.send("SET k v")
    peer.client.close()
    node.complete(1)
    for event in (peer.connection.retry, peer.connection.suspend, peer.connection.resume):
        event()
    peer.connection.finish_reply(b"")
    peer.connection.refresh_dispatch()
    assert (peer.state, peer.read(), node.requests) == (CLOSED, b"", [])


@pytest.mark.parametrize("slow", [False, True])
def test_input_above_the_limits_before_auth_runs_after_auth(tmp_path, slow):
    async def scenario():
        node = Host(tmp_path, requirepass=Secret("secret"))
        if slow:
            node.access.log_in = lambda *_: False
        peer = node.connect()
        assert peer.state is READY
        output = peer.send("AUTH secret", "MGET" + " k" * 20)
        assert peer.transport.reading is not slow
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        assert output + peer.read() == b"+OK\r\n"
        assert (peer.state, peer.transport.reading, len(node.requests)) == (FAST, True, 1)

    asyncio.run(scenario())


def test_input_that_waited_for_a_write_is_parsed_if_the_proxy_tracks_its_keys(node, peer):
    node.machine.transactions.locks.are_in_use = peer.connection.is_tracked_by_proxy = True
    peer.connection.refresh_dispatch()
    peer.send("SET a 1")
    peer.send("GET b")
    node.complete(1)
    assert node.requests[0].parsed == [[b"GET", b"b"]]


@pytest.mark.parametrize("is_idle", [False, True])
def test_a_deep_pipeline_enters_the_log_of_a_shard_with_locks_in_parts(tmp_path, is_idle):
    """Commands on a locked slot take the slow path, so one entry with all of them would pause the node."""
    node = Host(tmp_path)
    peer, sizes = node.connect(), []
    node.machine.transactions.locks.are_in_use = True
    for count in [9000] if is_idle else [3000] * 3:
        peer.send(*["INCR a"] * count)
    while node.requests:
        sizes.append(sum(request.count for request in node.requests))
        node.complete(*range(node.requests[0].count))
    assert max(sizes) < 3000
    assert peer.read().count(b":") == 9000


def test_a_command_whose_client_leaves_before_its_task_starts_is_closed(tmp_path):
    async def scenario():
        peer, command = Host(tmp_path).connect(), asyncio.sleep(0)
        peer.connection.dispatcher._execute(resolve([b"PING"]), lambda *_: command)
        task = peer.connection.task
        peer.connection.connection_lost(None)
        await asyncio.wait([task])
        assert command.cr_frame is None, "Python would warn that it was never awaited"

    asyncio.run(scenario())
