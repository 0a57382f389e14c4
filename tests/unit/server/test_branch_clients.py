"""Requests that wait on a node while their branch is replaced by another with the same number."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from raftkv.errors import DroppedBranchError
from raftkv.machine.batch import FENCE, OPEN, TXN, Group, SessionRequest, groups
from raftkv.protocol.encoder import encode_commands
from raftkv.server.branch_clients import BranchClients
from raftkv.server.client_state import PendingGroup
from raftkv.server.commands import migrate
from raftkv.server.plugins.call import propose
from raftkv.versions import V10
from tests.unit.branches.test_fences import in_branch
from tests.unit.server.test_forward_session import Cluster, Write

REPLACE = [b"BRANCH.DROP", b"old"], [b"BRANCH.CREATE", b"new"]


@pytest.fixture
def cluster():
    cluster = Cluster()
    for node in cluster.alive:
        clients = BranchClients(node.machine, [], node.forwarder.waiting, lambda: True, lambda *_: None)
        node.machine.on_copies, node.proposer.fence = clients.update, clients.fence
    cluster.a.write([b"BRANCH.CREATE", b"old"])
    cluster.settle()
    return cluster


def submit(node, command=b"SET k v"):
    """The client is in no registry, like one that has disconnected."""
    write = Write([], command.split())
    write.database, write.client = 15, SimpleNamespace(deselected="", no_database_error=DroppedBranchError)
    node.forwarder.submit(write)
    return write


def assert_refused(cluster, write):
    cluster.run_loop()
    cluster.settle()
    assert write.reply == "ERR"
    for node in cluster.alive:
        assert node.machine.keyspace[15].is_copy
        assert node.machine.read(15, [[b"GET", b"k"]], 0, Random(0)) == [None]


def test_a_write_in_the_entry_of_the_drop(cluster):
    cluster.a.forwarder.submit(Write([], *REPLACE))
    assert_refused(cluster, submit(cluster.a))


def test_a_write_that_waits_for_the_entry_of_the_drop(cluster):
    cluster.a.write(*REPLACE)
    assert_refused(cluster, submit(cluster.a))


@pytest.mark.parametrize("leader", "bc")
def test_a_write_that_is_resent_to_the_next_leader(cluster, leader):
    write = submit(cluster.b)
    cluster.a.write(*REPLACE)
    cluster.a.commit()
    cluster.kill("a")
    cluster.b.catch_up()
    cluster.elect(leader)
    assert_refused(cluster, write)


def test_a_write_that_waits_for_a_leader(cluster):
    cluster.b.leader_id = ""
    write = submit(cluster.b)
    cluster.a.write(*REPLACE)
    cluster.settle()
    cluster.elect("a")
    assert_refused(cluster, write)


def test_a_branch_command_needs_no_branch(cluster):
    write = submit(cluster.b, b"BRANCH.DROP new")
    cluster.a.write(*REPLACE)
    cluster.settle()
    assert write.reply == b":1\r\n"


def test_an_older_cluster_logs_no_fence(cluster):
    cluster.a.machine.cluster_version = V10
    submit(cluster.a)
    cluster.run_loop()
    assert FENCE not in [group.kind for group in groups(cluster.a.proposed[0][0])]


def test_a_retry_that_waits_for_the_entry_of_the_drop_gets_an_indefinite_error(cluster):
    client, outcomes = SimpleNamespace(deselected="", no_database_error=DroppedBranchError), []

    def send(*sent):
        for group in sent:
            request = PendingGroup(group, None, 2, lambda result, error: outcomes.append(error or result), client)
            cluster.a.forwarder.submit(request)
        cluster.settle()

    send(Group(OPEN, 0, 0, b"", numbers=(60_000,)))
    session = bytes.fromhex(outcomes[0].decode())
    first, second = (in_branch("INCR n", run=SessionRequest(session, sequence, 0)) for sequence in (1, 2))
    send(first)
    cluster.a.write(*REPLACE)
    send(first, second)
    assert [error.code for error in outcomes[2:]] == ["UNKNOWN", "ERR"]


@pytest.mark.parametrize("command", ["PLUGIN.CALL", "MIGRATE"])
def test_the_commit_of_a_server_command_names_its_client(cluster, command):
    client = SimpleNamespace(deselected="", no_database_error=DroppedBranchError)
    group = Group(TXN, 15, 1, encode_commands(commands := [[b"SET", b"k", b"v"]]))

    async def commit():
        cluster.a.write(*REPLACE)
        cluster.run_loop()
        context = SimpleNamespace(node=cluster.a, client=client)
        steps = migrate._submit(context, group, commands) if command == "MIGRATE" else propose(cluster.a, group, client)
        task = asyncio.ensure_future(steps)
        await asyncio.sleep(0)
        cluster.settle()
        await task

    with pytest.raises(DroppedBranchError):
        asyncio.run(commit())
    assert client.deselected
    assert cluster.a.machine.read(15, [[b"GET", b"k"]], 0, Random(0)) == [None]
