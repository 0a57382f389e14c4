"""An exception outside apply and consensus ends one request or connection. The node and all other clients go on."""

from __future__ import annotations

import re
from contextlib import ExitStack, contextmanager

import pytest

from chaos.cluster import Cluster, wait_until
from chaos.patches import Patch
from raftkv import fast
from tests.injected import bugs, on_demand
from tests.integration.conftest import SHORT_SEGMENTS, kill_cluster, wait_for_version
from tests.integration.web import ApiClient
from tests.integration.wire import OK, PONG, QUEUED, Wire, resp
from tests.ports import free_layout, free_ports

INJECTABLE = Patch.of(on_demand.install)
VALUE = ("bulk", b"v")
GENERAL = "GetSet"
"""Only the general path knows this spelling."""
ONLY_IN_C = pytest.mark.skipif(fast.FORM == "python", reason="only the C path scans transactions")


class Node:
    """One member of a cluster whose nodes accept INJECT."""

    def __init__(self, cluster, place, api, stack):
        self.cluster, self.place, self.api, self._stack = cluster, place, api, stack
        self.http = ApiClient(cluster.http_ports[place])
        self.admin = self.connect()

    def connect(self, *commands):
        wire = self._stack.enter_context(Wire(self.cluster.ports[self.place]))
        for words in (("PING",), *commands):
            assert wire.do(*words)[0] != "error"
        return wire

    def errors(self):
        found = re.findall(
            r'raftkv_internal_errors_total{where="(\w+)"} (\d+)', self.http("GET /metrics").body.decode()
        )
        return {where: int(count) for where, count in found}

    @contextmanager
    def bug(self, where, target, marker=""):
        """Make ``target`` raise once. Then check that the error is counted under ``where`` and that the node still
        serves.
        """
        expected = self.errors()
        expected[where] += 1
        assert self.admin.do("INJECT", target, marker) == OK
        yield
        wait_until(lambda: self.errors()[where] >= expected[where], "the error is counted", 10)
        assert self.errors() == expected
        probe = self.connect()
        assert (probe.do("SET", "probe", "v"), probe.do("GET", "probe")) == (OK, VALUE)
        assert self.http("GET /health").status == 200

    def together(self, *requests):
        """Send (wire, bytes) pairs so that the node reads them in one event loop iteration."""
        self.cluster.pause(self.place)
        for wire, data in requests:
            wire.send(data)
        self.cluster.resume(self.place)


@pytest.fixture(scope="module")
def patched(tmp_path_factory):
    cluster = Cluster(free_layout(3, tmp_path_factory.mktemp("containment")), **SHORT_SEGMENTS, disk_reserve_bytes=0)
    apis = [ApiClient(port) for port in free_ports(3)]
    cluster.extra_args = {place: ["--api-listen", f"127.0.0.1:{api.port}"] for place, api in enumerate(apis)}
    cluster.patches = dict.fromkeys(range(3), INJECTABLE)
    try:
        cluster.start_all()
        cluster.wait_ready()
        wait_for_version(cluster)
        yield cluster, apis
    finally:
        kill_cluster(cluster)


@pytest.fixture
def node_at(patched):
    cluster, apis = patched
    with ExitStack() as stack:
        yield lambda place: Node(cluster, place, apis[place], stack)


@pytest.fixture
def leader(patched, node_at):
    node = node_at(patched[0].leader())
    assert (node.admin.do("FLUSHALL"), node.admin.do("MSET", "good", "v", "bad", "v")) == (OK, OK)
    return node


@pytest.fixture
def follower(leader, node_at):
    return node_at((leader.place + 1) % 3)


@pytest.fixture(params=["leader", "follower"])
def node(request):
    return request.getfixturevalue(request.param)


def is_definite(reply):
    return reply[0] == "error" and reply[1].startswith("ERR internal error: the command was not executed")


def is_indefinite(reply):
    return reply[0] == "error" and reply[1].startswith("UNKNOWN internal error")


def transaction(*commands):
    return b"".join(resp(*words) for words in (("MULTI",), *commands, ("EXEC",)))


# ---------------------------------------------------------------- the known trigger
def test_a_refused_pattern_subscribes_to_nothing_at_any_node(leader, follower):
    before = leader.errors(), follower.errors()
    client = follower.connect()
    assert client.do("PSUBSCRIBE", "short*", "a" * 5000 + "*") == ("error", "ERR pattern is longer than 4096 bytes")
    assert client.do("PUBSUB", "NUMPAT") == ("integer", 0)
    assert client.do("SET", "k", "v") == OK  # follows any announcement on the link to the leader
    assert leader.admin.do("PUBSUB", "NUMPAT") == ("integer", 0)
    assert client.do("QUIT") == OK
    assert client.is_closed()
    assert (leader.errors(), follower.errors()) == before


