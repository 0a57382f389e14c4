"""A new cluster runs without the superseded rules."""

from chaos.patches import Patch
from tests.injected.imports import report_import
from tests.integration.conftest import wait_for_version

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
