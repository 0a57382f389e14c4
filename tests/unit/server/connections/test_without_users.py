"""A node that lacks its cluster's users runs only the listed commands of the command table."""

from __future__ import annotations

import pytest

from raftkv.commands.registry import TABLE
from raftkv.config import Secret
from raftkv.errors import NoLeaderError
from raftkv.server.client_state import resolve
from tests.unit.server.connections.harness import Host

ALLOWED = {
    "": "ASKING AUTH COMMAND DISCARD ECHO EXEC HEALTH HELLO INFO MULTI PING QUIT READ READONLY READWRITE RESET ROLE "
    "SELECT UNWATCH RAFT.KEYSPACE RAFT.MEMBERS RAFT.NODES RAFT.SLOTS RAFT.STATUS",
    "ACL": "WHOAMI",
    "CLIENT": "GETNAME ID REPLY SETINFO SETNAME",
    "CLUSTER": "HELP INFO KEYSLOT LINKS MYID MYSHARDID NODES REPLICAS SHARDS SLAVES SLOTS",
    "COMMAND": "COUNT DOCS GETKEYS GETKEYSANDFLAGS HELP INFO LIST",
    "RAFT.ALARM": "LIST",
    "RAFT.AUTOPILOT": "STATUS",
    "SENTINEL": "CKQUORUM GET-MASTER-ADDR-BY-NAME HELP MASTER MASTERS MYID REPLICAS SENTINELS SLAVES",
}
REFUSED = b"-CLUSTERDOWN no leader\r\n"


def calls():
    for parent in TABLE.values():
        for command in (parent, *parent.subcommands.values()):
            if not command.subcommands or abs(command.arity) == 1:
                words = command.full_name.split()
                yield command.full_name, " ".join(words + ["1"] * (abs(command.arity) - len(words)))


def end_catch_up(node, error):
    node.acl_replicator.catch_up.call_args.args[0](error)


def is_withheld(node, line):
    resolved = resolve(line.encode().split())
    peer = node.connect()
    peer.disconnect()
    return node.access.is_withheld(peer.client, resolved.command, resolved.argv)


@pytest.mark.parametrize("before", ["PING", "MULTI"])
def test_every_other_command_waits_for_the_users_and_fails_without_them(node, before):
    node.access.withhold("no users")
    allowed = set()
    for name, line in dict(calls()).items():
        if not is_withheld(node, line):
            allowed.add(name)
            continue
        peer = node.connect()
        peer.send(before)
        assert peer.send(line) == b"", name
        end_catch_up(node, NoLeaderError("no leader"))
        assert (peer.read(), node.requests) == (REFUSED, []), name
        peer.disconnect()
    assert allowed == {f"{parent} {name}".strip() for parent, names in ALLOWED.items() for name in names.split()}


def test_a_waiting_command_runs_once_the_users_have_arrived(node):
    node.access.withhold("no users")
    peer = node.connect()
    assert peer.send("CONFIG GET timeout") == b""
    node.access.set_up_to_date(True)
    end_catch_up(node, None)
    assert b"timeout" in peer.read()


def test_what_began_earlier_is_ended(node):
    monitor, writer = node.connect(), node.connect()
    writer.send("MULTI", "SET key value")
    monitor.send("MONITOR")
    node.access.withhold("no users")
    assert monitor.transport.closed
    assert writer.send("EXEC") == b""
    end_catch_up(node, NoLeaderError("no leader"))
    assert writer.read() == REFUSED
    assert writer.client.transaction is None


@pytest.mark.parametrize("password", ["", "secret"])
def test_the_console_and_the_operator_get_what_they_need(tmp_path, password):
    node = Host(tmp_path, requirepass=Secret(password))
    node.access.withhold("no users")
    assert not is_withheld(node, "CONFIG GET api-listen listen advertise console tls-clients")
    assert is_withheld(node, "CONFIG GET listen *")
    assert is_withheld(node, "RAFT.SECRETS") == (not password)
