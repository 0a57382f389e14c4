"""Commands for all shards give the same complete answer on every proxy port and in the Python client."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.cluster import wait_until
from raftkv.admin.resp import encode
from raftkv.client import NoLeaderError, RaftKV, ResponseError, UnknownOutcomeError, nodes
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.tokens import parse_token
from raftkv.server.commands.docs import load_all
from raftkv.server.commands.introspection import with_subcommands
from tests.integration.consensus.test_upgrades import version
from tests.integration.releases import BEFORE_AUTOPILOT, CURRENT, SUPPORTS

COUNT = 20
VECTOR = "\0\0\0\0"
READS = {
    "DBSIZE": "",
    "KEYS": "*",
    "SCAN": "0 COUNT 1000",
    "JSON.FIND": "doc @.n>=3 LIMIT 9",
    "JSON.INDEX LIST": "",
    "FT.SEARCH": "all * SORTBY n LIMIT 0 100",
    "FT.AGGREGATE": "all * GROUPBY 0 REDUCE SUM 1 @n AS total",
    "FT.HYBRID": f"all SEARCH @n:[3,3] VSIM @v $v SORTBY 1 @n LOAD 1 @n PARAMS 2 v {VECTOR}",
    "FT.INFO": "all",
    "FT.TAGVALS": "all tag",
    "TS.MGET": "FILTER kind=x",
    "TS.MRANGE": "- + FILTER kind=x GROUPBY kind REDUCE sum",
    "TS.MREVRANGE": "- + FILTER kind=x",
    "TS.QUERYINDEX": "kind=x",
    "HISTORY.INFO": "",
    "HOOK.LIST": "",
    "HOOK.ERRORS": "",
    "SCHEMA.SCAN": "none 0",
    "BRANCH.DIFF": "none",
    "SCRIPT EXISTS": "0" * 40,
    "SCRIPT KILL": "",
    "FUNCTION KILL": "",
    "PUBSUB CHANNELS": "",
    "PUBSUB NUMSUB": "news",
    "PUBSUB NUMPAT": "",
    "PUBSUB SHARDCHANNELS": "",
    "PUBSUB SHARDNUMSUB": "news",
    "WAIT": "0 0",
    "WAITAOF": "0 0 0",
}
VARYING = {"RANDOMKEY", "FT.PROFILE", "HOTKEYS", "ANOMALIES", "RAFT.TOKEN"}


@pytest.fixture
def client(sharded):
    with RaftKV(sharded[1].addresses) as client:
        yield client


@pytest.fixture
def _filled(proxy):
    schema = "n NUMERIC tag TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
    proxy.request(*f"FT.CREATE all PREFIX 1 hash: SCHEMA {schema}".split())
    proxy.request("JSON.INDEX", "ADD", "doc", "$.n")
    for n in range(COUNT):
        proxy.request("HSET", f"hash:{n}", "n", n, "tag", f"t{n}", "v", f"aa{chr(65 + n)}A")
        proxy.request("JSON.SET", f"doc:{n}", "$", f'{{"n":{n}}}')
        proxy.request("TS.ADD", f"series:{n}", 1, n, "LABELS", "kind", "x")
    yield
    proxy.request("FT.DROPINDEX", "all")
    proxy.request("JSON.INDEX", "DEL", "doc", "$.n")


def in_resp3(connection, words):
    connection.send(encode(["HELLO", 3]) + encode(words))
    parser, replies = ReplyParser(), []
    while len(replies) < 2:
        replies += parser.feed(connection.receive())
    return replies[1]


def comparable(reply):
    if isinstance(reply, dict):
        reply.pop(b"execution_time", None)
    return str(reply) if isinstance(reply, Exception) else repr(reply)  # NaN does not equal itself


@pytest.mark.usefixtures("_filled")
def test_the_client_and_the_proxy_agree_on_every_read_of_all_shards(client, other):
    spanning = [item for item in with_subcommands(load_all()) if item.routing and item.routing.spans_shards]
    assert {item.full_name for item in spanning if not item.write} == {*READS, *VARYING}
    errors = set()
    for name, arguments in READS.items():
        words = [word.replace(",", " ") for word in f"{name} {arguments}".split()]
        try:
            reply = client.execute_command(*words)
        except ResponseError as error:
            reply = error
            errors.add(name)
        assert comparable(reply) == comparable(in_resp3(other, words)), name
    assert errors == {"BRANCH.DIFF", "SCHEMA.SCAN", "SCRIPT KILL", "FUNCTION KILL"}
    assert client.dbsize() == 3 * COUNT
    assert client.ft("all").info()["num_docs"] == client.ft("all").search("*").total == COUNT
    assert len(client.execute_command("TS.QUERYINDEX", "kind=x")) == COUNT


@pytest.mark.usefixtures("_filled")
def test_the_client_reads_an_aggregation_with_a_cursor(client):
    page = client.ft("all").aggregate("*", count=7, steps=["SORTBY 1 @n MAX 100"])
    rows = [*page.rows]
    while page.cursor:
        page = client.ft("all").read_cursor(page.cursor)
        rows += page.rows
    assert [int(row["n"]) for row in rows] == [*range(COUNT)]


def test_reports_and_tokens_cover_all_shards(sharded, proxy, client):
    keys = {sharded.key_in(shard, "hot").encode() for shard in (0, 1)}

    def are_hot(report):
        for key in keys:
            proxy.request("GET", key)
        return keys <= {item[b"key"] for item in report[b"keys"]}

    wait_until(lambda: are_hot(client.execute_command("HOTKEYS", 100)), "the keys of both shards are listed")
    for name in ("HOTKEYS", "ANOMALIES"):
        report = in_resp3(proxy, [name])
        assert (len(report[b"nodes"]), report[b"shards_missing"]) == (2, [])
    assert len(in_resp3(proxy, ["HOTKEYS", "LOCAL"])[b"nodes"]) == 1
    assert parse_token(in_resp3(proxy, ["RAFT.TOKEN"])).keys() == parse_token(client.token().encode()).keys() == {0, 1}


def test_a_flush_of_the_eventual_databases_leaves_the_other_shards_alone(sharded, proxy, other):
    key = sharded.key_in(1)
    other.request("SET", key, 1)
    proxy.request("SELECT", 15)
    proxy.request("SET", key, 2)
    assert proxy.call("SWAPDB", 0, 1).startswith("ERR")
    proxy.request("FLUSHALL")
    assert proxy.request("DBSIZE") == 0
    with RaftKV(sharded.addresses, db=15) as client:
        assert client.flushall()
    assert other.request("GET", key) == b"1"


def test_no_reader_sees_half_a_swap_or_flush(sharded, proxy, other, client):
    keys, stop = [sharded.key_in(shard) for shard in (0, 1)], threading.Event()

    def read():
        seen = set()
        while not stop.is_set():
            seen.add(tuple(other.request("MGET", *keys)))
        return seen

    with ThreadPoolExecutor(1) as pool:
        reader = pool.submit(read)
        try:
            for run in [proxy.request, client.execute_command] * 10:
                run("MSET", keys[0], 1, keys[1], 1)
                for command in ("SWAPDB 0 1", "SWAPDB 0 1", "FLUSHDB"):
                    run(*command.split())
        finally:
            stop.set()
    assert reader.result() == {(b"1", b"1"), (None, None)}


def test_a_flush_can_be_part_of_the_clients_transaction(sharded, client):
    first, second = (sharded.key_in(shard) for shard in (0, 1))
    client.set(second, 1)
    assert client.pipeline(transaction=True).flushdb().set(first, 1).execute() == [True, True]
    assert client.keys() == [first.encode()]


def test_a_client_that_has_not_noticed_the_first_add_searches_all_shards(make_sharded, monkeypatch):
    sharded = make_sharded(1, spares=1, fsync="no")
    with RaftKV(sharded[0].addresses) as client:
        client.ft("all").create_index(["n NUMERIC"])
        for n in range(COUNT):
            client.hset(f"hash:{n}", "n", n)
        sharded.add(1)
        monkeypatch.setattr(nodes, "LEADER_CHECK_S", 3600)  # its periodic check would notice
        assert client.ft("all").search("*").total == COUNT


def test_a_flush_changes_nothing_while_a_shard_is_down(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no", request_timeout_ms=1000)
    key = sharded.key_in(0)
    with sharded.connect_proxy() as proxy, RaftKV(sharded.addresses, deadline_s=2) as client:
        client.set(key, 1)
        # The client tells a shard's version by its incarnation, which a group logs a moment after its first start.
        wait_until(lambda: len(in_resp3(proxy, ["RAFT.SLOTS"])[b"incarnations"]) == 2, "both shards have reported")
        sharded[1].kill(0)
        assert proxy.call("FLUSHALL").startswith(("TRYAGAIN", "CLUSTERDOWN"))
        with pytest.raises((NoLeaderError, UnknownOutcomeError)):
            client.flushall()
        assert proxy.request("GET", key) == b"1"
        assert in_resp3(proxy, ["HOTKEYS"])[b"shards_missing"] == [1]


def test_commands_for_all_keys_work_with_shards_of_the_previous_release(make_sharded, releases):
    sharded = make_sharded(shards=0, proxy=True, fsync="no")
    for shard in (sharded.prepare(), sharded.prepare()):
        releases.found(shard, BEFORE_AUTOPILOT)
    wait_until(
        lambda: all(version(item, 0) == SUPPORTS[BEFORE_AUTOPILOT] for item in sharded.shards), "the release's version"
    )
    sharded.add(1)
    keys = sorted(sharded.key_in(shard).encode() for shard in (0, 1))

    def check(flush):
        for home in sharded.shards:
            with RaftKV(home.addresses) as client:
                sha = client.script_load("return redis.call('INCR', KEYS[1])")
                assert [client.evalsha(sha, 1, key) for key in keys] == [1, 1]
                assert client.script_exists(sha) == [True]
                assert (client.dbsize(), sorted(client.keys()), sorted(client.scan_iter())) == (2, keys, keys)
                assert parse_token(client.token().encode()).keys() == {0, 1}
                flush(client)
                assert client.dbsize() == 0

    check(RaftKV.flushall)
    releases.restart(sharded[0], 0, CURRENT)
    check(RaftKV.flushall)
    with sharded.connect_proxy() as proxy:
        check(lambda _client: proxy.request("FLUSHALL"))
