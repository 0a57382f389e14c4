"""Runs the loads of `make bench` against real servers, at tiny sizes."""

from __future__ import annotations

import io
import json
import shutil
from dataclasses import replace

import pytest
import redis
from rich.console import Console

from benchmarks import clients, scaling, table, tools
from benchmarks.lineup import Lineup
from benchmarks.processor import exact_cpu_s
from benchmarks.run import QUICK, Run
from benchmarks.systems import RedisReplicated, RedisStandalone
from benchmarks.tools import BenchError
from benchmarks.turns import verified
from benchmarks.workloads import CJSON, DOCUMENT, TOKEN_BUCKET, Commands

pytestmark = pytest.mark.skipif(
    not (shutil.which("redis-server") and shutil.which("gcc")), reason="redis-server or gcc is not installed"
)

KEYS = 20
SECONDS = 0.05


@pytest.fixture(scope="module", autouse=True)
def loadgen(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tools, "BUILD", tmp_path_factory.mktemp("build"))
        tools.build_loadgen()
        yield


@pytest.fixture
def server(tmp_path):
    with RedisStandalone(tmp_path) as system, redis.Redis("127.0.0.1", port=system.port) as client:
        yield system, client


def test_every_counted_call_of_the_cjson_script_changes_a_document(server):
    system, client = server
    script = replace(CJSON, keys=KEYS)
    script.prepare(system)
    sample = verified(system, script.run(system, SECONDS))
    documents = [json.loads(value) for value in client.mget(client.keys())]
    assert len(documents) == KEYS
    assert sum(document["visits"] for document in documents) == sample.commands
    assert documents[0] | {"visits": 0, "last_seen": 0} == json.loads(DOCUMENT) | {"last_seen": 0}


def test_the_token_bucket_takes_tokens_and_sets_a_ttl(server):
    system, client = server
    script = replace(TOKEN_BUCKET, keys=1)
    script.prepare(system)
    verified(system, script.run(system, SECONDS))
    (key,) = client.keys()
    assert float(client.hget(key, "tokens")) < 300
    assert client.ttl(key) > 500
    assert abs(int(client.hget(key, "updated")) / 1000 - client.time()[0]) < 100


def test_errors_misses_and_unexpected_replies_invalidate_a_sample(server):
    system, client = server
    read = Commands(clients=2, read=True, keys=1)
    with pytest.raises(BenchError, match="NOSCRIPT"):
        verified(system, CJSON.run(system, SECONDS))
    with pytest.raises(BenchError, match="a key was missing"):
        verified(system, read.run(system, SECONDS))
    client.set(f"key:{0:012d}", 'too "short"')
    with pytest.raises(BenchError, match="unexpected reply"):
        verified(system, read.run(system, SECONDS))
    with pytest.raises(BenchError, match="WAIT returned :0"):
        verified(system, tools.resp(system.port, "setwait", clients=1, seconds=SECONDS, keys=1, wait_ms=1))


def test_a_client_library_is_timed_only_while_it_succeeds(server):
    _, client = server
    sample = clients.set_keys(client.set, threads=2, seconds=SECONDS, keys=KEYS)
    assert client.info("commandstats")["cmdstat_set"]["calls"] == sample.commands
    client.config_set("maxmemory", 1)
    with pytest.raises(BenchError, match="SET failed"):
        clients.set_keys(client.set, threads=2, seconds=SECONDS, keys=KEYS)


def test_a_suspended_system_does_not_run_and_replicates_again_afterwards(tmp_path):
    with RedisReplicated(tmp_path) as system:
        system.suspend()
        with (
            redis.Redis("127.0.0.1", port=system.port, socket_timeout=0.1, retry=None) as client,
            pytest.raises(redis.TimeoutError),
        ):
            client.ping()
        before = sum(map(exact_cpu_s, system.pids()))
        with system.resumed():
            verified(system, Commands(clients=2, pipeline=2).run(system, SECONDS))
        assert sum(map(exact_cpu_s, system.pids())) > before


def tiny_run(directory) -> Run:
    extent = replace(QUICK, turns=2, turn_s=SECONDS, memory_keys=1000, key_counts=(1000,), cycle_s=20.0)
    return Run(extent, directory, Console(file=io.StringIO()))


@pytest.mark.soak
@pytest.mark.parametrize("row", table.ROWS)
def test_every_row_is_measured(row, tmp_path):
    run = tiny_run(tmp_path)
    table.measure(run, [row], Lineup(["redis", "redis-wait"]))
    assert run.results.problems == []
    assert run.results.ratios
    assert all(ratio.median > 0 for ratio in run.results.ratios)


@pytest.mark.soak
def test_the_cost_of_a_write_covers_a_whole_snapshot_cycle(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTKV_SNAPSHOT_LOG_BYTES", "4mb")
    run = tiny_run(tmp_path)
    scaling.measure(run, Lineup([]))
    assert run.results.problems == []
    assert len(run.results.write_costs) == 2
    for cost in run.results.write_costs:
        assert cost.is_whole_cycle
        assert cost.snapshot_every > 20_000
        assert min(cost.nodes_us, cost.snapshots_us, cost.digests_us) > 0
