"""Queries in a sharded cluster: the proxy port and the Python client merge all shards, and one shard refuses."""

from __future__ import annotations

import struct

import pytest
import redis
from redis.commands.search.query import Query

from raftkv.admin.connection import ReplyError
from raftkv.client import RaftKV


@pytest.fixture
def _points(proxy):
    schema = "n NUMERIC name TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
    assert proxy.request("FT.CREATE", "points", "SCHEMA", *schema.split()) == "OK"
    for n in range(40):
        proxy.request("HSET", f"p{n}", "n", n, "name", f"{99 - n}", "v", struct.pack("<f", n))
    yield
    proxy.request("FT.DROPINDEX", "points")


@pytest.mark.usefixtures("_points")
@pytest.mark.parametrize("protocol", [2, 3])
def test_the_proxy_merges_all_shards(sharded, protocol):
    with redis.Redis(port=sharded.proxy_ports[1][0], protocol=protocol, legacy_responses=False) as client:
        index = client.ft("points")
        page = index.search(Query("@n:[10 inf]").sort_by("name").paging(2, 5).return_fields("n"))
        assert (page.total, [doc.n for doc in page.docs]) == (30, ["37", "36", "35", "34", "33"])
        nearest = Query("(@n>5)=>[KNN 4 @v $v]").sort_by("n", asc=False).no_content()
        page = index.search(nearest, {"v": struct.pack("<f", 0)})
        assert (page.total, [doc.id for doc in page.docs]) == (4, ["p9", "p8", "p7", "p6"])
        with pytest.raises(redis.ResponseError, match="add up to at most 10000"):
            index.search(Query("*").paging(9999, 2))
        with pytest.raises(redis.ResponseError, match="no such index"):
            client.ft("other").search("*")


@pytest.mark.usefixtures("_points")
def test_one_shard_never_answers_alone(sharded):
    with sharded.connect() as node, pytest.raises(ReplyError, match="proxy port"):
        node.request("FT.SEARCH", "points", "*")
    with RaftKV(sharded[0].addresses) as own:
        assert own.ft("points").search("*").total == 40
    with redis.Redis(port=sharded.proxy_ports[0][0]) as client:
        assert client.eval("return redis.call('FT.SEARCH', 'points', '*')[1]", 0) == 40


@pytest.mark.usefixtures("_points")
def test_the_proxy_aggregates_fuses_and_profiles(proxy):
    groups = [
        "points",
        "*",
        "APPLY",
        "@n%2",
        "AS",
        "odd",
        "GROUPBY",
        "1",
        "@odd",
        "REDUCE",
        "SUM",
        "1",
        "@n",
        "AS",
        "sum",
    ]
    expected = [2, [b"odd", b"0", b"sum", b"380"], [b"odd", b"1", b"sum", b"400"]]
    assert proxy.request("FT.AGGREGATE", *groups) == expected
    results, (_, shards, _, coordinator) = proxy.request("FT.PROFILE", "points", "AGGREGATE", "QUERY", *groups[1:])
    assert (results, len(shards), bool(coordinator)) == (expected, 2, True)
    assert len(proxy.request("FT.TAGVALS", "points", "name")) == 40
    hybrid = [
        "FT.HYBRID",
        "points",
        "SEARCH",
        "@name:{98}",
        "VSIM",
        "@v",
        "$v",
        "KNN",
        "2",
        "K",
        "3",
        "LOAD",
        "1",
        "@n",
        "PARAMS",
        "2",
        "v",
    ]
    assert proxy.request(*hybrid, bytes(4))[:4] == [
        b"total_results",
        3,
        b"results",
        [[b"n", b"%d" % n] for n in (1, 0, 2)],
    ]


