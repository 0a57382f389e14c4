"""The delay and the load generator of the part `latency`, against real servers. Only lower bounds of times are checked."""

from __future__ import annotations

import io
import shutil
import socket
from contextlib import closing
from dataclasses import replace

import pytest
import redis
from rich.console import Console

from benchmarks import arrivals, latency, tools
from benchmarks.arrivals import VALUE, Arrival, RespClient
from benchmarks.delay import Delay, ping_ms
from benchmarks.goals import FAR_MS, LATENCY_CASES
from benchmarks.lineup import Lineup
from benchmarks.run import QUICK, Run
from benchmarks.systems import RedisStandalone
from benchmarks.tools import BenchError

pytestmark = pytest.mark.skipif(
    not (shutil.which("redis-server") and shutil.which("gcc")), reason="redis-server or gcc is not installed"
)


@pytest.fixture(scope="module", autouse=True)
def relay(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tools, "BUILD", tmp_path_factory.mktemp("build"))
        tools.compile_c("relay")
        yield


def test_the_relay_delays_both_directions():
    assert ping_ms(4) >= 4


def test_the_relay_passes_on_all_bytes_and_then_the_end():
    data = bytes(range(256)) * 100
    with socket.create_server(("127.0.0.1", 0)) as listener, Delay(4) as delay:
        (port,) = delay.route([listener.getsockname()[1]])
        with socket.create_connection(("127.0.0.1", port)) as near:
            near.sendall(data)
        with listener.accept()[0] as far, far.makefile("rb") as received:
            assert received.read() == data
        assert delay.finish() >= 4


def test_operations_take_effect_wait_for_a_connection_and_check_their_replies(tmp_path):
    with RedisStandalone(tmp_path) as system, Delay(10) as delay, redis.Redis("127.0.0.1", system.port) as db:
        db.rpush(RespClient.LIST, VALUE)
        with closing(RespClient(*delay.route([system.port]))) as client:
            idle = [client]
            operations = ("write", "read", "check_and_set", "pop")
            taken = arrivals.run([Arrival(at / 1e6, idle, name, b"key") for at, name in enumerate(operations)])
            assert all(seconds >= 0.0099 * trips for seconds, trips in zip(taken, (1, 2, 5, 6), strict=True))
            assert db.keys() == [b"key"]
            with pytest.raises(BenchError, match="GET returned None"):
                arrivals.run([Arrival(0.0, idle, "read", b"missing")])


@pytest.mark.soak
@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed")
def test_no_operation_of_either_system_beats_the_network(tmp_path):
    run = Run(replace(QUICK, round_trips_ms=(FAR_MS,), rate=20), tmp_path, Console(file=io.StringIO()))
    latency.measure(run, Lineup(["raftkv", "etcd"]))
    assert run.results.problems == []
    trips = [value for name, value in run.results.medians().items() if name.endswith("round trips")]
    assert len(trips) == len(LATENCY_CASES) + 6
    assert min(trips) > 0.9
    assert len(latency.table(run.results, run.extent).columns) == 4
