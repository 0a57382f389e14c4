"""The proxy port of an unsharded cluster: one standalone Redis, with every command of the client port."""

from __future__ import annotations

from contextlib import ExitStack
from random import Random

import pytest

import raftkv.server.commands  # noqa: F401 -- registers the server's commands
from chaos.cluster import wait_until
from chaos.fuzz.calls import Generator
from chaos.shards import ShardedCluster
from raftkv.commands.registry import all_commands
from tests.integration.conftest import SHORT_SEGMENTS, assert_no_internal_errors, kill_cluster, wait_for_version
from tests.integration.wire import OK, Wire, resp
from tests.ports import free_ports

NO_CLUSTER = ("error", "ERR This instance has cluster support disabled")


@pytest.fixture(scope="module")
def unsharded(tmp_path_factory):
    """Two nodes, of which the follower redirects the clients of its client port."""
    settings = SHORT_SEGMENTS | {"fsync": "no", "redirect": "moved"}
    made = ShardedCluster(tmp_path_factory.mktemp("unsharded"), 2, ports=free_ports, proxy=True, **settings)
    try:
        made.start(1)
        wait_for_version(made[0])
        yield made
    finally:
        kill_cluster(made[0])
    assert_no_internal_errors(made[0])


@pytest.fixture(params=["leader", "follower"])
def port(request, unsharded):
    port = unsharded.proxy_ports[0][getattr(unsharded[0], request.param)()]
    with Wire(port) as wire:
        wire.do("FLUSHALL")
    return port


def in_transaction(wire, *argv):
    wire.do("MULTI")
    queued = wire.do(*argv)
    kind, replies = wire.do("EXEC")
    return replies[0] if kind == "array" else queued


@pytest.mark.parametrize("run", [Wire.do, in_transaction])
def test_every_node_describes_a_standalone_master(port, run):
    with Wire(port) as wire:
        info = run(wire, "INFO")[1].decode().splitlines()
        assert {"redis_mode:standalone", "cluster_enabled:0", "role:master", f"tcp_port:{port}"} <= {*info}
        assert not [line for line in info if line.startswith(("master_host", "slave_"))]
        hello = [value for _, value in run(wire, "HELLO")[1]]
        assert (hello[hello.index(b"mode") + 1], hello[hello.index(b"role") + 1]) == (b"standalone", b"master")
        assert run(wire, "ROLE")[1][0] == ("bulk", b"master")
        assert run(wire, "CONFIG", "GET", "cluster-enabled")[1][1] == ("bulk", b"no")
        assert run(wire, "CLUSTER", "INFO") == NO_CLUSTER
        assert run(wire, "SELECT", 3) == OK


def test_only_the_client_port_redirects(unsharded):
    follower = unsharded[0].follower()
    with Wire(unsharded[0].ports[follower]) as client, Wire(unsharded.proxy_ports[0][follower]) as proxy:
        for _ in range(3):  # later commands join shared batches
            assert client.do("SET", "a", 1)[1].startswith("MOVED")
            assert proxy.do("MSET", "a", 1, "b", 2) == OK
        assert b"cluster_enabled:1" in client.do("INFO", "cluster")[1]


def test_a_former_leader_redirects_its_open_connections(unsharded):
    cluster, leader = unsharded[0], unsharded[0].leader()
    with Wire(cluster.ports[leader]) as client, Wire(unsharded.proxy_ports[0][leader]) as proxy:
        assert [client.do("SET", "a", 1) for _ in range(2)] == [OK] * 2
        assert proxy.do("RAFT.TRANSFER", cluster.members[1 - leader].node_id)[0] != "error"
        assert proxy.do("SET", "a", 2) == OK
        assert client.do("SET", "a", 3)[1].startswith("MOVED")


def test_no_command_is_missing(unsharded, port):
    """Queuing a command passes every check of a connection, without the effects of one such as SHUTDOWN."""
    generator = Generator(Random(0))
    with Wire(unsharded[0].ports[unsharded[0].leader()]) as client, Wire(port) as proxy:
        for command in all_commands():
            if command.subcommands or command.name in {"QUIT", "RESET"}:
                continue
            words = command.full_name.split()
            argv = [*words, *["0"] * (abs(command.arity) - len(words))]
            if command.scope == "data" and "internal" not in command.flags:
                argv = generator.well_formed(command)
            replies = []
            for wire in (client, proxy):
                wire.send(resp("MULTI") + resp(*argv) + resp("RESET"))
                replies.append([wire.read() for _ in range(3)][1])
            assert replies[1] == (NO_CLUSTER if command.group == "cluster" else replies[0]), argv


