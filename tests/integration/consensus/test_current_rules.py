"""A new cluster runs without the superseded rules, unless its version is limited."""

from contextlib import closing

import pytest

from chaos.patches import Patch
from chaos.shards import ShardedCluster
from tests.forks import FORKS
from tests.injected.imports import report_import
from tests.integration.conftest import wait_for_version
from tests.ports import free_ports

LIBRARY = "#!lua name=lib\nredis.register_function('get', function(keys) return redis.call('GET', keys[1]) end)"


def use(cluster, node):
    with cluster.connect(node, 60) as connection:
        ask = connection.request
        ask("SET", "k", "v", "EX", 1000)
        ask("HSET", "doc:1", "title", "hello")
        ask("JSON.SET", "user:1", "$", '{"age":3}')
        assert ask("FCALL", "get", 1, "k") == b"v"
        assert ask("FT.SEARCH", "docs", "hello", "NOCONTENT") == [1, b"doc:1"]
        assert ask("EVAL", "return redis.call('FT.SEARCH', 'docs', 'hello')[1]", 0) == 1
        assert ask("JSON.FIND", "user", "$.age > 2", "COUNT") == 1
        ask("XADD", "stream", "*", "a", 1)
        assert ask("XREADGROUP", "GROUP", "group", "me", "STREAMS", "stream", ">")
        assert not ask("BLPOP", "empty", "0.01")


def test_a_new_cluster_never_imports_the_old_rules(make_cluster, tmp_path):
    report = tmp_path / "imports"
    report.touch()
    cluster = make_cluster(3, start=False, request_timeout_ms=30_000)
    cluster.patches = dict.fromkeys(range(3), Patch.of(report_import, "raftkv.legacy", str(report)))
    cluster.start_all()
    cluster.wait_ready()
    wait_for_version(cluster)
    with cluster.connect(0, 60) as connection:
        connection.request("FUNCTION", "LOAD", LIBRARY)
        connection.request("FT.CREATE", "docs", "PREFIX", 1, "doc:", "SCHEMA", "title", "TEXT")
        connection.request("JSON.INDEX", "ADD", "user", "$.age")
        connection.request("XGROUP", "CREATE", "stream", "group", "$", "MKSTREAM")
        connection.request("HISTORY.KEEP", "doc:")
        for node in range(3):
            use(cluster, node)
        connection.request("RAFT.SNAPSHOT")  # the other nodes replay their whole log
    cluster.kill(0, 1, 2)
    cluster.start_all()
    cluster.wait_ready()
    use(cluster, cluster.follower())
    cluster.wait_converged()
    assert report.read_text() == ""


def use_shards(sharded, keys):
    with sharded.connect_proxy(1) as connection:
        ask = connection.request
        for key in keys:
            ask("HSET", key, "title", "hello")
        assert ask("FT.SEARCH", "docs", "hello", "NOCONTENT")[0] == 2
        assert ask("EVAL", "return redis.call('EXPIRE', KEYS[1], 999) + redis.call('HLEN', KEYS[2])", 2, *keys) == 2
        for words in (["MULTI"], ["HINCRBY", keys[0], "n", 1], ["PERSIST", keys[1]], ["EXEC"]):
            ask(*words)
        assert not ask("BLPOP", "empty", "0.01")


def test_new_shards_and_the_tools_for_their_files_never_import_the_old_rules(tmp_path):
    report = tmp_path / "imports"
    report.touch()
    patch = Patch.of(report_import, "raftkv.legacy", str(report))

    def run(*words):
        process = FORKS.start(*map(str, words), output=tmp_path / "output", patch=patch)
        assert process.wait(90) == 0, (tmp_path / "output").read_text()[-2000:]

    archives = [tmp_path / f"archive{number}" for number in range(2)]
    with closing(ShardedCluster(tmp_path / "shards", ports=free_ports, proxy=True)) as sharded:
        for archive in archives:
            shard = sharded.prepare()
            shard.patches[0], shard.extra_env[0]["RAFTKV_ARCHIVE_DIR"] = patch, str(archive)
        sharded.start(2)
        keys = [sharded.key_in(shard, "doc:") for shard in range(2)]
        with sharded.connect_proxy() as connection:
            connection.request("FUNCTION", "LOAD", LIBRARY)
            connection.request("FT.CREATE", "docs", "PREFIX", 1, "doc:", "SCHEMA", "title", "TEXT")
            connection.request("HISTORY.KEEP", "doc:")
            connection.request("XADD", "stream", "*", "a", 1)
        use_shards(sharded, keys)
        sharded.move_key("stream", 1 - sharded.owner("stream"))
        with sharded.connect(0) as connection:
            connection.request("RAFT.SNAPSHOT")
        for shard in sharded.shards:
            shard.kill(0)
        sharded.heal()
        use_shards(sharded, keys)
        run("backup", "-p", sharded[0].ports[0], "-o", tmp_path / "backup")
        for shard in sharded.shards:
            shard.stop(0)
    first, second = (shard.members[0].data for shard in sharded.shards)
    run("wal", "dump", second)
    run("snapshot", "dump", first)
    run("archive", "verify", archives[1])
    run("backup", "verify", tmp_path / "backup")
    run("backup", "combine", "-o", tmp_path / "combined", first, archives[1])
    layout = [f"--shard={at}:n{at}=127.0.0.1:{port}" for at, port in enumerate(free_ports(2))]
    run("restore", tmp_path / "combined", "--data", tmp_path / "new", "--id", "n1", "--cluster-id", "new", *layout)
    assert not report.read_text(), report.read_text()


@pytest.mark.parametrize(("version", "reported"), [(3, b"7.0"), (9, b"8.4")])
def test_a_limited_cluster_applies_and_replays_the_old_rules(make_cluster, version, reported):
    cluster = make_cluster(1, max_cluster_version=version)
    script = "redis.call('MSET', 'version', redis.REDIS_VERSION:sub(1, 3), 'error', redis.pcall('CINCR', 'n').err)"
    with cluster.connect(0, 60) as connection:
        connection.request("EVAL", script, 0)
        stored = connection.request("MGET", "version", "error")
    assert stored == [reported, b"ERR CINCR is of eventual databases: select one, or use INCR"]
    cluster.kill(0)
    cluster.start_all()
    cluster.wait_ready()
    with cluster.connect(0, 60) as connection:
        assert connection.request("MGET", "version", "error") == stored
    assert cluster.status(0)["cluster_version"] == str(version)
