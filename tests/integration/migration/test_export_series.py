"""Exports of time series and other types that raftkv can load and some Redis servers cannot."""

from __future__ import annotations

from itertools import chain

import pytest
import redis

from tests.differential.oracles import REDIS_7, REDIS_8, VALKEY
from tests.differential.test_import import running
from tests.forks import FORKS
from tests.integration.migration.test_live_migration import address, do

pytestmark = pytest.mark.integration


@pytest.fixture
def node(shared_cluster):
    with redis.Redis(port=shared_cluster.ports[shared_cluster.leader()]) as client:
        client.flushall()
        client.execute_command("TS.ADD", "series", 1, 5)
        client.expire("series", 1000)
        yield client


@REDIS_7.required
def test_redis_gets_all_other_keys_and_keeps_its_own(node, tmp_path):
    with redis.Redis(port=node.connection_pool.connection_kwargs["port"], db=1) as second:
        second.set("text", 1)
    do(node, "JSON.SET document $ 1", "VADD vectors VALUES 1 1 a", "BF.ADD bloom a", "CF.ADD cuckoo a")
    with running(tmp_path, REDIS_7.binary) as other:
        other.set("series", "its own")
        done = FORKS.run("export", f"redis://{address(other)}", "--from", address(node))
        assert (other.get("series"), other.info("keyspace")["db1"]["keys"]) == (b"its own", 1)
        assert done.returncode == 1
        assert "All keys were exported except the following" in done.stderr
        left_out = [
            line.rpartition(": ")[2].split(", ") for line in done.stderr.splitlines() if line.startswith("LEFT OUT")
        ]
        assert sorted(chain(*left_out)) == ["bloom", "cuckoo", "document", "series", "vectors"]


@pytest.mark.parametrize(
    "oracle", [pytest.param(oracle, marks=oracle.required, id=oracle.name) for oracle in (REDIS_7, REDIS_8, VALKEY)]
)
@pytest.mark.parametrize("options", [(), ("--no-modules",)], ids=["default", "no-modules"])
def test_redis_loads_the_other_keys_of_a_file_and_raftkv_all(node, tmp_path, oracle, options):
    do(node, "MSET a 1 b 2 c 3", "VADD vectors VALUES 1 1 a")
    if options:
        do(node, "JSON.SET document $ 1", "BF.ADD bloom a", "CF.ADD cuckoo a", "CMS.INITBYDIM counts 2 2")
        do(node, "TOPK.RESERVE top 1", "TDIGEST.CREATE digest")
    expected = {key: node.dump(key) for key in node.scan_iter()}
    done = FORKS.run("export", str(tmp_path / "dump.rdb"), "--from", address(node), *options)
    assert (done.returncode, "MAY REFUSE" in done.stdout) == (0, False), done.stderr
    with running(tmp_path, oracle.binary) as other:
        assert {key: other.ttl(key) for key in other.scan_iter()} == {b"a": -1, b"b": -1, b"c": -1}
    assert f"skipping {len(expected) - 3} keys" in (tmp_path / "redis.log").read_text()
    node.flushall()
    assert FORKS.run("import", str(tmp_path / "dump.rdb"), "--to", address(node)).returncode == 0
    assert {key: node.dump(key) for key in node.scan_iter()} == expected
    assert 0 < node.ttl("series") <= 1000


def test_no_modules_needs_a_file(node):
    done = FORKS.run("export", f"redis://{address(node)}", "--from", address(node), "--no-modules")
    assert done.returncode == 2


def test_a_series_keeps_its_ttl_and_database_in_raftkv(node):
    node.swapdb(0, 2)
    node.set("text", 1)
    done = FORKS.run(
        "export", f"redis://{address(node)}", "--from", address(node), "--database", "2:0", "--database", "0:1"
    )
    assert done.returncode == 0, done.stderr
    assert (node.type("series"), 0 < node.ttl("series") <= 1000) == (b"TSDB-TYPE", True)