def test_commands_that_span_the_keyspace_run_in_scripts_and_transactions(port):
    with Wire(port) as wire:
        wire.do("FT.CREATE", f"i{port}", "SCHEMA", "t", "TAG")
        for key in "ab":
            wire.do("HSET", key, "t", "x")
        for argv in (["DBSIZE"], ["KEYS", "a"], ["FT.SEARCH", f"i{port}", "@t:{x}", "NOCONTENT"]):
            reply = wire.do(*argv)
            assert reply[0] != "error"
            assert in_transaction(wire, *argv) == reply
            assert wire.do("EVAL", "return redis.call(unpack(ARGV))", 0, *argv) == reply


def test_streams_of_events_work(port):
    with Wire(port) as tracker, Wire(port) as monitor, Wire(port) as watcher, Wire(port) as writer:
        tracker.do("HELLO", 3)
        watcher.do("HELLO", 3)
        assert tracker.do("CLIENT", "TRACKING", "ON", "BCAST") == OK
        assert watcher.do("RAFT.WATCH", "KEY", "watched")[0] != "error"
        assert monitor.do("MONITOR") == OK
        writer.do("SET", "watched", "value")
        assert tracker.read() == ("push", [("bulk", b"invalidate"), ("array", [("bulk", b"watched")])])
        assert '"SET" "watched"' in monitor.read()[1]
        wait_until(lambda: "value" in repr(watcher.read()), "the change arrives")


def test_a_lagging_node_never_takes_its_shard_for_all_keys(make_sharded):
    sharded = make_sharded(1, nodes=3, spares=1, proxy=True, fsync="no")
    wait_for_version(sharded[0])
    follower = sharded[0].follower()
    port = sharded.proxy_ports[0][follower]
    with Wire(port) as busy, Wire(port) as idle, Wire(port) as monitor:
        busy.do("MSET", *(word for number in range(100) for word in (number, number)))
        assert busy.do("DBSIZE") == idle.do("DBSIZE") == ("integer", 100)
        monitor.do("MONITOR")
        sharded[0].pause(follower)
        sharded.add(1)
        busy.send(resp("DBSIZE"))
        sharded[0].resume(follower)
        assert busy.socket.recv(100) in {b":100\r\n", b""}
        monitor.rest()  # it would miss the other shard, so it is closed
        assert idle.do("DBSIZE") == ("integer", 100)


def test_a_transaction_that_is_queued_before_the_first_shard_never_covers_one_shard(make_sharded):
    sharded = make_sharded(1, spares=1, proxy=True, fsync="no")
    port = sharded.proxy_ports[0][0]
    spanning = [["SCHEMA.SCAN", "s", 0], ["FT.CREATE", "i", "SCHEMA", "t", "TAG"]]
    with ExitStack() as stack:
        plain, script, size, flush, *others = wires = [
            stack.enter_context(Wire(port)) for _ in range(4 + len(spanning))
        ]
        plain.do("MSET", *(word for number in range(100) for word in (number, number)))
        queued = [["INCR", 7], ["EVAL", "return redis.call('DBSIZE')", 0], ["DBSIZE"], ["FLUSHALL"], *spanning]
        for wire, argv in zip(wires, queued, strict=True):
            assert (wire.do("MULTI"), wire.do(*argv)) == (OK, ("simple", "QUEUED"))
        sharded.add(1)
        assert plain.do("EXEC") == ("array", [("integer", 8)])
        assert script.do("EXEC") == size.do("EXEC") == ("array", [("integer", 100)])
        assert [str(wire.do("EXEC")[1])[:9] for wire in others] == ["EXECABORT"] * len(spanning)
        assert plain.do("DBSIZE") == ("integer", 100)
        assert flush.do("EXEC") == ("array", [OK])
        assert plain.do("DBSIZE") == ("integer", 0)