# ---------------------------------------------------------------- connections
def test_accepting_a_connection(leader):
    with (
        leader.bug("connection", "server.access.access_control:AccessControl.init_client"),
        Wire(leader.cluster.ports[leader.place]) as new,
    ):
        assert new.is_closed()


def test_parsing_one_socket_of_a_batch(leader):
    first, bad, last = (leader.connect() for _ in range(3))
    with leader.bug("connection", "protocol.parser:RequestParser.feed", "poison"):
        leader.together((first, resp("ECHO", "v")), (bad, resp("ECHO", "poison")), (last, resp("ECHO", "v")))
        assert bad.is_closed()
        assert (first.read(), last.read()) == (VALUE, VALUE)


def test_reading_the_sockets_of_a_batch(leader):
    bad, idle = leader.connect(), leader.connect()
    with leader.bug("connection", "server.connections.batch_reader:read_sockets"):
        bad.send(resp("GET", "good"))
        assert bad.is_closed()
        assert idle.do("GET", "good") == VALUE


def test_one_step_of_teardown_does_not_skip_the_others(leader):
    client = leader.connect(
        ("HELLO", 3), ("BLPOP", "none", "0.01"), ("CLIENT", "TRACKING", "ON"), ("SUBSCRIBE", "gone")
    )
    with leader.bug("connection", "server.blocking.blocked_clients:BlockedClients.release"):
        client.close()
    assert leader.admin.do("PUBLISH", "gone", "m") == ("integer", 0)
    assert b"tracking_clients:0" in leader.admin.do("INFO", "clients")[1]


def test_a_command_behind_a_write_runs_within_the_replicas_tick(node):
    bad, other = node.connect(), node.connect()
    with node.bug("reply", "server.connections.dispatcher:Dispatcher._execute", "poison"):
        node.together((bad, resp("INCR", "n") + resp("ECHO", "poison")), (other, resp("SET", "k", "v")))
        assert bad.rest() == b":1\r\n"
        assert other.read() == OK


def test_resuming_paused_clients(leader):
    bad, other = leader.connect(), leader.connect()
    with leader.bug("connection", "server.connections.reply_queue:PendingPipeline.__init__", "poison"):
        assert leader.admin.do("CLIENT", "PAUSE", 60_000, "WRITE") == OK
        leader.together((bad, resp("SET", "poison", "v")), (other, resp("SET", "k", "v")))
        assert leader.admin.do("CLIENT", "UNPAUSE") == OK
        assert bad.is_closed()
        assert other.read() == OK


# ---------------------------------------------------------------- server commands
def test_a_server_command(leader):
    client = leader.connect()
    with leader.bug("command", "server.pubsub.service:PubSub.publish", "poison"):
        client.send(resp("PING") + resp("PUBLISH", "poison", "m") + resp("SET", "after", "v"))
        assert client.read() == PONG
        assert is_indefinite(client.read())
        assert client.is_closed()
    assert leader.admin.do("EXISTS", "after") == ("integer", 0)


def test_a_server_command_that_replies_later(leader):
    client = leader.connect(("HELLO", 3))
    with leader.bug("command", "server.watch.service:WatchService.watch"):
        assert is_indefinite(client.do("RAFT.WATCH", "KEY", "k"))
        assert client.is_closed()


def test_a_server_command_in_a_transaction(node):
    client = node.connect()
    with node.bug("command", "server.pubsub.service:PubSub.count", "poison"):
        client.send(transaction(("INCR", "n"), ("PUBSUB", "NUMSUB", "poison")))
        assert [client.read() for _ in range(3)] == [OK, QUEUED, QUEUED]
        _, (counted, failed) = client.read()
        assert counted == ("integer", 1)
        assert is_indefinite(failed)
        assert client.is_closed()


# ---------------------------------------------------------------- reads
def test_one_read_of_a_shared_barrier(node):
    clients = [node.connect() for _ in range(3)]
    with node.bug("read", "machine.runner:Runner._run", "b'bad'"):
        keys = ("good", "bad", "good")
        node.together(*((item, resp("GETRANGE", key, 0, 1)) for item, key in zip(clients, keys, strict=True)))
        first, failed, last = (client.read() for client in clients)
        assert (first, last) == (VALUE, VALUE)
        assert is_definite(failed)
        assert clients[1].do("GET", "bad") == VALUE


