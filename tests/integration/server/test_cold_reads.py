"""Real nodes whose disk tier is slow or stuck."""

from __future__ import annotations

import select
from contextlib import ExitStack

import pytest

from chaos.cluster import Cluster, wait_until
from chaos.patches import Patch
from tests.injected import faults
from tests.integration.conftest import kill_cluster, wait_for_version
from tests.integration.wire import OK, PONG, Wire, resp
from tests.ports import free_layout

pytest.importorskip("rocksdict")

ELECTION_MS = 1000
KEYS = 1500


def value_of(number):
    return b"%08d" % number * 2048


@pytest.fixture(scope="module")
def flags(tmp_path_factory):
    return tmp_path_factory.mktemp("flags")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, flags):
    """Three nodes on which the first two thirds of the keys are cold."""
    layout = free_layout(3, tmp_path_factory.mktemp("cold"))
    cluster = Cluster(layout, election_timeout_ms=ELECTION_MS, disk_reserve_bytes=0)
    cluster.patches = dict.fromkeys(range(3), Patch.of(faults.delay_cold_reads, str(flags)))
    try:
        cluster.start_all()
        cluster.wait_ready()
        wait_for_version(cluster)
        with Wire(cluster.ports[cluster.leader()]) as wire:
            enable = ("CONFIG", "SET", "maxmemory-policy", "tier", "maxmemory", "8mb")
            wait_until(lambda: wire.do(*enable) == OK, "the cluster can enable tiering", 20)
            for first in range(0, KEYS, 50):
                assert wire.do("MSET", *(word for n in range(first, first + 50) for word in (n, value_of(n)))) == OK
            assert wire.do("SET", "hot", "v") == OK
            assert wire.do("EVAL", "return 1", 0)[1] == 1  # importing Lua can stall a node on a busy machine
        yield cluster
    finally:
        kill_cluster(cluster)


@pytest.fixture
def connect(cluster, flags):
    """Connects to a node, counted from the leader. The test must not cause an election."""
    leader = cluster.leader()
    term = cluster.status(leader)["term"]
    for port in cluster.ports:  # a follower may still be loading values for an earlier test's log entry
        with Wire(port) as wire:
            assert wire.do("GET", "hot") == ("bulk", b"v")
    with ExitStack() as stack:
        yield lambda place=0: stack.enter_context(Wire(cluster.ports[(leader + place) % 3]))
    for flag in flags.iterdir():
        flag.unlink()
    assert [cluster.status(node)["term"] for node in range(3)] == [term] * 3


def has_reply(wire):
    return bool(select.select([wire.socket], [], [], 0)[0])


@pytest.mark.parametrize("place", [0, 1])
def test_a_stuck_cold_read_delays_only_its_own_client(connect, flags, place):
    cold, other = connect(place), connect(place)
    numbers = range(place * 20, place * 20 + 20)
    (flags / "stuck").touch()
    cold.send(resp("MGET", *numbers))
    wait_until((flags / "reading").exists, "the read reaches the disk", 10)
    cold.send(resp("GET", "hot") + resp("DEL", *numbers) + resp("GET", numbers[0]))
    assert (other.do("PING"), other.do("SET", "hot", "v"), other.do("GET", "hot")) == (PONG, OK, ("bulk", b"v"))
    assert not has_reply(cold)
    (flags / "stuck").unlink()
    assert [*cold.read()[1]] == [("bulk", value_of(number)) for number in numbers]
    assert (cold.read(), cold.read()[1], cold.read()[1]) == (("bulk", b"v"), len(numbers), None)


def test_a_write_that_waits_for_its_values_leaves_the_node_responsive(connect, flags):
    writer, other = connect(1), connect()
    (flags / "stuck").touch()
    writer.send(b"".join(resp("APPEND", number, "!") for number in range(100, 120)))
    wait_until((flags / "reading").exists, "the read reaches the disk", 10)
    assert other.do("PING") == PONG
    (flags / "stuck").unlink()
    assert [writer.read()[1] for _ in range(20)] == [len(value_of(0)) + 1] * 20


def test_a_script_that_loads_undeclared_keys_for_longer_than_the_election_timeout_causes_no_election(connect, flags):
    (flags / "slow").touch()
    script = "local n = 0 for key = 200, 229 do n = n + #redis.call('GET', tostring(key)) end return n"
    assert connect().do("EVAL_RO", script, 0)[1] == 30 * len(value_of(0))


def test_a_pipeline_reads_more_cold_data_than_fits_in_memory(connect):
    wire, numbers = connect(), range(500, KEYS)
    wire.send(b"".join(resp("GETRANGE", number, 0, 7) for number in numbers))
    assert [wire.read() for _ in numbers] == [("bulk", b"%08d" % number) for number in numbers]
