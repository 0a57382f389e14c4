"""A real node restores its search index and the graph of its vector field after it is killed."""

from pathlib import Path

import numpy as np
import pytest

from chaos.cluster import wait_until
from raftkv.protocol.encoder import encode_commands
from raftkv.server.index_cache import FOLDER
from raftkv.vectors import indexing

SCHEMA = "t TEXT v VECTOR HNSW 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2"


@pytest.mark.skipif(not indexing.is_available(), reason="needs the extra 'vectors'")
@pytest.mark.parametrize("settings", [{}, {"maxmemory": "32mb", "maxmemory_policy": "tier"}], ids=["memory", "tier"])
def test_queries_are_right_with_stale_files_and_with_damaged_ones(make_cluster, settings):
    cluster = make_cluster(nodes=1, **settings)
    folder = Path(cluster.members[0].directory, "data", FOLDER)
    points = np.random.default_rng(0).standard_normal((indexing.ELEMENTS_MIN + 100, 4), np.float32)

    def call(*words):
        with cluster.connect(0, 60) as connection:
            return connection.request(*words)

    def check(changed):
        assert call("FT.SEARCH", "i", "new", "LIMIT", 0, 0) == [changed]
        query = ("*=>[KNN 1 @v $v]", "PARAMS", 2, "v", points[500].tobytes(), "NOCONTENT", "DIALECT", 2)
        assert call("FT.SEARCH", "i", *query) == [1, b"500"]

    def start_and_check(changed, message):
        before = cluster.log(0, 10_000).count(message)
        cluster.start(0)
        cluster.wait_ready()
        check(changed)
        wait_until(lambda: cluster.log(0, 10_000).count(message) == before + 2, message)
        check(changed)

    padding = bytes(3000 if settings else 0)
    commands = [[b"HSET", b"%d" % n, b"t", b"old", b"v", v.tobytes(), b"p", padding] for n, v in enumerate(points)]
    with cluster.connect(0, 60) as connection:
        for start in range(0, len(commands), 100):
            connection.send(encode_commands(commands[start : start + 100]))
            assert [connection.read() for _ in range(100)] == [3] * 100
    call("FT.CREATE", "i", "SCHEMA", *SCHEMA.split())
    check(0)
    wait_until(lambda: {path.suffix for path in folder.glob("*")} == {".index", ".graph"}, "both files exist", 120)

    for changed, last_command in enumerate(["PING", "SAVE"], 1):
        call("HSET", changed, "t", "new")
        call(last_command)
        cluster.kill(0)
        start_and_check(changed, "index restored from its cache")

    assert cluster.stop(0) == 0
    for path in folder.iterdir():
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 1
        path.write_bytes(content)
    start_and_check(2, "index cache not used")