def test_one_read_of_a_shared_batch(leader):
    first, bad, last = (leader.connect() for _ in range(3))
    assert leader.admin.do("RPUSH", "list", "x") == ("integer", 1)  # GET of it leaves the fast path
    with leader.bug("read", "machine.runner:Runner._run", "b'list'"):
        leader.together((first, resp("GET", "good")), (bad, resp("GET", "list")), (last, resp("GET", "good")))
        assert is_definite(bad.read())
        assert (first.read(), last.read()) == (VALUE, VALUE)


def test_batched_reads_fall_back_to_the_general_path(leader):
    client = leader.connect()
    with leader.bug("read", "store.keyspace:Database.run_each"):
        assert client.do("GET", "good") == VALUE


def test_writing_the_replies_of_batched_reads(leader):
    client = leader.connect()
    with leader.bug("reply", "fast:write_replies"):
        client.send(resp("GET", "good"))
        assert client.is_closed()


@pytest.mark.parametrize("target", ["machine.machine:StateMachine.read_context", "server.reads.gates:Gates._at_least"])
def test_a_whole_round_of_reads(leader, target):
    clients = [leader.connect(("READ", "LOCAL")) for _ in range(2)]
    with leader.bug("read", target):
        leader.together((clients[0], resp("GET", "good")), (clients[1], resp("GET", "good") * 2))
        assert all(is_definite(item.read()) for item in (*clients, clients[1]))


def test_a_failed_read_leaves_blocked_clients_served(leader):
    blocked = leader.connect()
    blocked.send(resp("BLPOP", "jobs", 0))
    wait_until(lambda: b"blocked_clients:1" in leader.admin.do("INFO", "clients")[1], "a blocked client")
    with leader.bug("read", "machine.runner:Runner._run", "b'bad'"):
        assert is_definite(leader.admin.do("GETRANGE", "bad", 0, 1))
    assert leader.admin.do("RPUSH", "jobs", "v") == ("integer", 1)
    assert blocked.read() == ("array", [("bulk", b"jobs"), VALUE])
    leader.cluster.wait_converged()


# ---------------------------------------------------------------- replies
@pytest.mark.parametrize(
    ("target", "request_bytes", "answered"),
    [
        ("server.connections.reply_writer:ReplyWriter.send", resp(GENERAL, "k", "applied"), b""),
        ("server.connections.connection:encode", transaction((GENERAL, "k", "applied")), b"+OK\r\n+QUEUED\r\n"),
        pytest.param(
            "server.connections.pipelined_groups:encode_short",
            transaction(("GETSET", "k", "applied")) * 2,  # one alone would join a shared batch
            b"",
            marks=ONLY_IN_C,
        ),
        pytest.param(
            "server.connections.transaction_rows:_for_client",
            transaction(("GETSET", "k", "applied")),
            b"",
            marks=ONLY_IN_C,
        ),
    ],
    ids=["pipeline", "transaction", "scanned transaction", "transaction in a shared batch"],
)
def test_the_reply_to_an_applied_write_is_never_a_definite_error(node, target, request_bytes, answered):
    first, bad, last = (node.connect() for _ in range(3))
    assert node.admin.do("SET", "k", "poison") == OK
    with node.bug("reply", target, "poison"):
        node.together((first, resp("GETSET", "good", "v")), (bad, request_bytes), (last, resp("GETSET", "good", "v")))
        assert bad.rest() == answered
        assert (first.read(), last.read()) == (VALUE, VALUE)
    assert node.admin.do("GET", "k") == ("bulk", b"applied")


@pytest.mark.parametrize(
    ("name", "target"), [(GENERAL, "pipelined_groups:slot_of_result"), ("GETSET", "reply_writer:ReplyWriter.send")]
)
def test_the_reply_to_a_request_of_a_session(node, name, target):
    client = node.connect(("SET", "k", "poison"))
    request = ("RAFT.SESSION", "RUN", client.do("RAFT.SESSION", "OPEN")[1], 1, 0, name, "k", "v")
    with node.bug("reply", f"server.connections.{target}", "poison"):
        client.send(resp(*request))
        assert client.is_closed()
    assert node.connect().do(*request) == ("bulk", b"poison")


def test_an_element_that_could_not_be_sent_is_put_back(node):
    client = node.connect(("RPUSH", "jobs", "poison"))
    with node.bug("reply", "server.connections.blocking:_reply", "poison"):
        client.send(resp("BLPOP", "jobs", 0))
        assert client.is_closed()
    assert node.admin.do("BLPOP", "jobs", 10) == ("array", [("bulk", b"jobs"), ("bulk", b"poison")])


# ---------------------------------------------------------------- pub/sub and listeners
def message(channel, text):
    return "array", [("bulk", b"message"), ("bulk", channel), ("bulk", text)]