@pytest.mark.usefixtures("_points")
def test_a_cursor_belongs_to_its_user_on_one_node(sharded, proxy, other):
    (total, *rows), cursor = proxy.request(
        *["FT.AGGREGATE", "points", "*", "SORTBY", "1", "@n", "MAX", "99", "WITHCURSOR", "COUNT", "15"]
    )
    with pytest.raises(ReplyError, match="Cursor not found"):
        other.request("FT.CURSOR", "READ", "points", cursor)
    proxy.request("ACL", "SETUSER", "ann", "on", ">secret", "~*", "+@all")
    with sharded.connect_proxy() as pooled, sharded.connect_proxy() as ann:
        ann.request("AUTH", "ann", "secret")
        with pytest.raises(ReplyError, match="Cursor not found"):
            ann.request("FT.CURSOR", "READ", "points", cursor)
        while cursor:
            (_, *page), cursor = pooled.request("FT.CURSOR", "READ", "points", cursor)
            rows += page
        _, cursor = ann.request(*["FT.AGGREGATE", "points", "*", "WITHCURSOR", "COUNT", "1"])
        proxy.request("ACL", "SETUSER", "ann", "resetkeys", "~p1")
        with pytest.raises(ReplyError, match="NOPERM"):
            ann.request("FT.CURSOR", "READ", "points", cursor)
        with pytest.raises(ReplyError, match="NOPERM"):
            ann.request("FT.AGGREGATE", "points", "*")
        assert ann.request("FT.CURSOR", "DEL", "points", cursor) == "OK"
    proxy.request("ACL", "DELUSER", "ann")
    assert (total, rows) == (40, [[b"n", b"%d" % n] for n in range(40)])


def test_the_errors_of_a_shard_keep_their_text(proxy):
    assert proxy.call("FT.SEARCH", "books", "*") == "books: no such index"
    assert proxy.call("FT.INFO", "BOOKS") == "BOOKS: no such index"


def test_the_python_client_drops_indexes_with_their_keys_and_with_a_flush(sharded, proxy):
    with RaftKV(sharded[1].addresses) as client:
        for drop in (["FT.DROPINDEX", "names", "DD"], ["FT.DROP", "names"], ["FLUSHDB"]):
            client.execute("FT.CREATE", "names", "SCHEMA", "name", "TAG")
            for shard in (0, 1):
                client.hset(sharded.key_in(shard), "name", "ada")
            client.execute(*drop)
            assert (client.execute("FT._LIST"), proxy.request("FT._LIST"), client.dbsize()) == ([], [], 0)


@pytest.mark.parametrize("command", [["FUNCTION", "DELETE", "lib"], ["FT.DROP", "names"], ["FT.DROPINDEX", "names"]])
def test_only_a_resent_request_may_repeat_a_change(sharded, proxy, command):
    proxy.request("FT.CREATE", "names", "SCHEMA", "name", "TAG")
    proxy.request("FUNCTION", "LOAD", "REPLACE", "#!lua name=lib\nredis.register_function('f', function() end)")
    with sharded.connect(1) as node:
        session = node.request("RAFT.SESSION", "OPEN")
        *resent, repeated = (node.call("RAFT.SESSION", "RUN", session, number, 0, *command) for number in (1, 1, 2))
    assert (resent, repeated) == (["OK", "OK"], proxy.call(*command))
    assert repeated != "OK"
    proxy.request("FUNCTION", "FLUSH")


def test_dropping_documents_is_refused_rather_than_skip_a_hook_across_slots(sharded, proxy):
    keys, code = [sharded.key_in(0), sharded.key_in(1)], "function() redis.call('INCR', 'dropped') end"
    proxy.request("FT.CREATE", "names", "SCHEMA", "name", "TAG")
    for key in keys:
        proxy.request("HSET", key, "name", "ada")
    proxy.request("FUNCTION", "LOAD", f"#!lua name=counting\nredis.register_function('count', {code})")
    proxy.request("HOOK.ADD", "count", keys[1], "AFTER", "count")
    reply = proxy.call("FT.DROPINDEX", "names", "DD")
    proxy.request("HOOK.DEL", "count")
    proxy.request("FUNCTION", "DELETE", "counting")
    assert "nothing was done" in reply
    assert proxy.request("FT.SEARCH", "names", "*", "NOCONTENT") == [2, *sorted(map(str.encode, keys))]
