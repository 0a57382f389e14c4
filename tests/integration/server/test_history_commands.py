"""What the HISTORY commands need from a running node: its clock, watches and eventual databases."""

from __future__ import annotations

from raftkv.protocol.typed import ErrorText
from tests.integration.conftest import wait_for_version
from tests.unit.history.test_commands import EVERY_COMMAND


def test_history_on_a_running_node(make_cluster):
    cluster = make_cluster(1, eventual="15")
    wait_for_version(cluster)
    with cluster.connect(0) as client, cluster.connect(0) as other:
        client.request("HISTORY.KEEP", "h:")
        client.request("SET", "h:a", "old")
        _, index, _, time_ms, *_ = client.request("HISTORY.LIST", "h:a")[0]

        # The node is idle, so only the read itself can move the log past the time that it asks for.
        def read():
            reply = client.call("HISTORY.AT", "TIME", time_ms + 20, "GET", "h:a")
            return not isinstance(reply, ErrorText) and reply == b"old"

        cluster.wait_until(read, "the time to pass")
        assert cluster.applied(0) > index

        client.request("SET", "h:a", "new")
        other.request("WATCH", "h:a")
        client.request("HISTORY.REVERT", "INDEX", index, "PREFIX", "h:")
        other.request("MULTI")
        other.request("SET", "h:a", "lost update")
        assert other.request("EXEC") is None
        assert other.request("GET", "h:a") == b"old"

        client.request("SELECT", 15)
        for command in EVERY_COMMAND:
            assert client.call(*command.split()).startswith("ERR database 15 is eventual and keeps no history")


def test_a_token_is_a_point_in_history_although_the_last_entry_has_no_commands(make_cluster):
    cluster = make_cluster(1)
    wait_for_version(cluster)
    with cluster.connect(0) as client:
        client.request("HISTORY.KEEP", "h:")
        client.request("SET", "h:a", "value")
    cluster.kill(0)  # a new leader appends an entry that the state machine never sees
    cluster.start(0)
    cluster.wait_ready()
    with cluster.connect(0) as client:
        token = client.request("RAFT.TOKEN")
        assert client.request("HISTORY.AT", "INDEX", token, "GET", "h:a") == b"value"
        assert "is in the future" in client.call("HISTORY.AT", "INDEX", int(token) + 1000, "GET", "h:a")
