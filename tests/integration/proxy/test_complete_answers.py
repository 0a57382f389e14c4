"""The shell and the Python client see all shards and all entries, whatever their user and read mode."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.cluster import wait_until
from raftkv.admin.resp import encode
from raftkv.client import RaftKV


@pytest.fixture
def login(proxy):
    proxy.request("ACL", "SETUSER", "reader", "on", ">word", "~*", "&*", "-@all", "+subscribe", "+xread")
    yield {"username": "reader", "password": "word"}
    proxy.request("ACL", "DELUSER", "reader")


def test_a_subscriber_needs_no_other_right_for_the_events_of_all_shards(sharded, proxy, login):
    proxy.request("CONFIG", "SET", "notify-keyspace-events", "E$")
    try:
        with RaftKV(sharded[0].addresses, **login) as db, db.pubsub(ignore_subscribe_messages=True) as subscriber:
            subscriber.subscribe("__keyevent@0__:set")
            for shard in (0, 1):
                with sharded.connect(shard) as node:
                    wait_until(lambda: b" sub=1 " in node.request("CLIENT", "LIST"), "the subscription")
                proxy.request("SET", key := sharded.key_in(shard).encode(), 1)
                assert wait_until(lambda: subscriber.get_message(timeout=1), "an event")["data"] == key
    finally:
        proxy.request("CONFIG", "SET", "notify-keyspace-events", "default")


@pytest.mark.parametrize("way", ["proxy", "client", "local", "restricted", "pipeline"])
def test_a_resent_xread_gets_the_entry_that_was_added_meanwhile(sharded, proxy, login, way):
    key, options = sharded.key_in(1), {"local": {"reads": "local"}, "restricted": login}.get(way, {})
    proxy.request("XADD", key, "1-1", "field", "old")
    with ThreadPoolExecutor() as pool, RaftKV(sharded[0].addresses, **options) as db, sharded.connect(1) as node:
        if way == "pipeline":
            pipeline = db.pipeline(transaction=False).xadd(key, {"field": "old"}, id="2-1")
            reading = pool.submit(pipeline.xread({key: "$"}, block=10_000).execute)
        else:
            call = proxy.request if way == "proxy" else db.execute
            reading = pool.submit(call, "XREAD", "BLOCK", 10_000, "STREAMS", key, "$")
        blocked = wait_until(lambda: re.search(rb"(?m)^id=(\d+) .* flags=b ", node.request("CLIENT", "LIST")), "XREAD")
        node.send(encode(("CLIENT", "KILL", "ID", blocked[1])) + encode(("XADD", key, "3-1", "field", "new")))
        assert [node.read(), node.read()] == [1, b"3-1"]
        assert re.findall("old|new", str(reading.result())) == ["new"]
