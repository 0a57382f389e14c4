"""Cursors on the client port."""

from __future__ import annotations

import pytest
import redis

from tests.integration.conftest import wait_for_version


def test_a_cursor_outlives_connections_and_writes_but_stays_out_of_the_log(make_cluster):
    cluster = make_cluster(1)
    wait_for_version(cluster)
    url, query = (
        f"redis://{cluster.addresses[0]}",
        ["FT.AGGREGATE", "idx", "*", "LOAD", "1", "n", "WITHCURSOR", "COUNT", "2"],
    )
    with redis.from_url(url, protocol=2) as client:
        client.execute_command("FT.CREATE", "idx", "SCHEMA", "n", "NUMERIC")
        for n in range(3):
            client.hset(f"k{n}", "n", n)
        first, cursor = client.execute_command(*query)
        assert first == [3, [b"n", b"0"], [b"n", b"1"]]
        with pytest.raises(redis.ResponseError, match="on one node only"):
            client.pipeline().delete("k2").execute_command(*query).execute()
        with pytest.raises(redis.ResponseError, match="on one node only"):
            client.eval_ro("return redis.call(unpack(ARGV))", 0, *query)
    with redis.from_url(url, protocol=2) as client:
        assert client.execute_command("FT.CURSOR", "READ", "idx", cursor) == [[3, [b"n", b"2"]], 0]
        with pytest.raises(redis.ResponseError, match="Cursor not found"):
            client.execute_command("FT.CURSOR", "READ", "idx", cursor)
