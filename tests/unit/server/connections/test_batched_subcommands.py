"""Subcommands that read a key join the reads around them, and never enter the log."""

from __future__ import annotations

import pytest

from tests.unit.server.connections.harness import Host


def batch_sizes(node):
    sizes = []
    while node.requests:
        sizes.append(node.requests[0].count)
        node.complete(*[1] * sizes[-1])
    return sizes


@pytest.mark.parametrize(
    ("pipeline", "sizes"),
    [
        ("TYPE a; MEMORY USAGE a; object encoding a; DBSIZE; MEMORY USAGE b SAMPLES 5", [5]),
        ("SET a 1; MEMORY USAGE a; MEMORY USAGE b; SET b 1", [1, 2, 1]),
        ("OBJECT FREQ a; OBJECT FREQ b; OBJECT FREQ; OBJECT FREQ c; OBJECT; OBJECT NOPE a", [2, 1]),
    ],
)
def test_batches(tmp_path, pipeline, sizes):
    node = Host(tmp_path)
    node.connect().send(*pipeline.split("; "))
    assert batch_sizes(node) == sizes


def test_each_subcommand_is_counted_as_itself(tmp_path):
    node = Host(tmp_path)
    peer = node.connect()
    peer.send("GET a", "XINFO STREAM a", "XINFO GROUPS a", "XINFO GROUPS b")
    batch_sizes(node)
    calls = {name: stat.calls for name, stat in node.metrics.statistics().commands.items()}
    assert calls == {"get": 1, "xinfo|stream": 1, "xinfo|groups": 2}
    assert peer.client.socket_state.last_command == "XINFO GROUPS"


@pytest.mark.parametrize("denied", ["MEMORY USAGE other", "OBJECT ENCODING a", "GET other"])
def test_permissions_are_checked_for_each_command(tmp_path, denied):
    node = Host(tmp_path)
    node.restrict("~a* +@all -object|encoding")
    peer = node.connect()
    peer.send("GET a", "MEMORY USAGE a", "GET a", denied)
    assert batch_sizes(node) == [3]
    assert b"-NOPERM" in peer.read()