def test_one_subscriber_of_a_fan_out(leader, follower):
    bad, other = (follower.connect(("SUBSCRIBE", "news")) for _ in range(2))
    with follower.bug("pubsub", "server.connections.reply_writer:ReplyWriter._write_to_transport", "poison"):
        assert leader.admin.do("PUBLISH", "news", "poison") == ("integer", 2)
        assert bad.is_closed()
        assert other.read() == message(b"news", b"poison")


def test_one_message_of_a_batch_from_a_peer(leader, follower):
    subscriber = follower.connect(("SUBSCRIBE", "news"))
    with follower.bug("pubsub", "server.pubsub.service:PubSub._send", "poison"):
        leader.admin.send(resp("PUBLISH", "news", "poison") + resp("PUBLISH", "news", "next"))
        assert subscriber.read() == message(b"news", b"next")


def test_a_message_that_apply_publishes(leader):
    leader.connect(("SUBSCRIBE", "news"))
    script = "redis.call('PUBLISH', 'news', 'poison') return redis.call('INCR', 'n')"
    with leader.bug("pubsub", "server.pubsub.service:PubSub._send", "poison"):
        assert leader.admin.do("EVAL", script, 0) == ("integer", 1)
    leader.cluster.wait_converged()


@pytest.mark.parametrize("method", ["prefixes", "begin", "changed", "end"])
def test_keyspace_notifications(leader, method):
    try:
        with leader.bug("listener", f"machine.events:KeyspaceNotifier.{method}"):
            assert leader.admin.do("CONFIG", "SET", "notify-keyspace-events", "E$") == OK
            assert leader.admin.do("INCR", "n") == ("integer", 1)
        subscriber = leader.connect(("SUBSCRIBE", "__keyevent@0__:set"))
        assert leader.admin.do("SET", "next", "v") == OK
        assert subscriber.read() == message(b"__keyevent@0__:set", b"next")
    finally:
        assert leader.admin.do("CONFIG", "SET", "notify-keyspace-events", "") == OK
    leader.cluster.wait_converged()


