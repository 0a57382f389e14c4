"""What the BRANCH commands need from a running node: connections, client-side caches and eventual databases."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from chaos.cluster import wait_until
from raftkv.client import RaftKV, ResponseError
from raftkv.protocol.encoder import encode_commands
from tests.integration.conftest import wait_for_version
from tests.integration.web import ask, serving
from tests.unit.branches.test_commands import EVERY_COMMAND


def test_branches_on_a_running_node(make_cluster):
    cluster = make_cluster(1, eventual="15")
    wait_for_version(cluster)
    with cluster.connect(0) as client, cluster.connect(0) as other:
        client.request("SET", "k", "parent")
        other.request("HELLO", 3)
        other.request("SELECT", 14)
        other.request("CLIENT", "TRACKING", "ON")
        assert other.request("GET", "k") is None

        assert client.request("BRANCH.CREATE", "b", "DB", 14) == 14
        assert other.read() == [b"invalidate", None]
        other.request("CLIENT", "TRACKING", "OFF")
        assert other.request("GET", "k") == b"parent"

        assert client.request("BRANCH.DROP", "b") == 1
        assert other.call("GET", "k").startswith("ERR branch 'b' was dropped")

        client.request("SELECT", 15)
        for command in EVERY_COMMAND:
            assert client.call(*command.split()).startswith("ERR database 15 is eventual and has no branches")


def test_the_connections_of_a_dropped_branch_do_not_reach_the_next_one(make_cluster):
    cluster = make_cluster()
    follower = (cluster.leader() + 1) % 3
    dropped = "ERR branch 'old' was dropped, so this connection has no database"
    with cluster.connect(cluster.leader()) as admin, cluster.connect(follower) as one, cluster.connect(follower) as two:
        admin.request("BRANCH.CREATE", "old")
        one.request("SELECT", "branch:old")
        two.request("SELECT", 15)
        one.request("SET", "k", "old")
        two.request("MULTI")
        two.request("SET", "k", "queued")
        assert admin.request("BRANCH.DROP", "old") == 1
        assert admin.request("BRANCH.CREATE", "new") == 15
        with cluster.connect(follower) as late:  # its node may not have applied the two entries yet
            late.request("SELECT", 15)
            late.request("SET", "k", "new")

        assert one.call("SET", "k", "stray").startswith(dropped)
        assert one.call("BRANCH.CREATE", "copy").startswith(dropped)
        assert two.call("EXEC").startswith("EXECABORT")
        assert two.call("DEL", "k").startswith(dropped)
        assert len(one.request("BRANCH.LIST")) == 1
        one.request("SELECT", "branch:new")
        assert one.request("GET", "k") == b"new"


def test_commands_for_a_missing_branch_do_not_run_in_the_previous_database(make_cluster):
    cluster = make_cluster(1)
    wait_for_version(cluster)
    with cluster.connect(0) as client:
        assert client.call("SELECT", "branch:typo").startswith("ERR no such branch 'typo'")
        assert client.call("SET", "k", 1).startswith("ERR SELECT of branch 'typo' has failed")
        client.request("SELECT", 0)
        client.request("MULTI")
        assert client.call("SELECT", "branch:typo").startswith("ERR Command not allowed")
        client.request("SET", "k", 1)
        assert client.call("EXEC").startswith("EXECABORT")
        assert client.request("DBSIZE") == 0

    with RaftKV(cluster.addresses) as db:
        db.branch_create(b"\xff 1")
        with db.branch(b"\xff 1") as connected, db.branch(b"\xff 1") as unconnected:
            connected.set("k", 1)
            db.branch_drop(b"\xff 1")
            db.branch_create("next")
            for branch, error in ((connected, "was dropped"), (unconnected, "no such branch")):
                with pytest.raises(ResponseError, match=error):
                    branch.set("k", 2)
        assert db.branch_diff("next") == (0, [])


def test_a_branch_and_its_conflict_over_http(tmp_path):
    with serving(tmp_path, 1) as (cluster, (web,)):
        ask(cluster, "BRANCH.CREATE", "b")
        assert web("POST /kv/k?db=branch:b", {"value": "branch"}).ok
        assert web("POST /kv/k?db=branch:typo", {"value": "lost"}).refused == (400, "INVALID")
        ask(cluster, "SET", "k", "parent")
        merges = [["BRANCH.MERGE", "b"], ["GET", "k"], ["BRANCH.MERGE", "b", "THEIRS"]]
        conflict, kept, _ = web("POST /commands", {"commands": merges}).ok["replies"]
        assert conflict["error"].startswith("CONFLICT branch 'b' and its parent have both changed 'k'")
        assert kept == "parent"
        assert ask(cluster, "GET", "k") == b"branch"


def test_a_cluster_below_version_9_refuses_history_and_branches(make_cluster):
    cluster = make_cluster(1, max_cluster_version=8)
    with cluster.connect(0) as client:
        for command in ("BRANCH.CREATE b", "BRANCH.MERGE b", "BRANCH.DROP b", "HISTORY.KEEP k", "HISTORY.DROP k"):
            assert "version 9" in client.call(*command.split()), command
        assert client.request("BRANCH.LIST") == client.request("HISTORY.INFO") == []


def test_a_branch_avoids_databases_that_are_named_or_selected_on_any_node(make_cluster):
    cluster = make_cluster(databases="jobs=15")
    wait_for_version(cluster)
    with cluster.connect(cluster.leader()) as admin:

        def chosen():
            admin.request("BRANCH.DROP", "b")
            return admin.request("BRANCH.CREATE", "b")

        with cluster.connect(cluster.follower()) as application:
            application.request("SELECT", 14)
            application.request("DEL", "missing")  # follows the claim into the log
            assert chosen() == 13
        wait_until(lambda: chosen() == 14, "the database to be free again")


IN_FLIGHT = [
    ["SET k stray"],
    ["GET k"],
    ["SET k stray", "GET k"],
    ["MULTI", "SET k stray", "EXEC"],
    ["MULTI", "GET k", "EXEC"],
    ["MULTI", "GET k", "CLIENT ID", "EXEC"],
    ["MULTI", "SET k stray", "RAFT.ONCE name fingerprint"],
    ["BLPOP list 1"],
    ["EVAL redis.call('SET','k','stray') 0"],
    ["RAFT.SESSION RUN {session} 1 0 SET k stray"],
]


@pytest.mark.parametrize("delay", ["paused", "cut off"])
def test_requests_in_flight_for_a_dropped_branch_do_not_reach_the_next_one(make_cluster, delay):
    cluster = make_cluster(faults="yes", request_timeout_ms=30_000)
    wait_for_version(cluster)
    follower = cluster.follower()
    with ExitStack() as stack:
        admin = stack.enter_context(cluster.connect(cluster.leader()))
        admin.request("SET", "k", "parent")
        admin.request("BRANCH.CREATE", "old")
        session = admin.request("RAFT.SESSION", "OPEN").decode()
        clients = [stack.enter_context(cluster.connect(follower)) for _ in IN_FLIGHT]
        for client in clients:
            client.request("SELECT", "branch:old")
            for _ in range(20):  # so that it joins shared batches
                client.request("GET", "k")
        if delay == "paused":
            cluster.pause(follower)
        else:
            admin.request("FAULT", "CUT", cluster.members[follower].node_id)
        for client, lines in zip(clients, IN_FLIGHT, strict=True):
            client.send(encode_commands([line.format(session=session).encode().split() for line in lines]))
        admin.request("BRANCH.DROP", "old")
        admin.request("SET", "k", "new")
        assert admin.request("BRANCH.CREATE", "new") == 15
        cluster.resume(follower)
        admin.request("FAULT", "HEAL")

        replies = [str([client.read() for _ in lines]) for client, lines in zip(clients, IN_FLIGHT, strict=True)]
        assert [reply for reply in replies if "was dropped" not in reply and "EXECABORT" not in reply] == []
        clients[0].request("SELECT", "branch:new")
        assert clients[0].request("GETSET", "k", "meant") == b"new"
        assert clients[1].request("BRANCH.DROP", "new") == 1
    cluster.wait_converged()


@pytest.mark.parametrize(
    "lines",
    [
        ["RAFT.SESSION RUN {session} {number} 0 INCR n"],
        ["MULTI", "INCR n", "RAFT.SESSION RUN {session} {number} 0 EXEC"],
        ["MULTI", "INCR n", "RAFT.ONCE {number} fingerprint"],
    ],
)
def test_a_retry_after_the_drop_is_not_told_that_nothing_was_done(make_cluster, lines):
    cluster = make_cluster(1)
    wait_for_version(cluster)
    with cluster.connect(0) as client:

        def attempt(number):
            return [client.call(*line.format(session=session, number=number).split()) for line in lines][-1]

        session = client.request("RAFT.SESSION", "OPEN").decode()
        client.request("SELECT", client.request("BRANCH.CREATE", "b"))
        attempt(1)
        client.request("BRANCH.MERGE", "b")
        client.request("BRANCH.DROP", "b")
        assert attempt(1).startswith("UNKNOWN")
        assert attempt(2).startswith(("ERR branch 'b' was dropped", "EXECABORT"))
        client.call("SELECT", "branch:b")
        assert attempt(1).startswith("UNKNOWN")
        client.request("SELECT", 0)
        assert client.request("GET", "n") == b"1"


def test_a_retry_over_http_after_the_drop_is_not_told_that_nothing_was_done(tmp_path):
    with serving(tmp_path, 1) as (cluster, (web,)):

        def attempt(name):
            return web("POST /kv/k?db=branch:b", {"value": "v"}, **{"Idempotency-Key": name})

        ask(cluster, "BRANCH.CREATE", "b")
        assert attempt("first").ok
        ask(cluster, "BRANCH.DROP", "b")
        assert attempt("first").status == 504
        assert attempt("second").refused == (400, "INVALID")


def test_blocking_commands_that_wait_for_a_leader_do_not_reach_the_next_branch(make_cluster):
    cluster = make_cluster(faults="yes", request_timeout_ms=30_000)
    wait_for_version(cluster)
    follower = cluster.follower()
    with ExitStack() as stack:
        admin = stack.enter_context(cluster.connect(cluster.leader()))
        admin.request("RPUSH", "q", *"abcd")
        admin.request("BRANCH.CREATE", "old")
        clients = _, batched, waiting = [stack.enter_context(cluster.connect(follower)) for _ in range(3)]
        for client in clients:
            client.request("SELECT", "branch:old")
        batched.request("BLPOP", "q", 0)  # it finds data at once, so its next pop joins a batch
        waiting.send(encode_commands([[b"BLPOP", b"later", b"0"]]))
        wait_until(lambda: "blocked_clients:1" in str(batched.request("INFO", "clients")), "the client to block")
        admin.request("FAULT", "CUT", cluster.members[follower].node_id)
        wait_until(lambda: "link_status:down" in str(batched.request("INFO", "replication")), "the loss of the leader")
        for client in clients[:2]:
            client.send(encode_commands([[b"BLPOP", b"q", b"0"]]))
        admin.request("BRANCH.DROP", "old")
        admin.request("RPUSH", "later", "x")
        admin.request("SELECT", admin.request("BRANCH.CREATE", "new"))
        admin.request("FAULT", "HEAL")

        assert [reply for client in clients if "was dropped" not in str(reply := client.read())] == []
        assert [admin.request("LLEN", key) for key in ("q", "later")] == [4, 1]


@pytest.mark.parametrize("is_batched", [False, True])
def test_a_pop_that_waits_for_the_entry_of_the_drop_does_not_reach_the_next_branch(make_cluster, is_batched):
    cluster = make_cluster(election_timeout_ms=5000)
    wait_for_version(cluster)
    leader = cluster.leader()
    with cluster.connect(leader) as admin, cluster.connect(leader) as client, cluster.connect(leader) as other:
        admin.request("RPUSH", "q", "a", "b")
        client.request("SELECT", admin.request("BRANCH.CREATE", "old"))
        if is_batched:
            client.request("BLPOP", "q", 0)
        for follower in (followers := {0, 1, 2} - {leader}):
            cluster.pause(follower)
        for sender, lines in ((admin, [b"BRANCH.DROP old", b"BRANCH.CREATE new"]), (client, [b"BLPOP q 0"])):
            sender.send(encode_commands([line.split() for line in lines]))
            for _ in range(3):  # each takes an iteration of the node's event loop
                other.request("PING")
        for follower in followers:
            cluster.resume(follower)

        assert "was dropped" in str(client.read())
        other.request("SELECT", "branch:new")
        assert other.request("LLEN", "q") == 2
