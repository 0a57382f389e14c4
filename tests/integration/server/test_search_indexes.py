"""Search indexes on real nodes: builds, restarts and failover."""

from chaos.cluster import wait_until
from raftkv.protocol.encoder import encode_commands

DOCUMENTS = 2000


def info(connection, name):
    reply = connection.request("FT.INFO", name)
    return dict(zip(reply[::2], reply[1::2], strict=True))


def test_an_eventual_database_refuses_search_indexes(make_cluster):
    with make_cluster(nodes=1, eventual="1").connect(0) as connection:
        connection.request("SELECT", 1)
        for line in ("FT.CREATE i SCHEMA a TAG", "FT.INFO i", "FT.SEARCH i *", "FT._LIST", "FT.DROPINDEX i"):
            assert "eventual" in connection.call(*line.split()).lower()


def test_every_node_builds_the_whole_index_although_the_leader_is_killed(cluster):
    leader = cluster.leader()
    with cluster.connect(leader) as connection:
        writes = [b'JSON.SET d:%d $ {"n":%d}' % (number, number) for number in range(DOCUMENTS)]
        connection.send(encode_commands([line.split() for line in [*writes, b'JSON.SET d:bad $ {"n":"x"}']]))
        assert {connection.read() for _ in range(DOCUMENTS + 1)} == {"OK"}
        connection.request("JSON.INDEX", "ADD", "d", "$.n")
        connection.request("FT.CREATE", "d", "ON", "JSON", "SCHEMA", "$.n", "NUMERIC")
    cluster.kill(leader)
    cluster.leader()
    cluster.start(leader)
    cluster.wait_ready()
    for node in range(3):
        with cluster.connect(node) as connection:
            assert connection.request("JSON.FIND", "d", "$.n>=0", "COUNT") == DOCUMENTS
            wait_until(lambda: not info(connection, "d")[b"indexing"], "the index is built")
            found = info(connection, "d")
            assert (found[b"num_docs"], found[b"hash_indexing_failures"]) == (DOCUMENTS, 1)
    cluster.wait_converged()


def test_a_build_pauses_at_maxmemory_until_that_is_raised(make_cluster):
    cluster = make_cluster(nodes=1, maxmemory="2mb")
    words, count = b" ".join(b"%d" % number for number in range(300)), ("FT.SEARCH", "i", "7", "LIMIT", 0, 0)
    with cluster.connect(0) as connection:
        connection.send(encode_commands([[b"HSET", b"%d" % number, b"t", words] for number in range(500)]))
        assert {connection.read() for _ in range(500)} == {1}
        connection.request("FT.CREATE", "i", "SCHEMA", "t", "TEXT")
        assert "paused at maxmemory" in connection.call(*count)
    cluster.kill(0)
    cluster.start(0)
    cluster.wait_ready()
    with cluster.connect(0) as connection:
        assert "paused at maxmemory" in connection.call(*count)
        assert b"FT.DROPINDEX" in info(connection, "i")[b"indexing_paused"]
        assert b"indexes:1\r\nsearch_number_of_active_indexes_indexing:1\r\n" in connection.request("INFO", "search")
        connection.request("CONFIG", "SET", "maxmemory", "64mb")
        assert connection.request(*count) == [500]
        assert b"indexing_paused" not in info(connection, "i")