def caching(node):
    return node.connect(("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("GET", "good"))


def test_tracking_that_misses_a_change_invalidates_everything(leader):
    client = caching(leader)
    with leader.bug("listener", "server.tracking:Tracking._invalidate"):
        assert leader.admin.do("SET", "good", "new") == OK
        assert client.read() == ("push", [("bulk", b"invalidate"), ("null", None)])


def test_one_invalidation_message(leader):
    bad, other = caching(leader), caching(leader)
    with leader.bug("listener", "server.tracking:Tracking._send"):
        assert leader.admin.do("SET", "good", "new") == OK
        assert bad.is_closed()
        assert other.read() == ("push", [("bulk", b"invalidate"), ("array", [("bulk", b"good")])])


def test_a_read_that_could_not_be_tracked_gets_no_reply(leader):
    client = caching(leader)
    with leader.bug("reply", "server.tracking:Tracking.read", "b'bad'"):
        client.send(resp("GET", "bad"))
        assert client.is_closed()


def next_event(watcher):
    """Return the watch's next push message that is not a progress report."""
    while (parts := [value for _, value in watcher.read()[1]])[2] == []:
        pass
    return parts


def watching(node, *words):
    return node.connect(("HELLO", 3), ("RAFT.WATCH", "PREFIX", "w", *words))


@pytest.mark.parametrize("target", ["machine.changes:ChangeCollector._record", "server.watch.service:_by_watcher"])
def test_a_watch_that_misses_a_change_ends_before_the_gap(leader, target):
    watcher = watching(leader)
    with leader.bug("listener", target, "w2"):
        assert leader.admin.do("MSET", "w1", "v", "w2", "v") == OK
        kind, index, reason = next_event(watcher)
        assert kind == b"unwatched"
        assert b"internal error" in reason
    _, _, changes = next_event(watching(leader, "FROM", index + 1))
    assert [change[1][0][1] for change in changes] == [b"w1", b"w2"]


def test_one_watcher(leader):
    bad, other = watching(leader), watching(leader)
    with leader.bug("listener", "server.watch.service:_message", "w1"):
        assert leader.admin.do("SET", "w1", "v") == OK
        assert b"w1" not in bad.rest()
        assert next_event(other)[0] == b"changes"


def test_the_replay_for_a_watch(leader):
    with leader.bug("listener", "server.watch.log_replayer:LogReplayer.changes"):
        kind, _, reason = next_event(watching(leader, "FROM", 2))
        assert kind == b"unwatched"
        assert b"internal error" in reason


@pytest.mark.parametrize(
    "words", [("SET", "poison", "v"), ("GET", "poison"), ("ECHO", "poison")], ids=lambda item: item[0]
)
def test_monitor(leader, words):
    leader.connect(("MONITOR",))
    client = leader.connect()
    with leader.bug("listener", "server.client_state.monitors:Monitors.broadcast", "poison"):
        assert client.do(*words)[0] != "error"
        assert client.do("PING") == PONG


@pytest.mark.parametrize("method", ["changed", "_batch"])
def test_a_redis_replica_that_may_have_missed_a_change_is_disconnected(leader, method):
    replica = leader.connect()
    assert replica.do("PSYNC", "?", -1)[1].startswith("FULLRESYNC")
    with leader.bug("listener", f"server.redis_replicas.stream:ReplicaStream.{method}"):
        assert leader.admin.do("SET", "poison", "v") == OK
        assert b"poison" not in replica.rest()


def test_a_client_whose_new_rights_could_not_be_set_is_closed(leader):
    assert leader.admin.do("ACL", "SETUSER", "app", "on", "nopass", "+@all", "~*") == OK
    client = leader.connect(("AUTH", "app", "any"))
    with leader.bug("listener", "server.access.access_control:_apply_user", "user='app'"):
        assert leader.admin.do("ACL", "SETUSER", "app", "-get") == OK
        assert client.is_closed()


# ---------------------------------------------------------------- the node's own work
def test_a_housekeeping_step_that_always_fails_does_not_skip_later_ones(make_cluster):
    cluster = make_cluster(1, start=False, timeout=1)
    cluster.start_patched(0, Patch.of(bugs.break_save_tracker))
    cluster.wait_ready()
    with Wire(cluster.ports[0]) as idle:
        assert idle.is_closed()
    assert cluster.status(0)["halted"] == ""
    assert cluster.log(0, 1000).count("internal error where=housekeeping exception=ZeroDivisionError") == 1


def test_a_message_from_a_peer(leader, follower):
    """A blocking pop has no timeout that would end the wait for its lost reply."""
    client = follower.connect()
    with follower.bug("peer", "server.blocking.reply_dispatcher:_decode", "poison"):
        client.send(resp("BLPOP", "jobs", 0))
        assert leader.admin.do("RPUSH", "jobs", "poison") == ("integer", 1)
        assert client.read() == ("array", [("bulk", b"jobs"), ("bulk", b"poison")])


def test_a_callback_outside_every_boundary_leaves_no_client_waiting(leader):
    waiting, idle = leader.connect(), leader.connect()
    with leader.bug("callback", "machine.machine:StateMachine.prepare", "poison"):  # not in a housekeeping entry
        waiting.send(resp("SET", "k", "poison"))
        assert waiting.is_closed()
        assert idle.do("PING") == PONG


def test_http(leader):
    with leader.bug("http", "server.monitoring.app:_findings"):
        answer = leader.http("GET /ready")
        assert (answer.status, b"internal error" in answer.body) == (500, True)


@pytest.mark.parametrize(
    ("where", "target", "definite"),
    [("http", "server.http_api.service:run", False), ("read", "machine.runner:Runner.run_rows", True)],
)
def test_the_data_api(leader, where, target, definite):
    with leader.bug(where, target):
        problem = leader.api("GET /kv/good").problem
        assert (problem["status"], problem["code"], problem["definite"]) == (500, "INTERNAL", definite)
        assert "internal error" in problem["detail"]


def test_the_log_has_the_traceback_but_not_the_exceptions_message(leader):
    with leader.bug("command", "server.pubsub.service:PubSub.channels"):
        assert is_indefinite(leader.connect().do("PUBSUB", "NUMPAT"))
    log = wait_until(lambda: "in pubsub_numpat" in (text := leader.cluster.log(leader.place, 1000)) and text, "the log")
    assert "internal error where=command exception=InjectedError" in log
    assert on_demand.SECRET not in log


@pytest.mark.parametrize(
    "target", ["consensus.reads.read_index:ReadIndex.barrier", "consensus.reads.read_index:ReadIndex.pump"]
)
def test_an_exception_in_consensus_code_halts_the_node(make_cluster, target):
    """Covers consensus code called both by a client's request and by the event loop."""
    cluster = make_cluster(1, start=False)
    cluster.start_patched(0, INJECTABLE)
    cluster.wait_ready()
    with Wire(cluster.ports[0]) as client:
        assert client.do("INJECT", target, "") == OK
        client.send(resp("GET", "k"))
        wait_until(lambda: "InjectedError" in cluster.status(0)["halted"], "the node halts")
