"""The HTTP API of every node shows the keys of all shards."""

from __future__ import annotations

import json
import re

import pytest

NAMES = sorted(f"name{number}" for number in range(40))


def test_every_node_serves_every_key(webs, key):
    name = key.decode()
    written = webs[0](f"POST /kv/{name}", {"value": "a"})
    assert written.status == 200
    for web in webs:
        read = web(f"GET /kv/{name}?consistency=at-least-{written.headers['Raft-Index']}")
        assert read.ok == {"value": "a"}
        assert read.headers["Raft-Index"].split(":")[0] == written.headers["Raft-Index"].split(":")[0]
        assert web("POST /preview", {"commands": [["GET", name]]}).ok["replies"] == ["a"]


def test_an_idempotency_key_moves_with_its_slot(sharded, webs, key):
    line, owner = f"POST /counters/{key.decode()}", sharded.owner(key)
    first = webs[0](line, {"by": 1}, idempotency_key=key.hex())
    assert first.headers["Raft-Index"].startswith(f"{owner}:")
    sharded.move_key(key, 1 - owner)
    for web in webs:
        again = web(line, {"by": 1}, idempotency_key=key.hex())
        assert (again.ok, again.headers["Idempotent-Replayed"]) == (first.ok, "true")
        assert again.headers["Raft-Index"].startswith(f"{1 - owner}:")


def test_listing_and_searching_cover_all_shards(webs):
    replies = webs[0]("POST /commands", {"commands": [*(["SET", name, "1"] for name in NAMES), ["DBSIZE"]]}).ok
    assert replies["replies"][-1] == len(NAMES)
    listed, cursor = [], "0"
    while cursor is not None:
        page = webs[1](f"GET /keys?count=7&cursor={cursor}").ok
        listed, cursor = listed + page["keys"], page["cursor"]
    assert sorted(listed) == NAMES
    found = webs[1]("POST /keys/search", {"count": 100}).ok
    assert sorted(info["key"] for info in found["keys"]) == NAMES


def test_a_stream_follows_a_key_on_another_shard(sharded, webs, other):
    name = sharded.key_in(1)
    with webs[0].connect() as connection:
        connection.request("POST", "/keys/events", json.dumps({"key": name}))
        events = (json.loads(line[6:]) for line in connection.getresponse() if line.startswith(b"data: "))
        assert next(events)["key"]["type"] == "none"
        other.request("SET", name, 1)
        assert next(event for event in events if event.get("changed"))["key"]["type"] == "string"
        assert any(event["counts"][0] == 1 for event in events if "counts" in event)


def test_compare_and_set(webs, key):
    body = {"commands": [["SET", key.decode(), "a"]], "expect": [{"command": ["GET", key.decode()], "reply": None}]}
    assert [web("POST /transaction", body).ok["applied"] for web in webs] == [True, False]


def test_batches_take_keys_of_several_shards(sharded, webs):
    names = [sharded.key_in(0), sharded.key_in(1)]
    written = webs[0]("POST /batch/set", {"items": [{"key": name, "value": name} for name in names]})
    assert re.fullmatch(r"0:\d+,1:\d+", token := written.headers["Raft-Index"])
    for web in webs:
        assert web(f"POST /batch/get?consistency=at-least-{token}", {"keys": names}).ok == {"values": names}
    assert webs[1]("POST /batch/delete", {"keys": [*names, "missing"]}).ok["deleted"] == 2


def test_transactions_take_keys_of_several_shards(sharded, webs):
    a, b = sharded.key_in(0), sharded.key_in(1)
    body = {"commands": [["INCR", a], ["INCR", b]], "expect": [{"command": ["GET", b], "reply": None}]}
    assert [web("POST /transaction", body).ok["applied"] for web in webs] == [True, False]
    commands = [["RENAMENX", a, b], ["DEL", a], ["MGET", a, b]]
    assert webs[0]("POST /commands", {"commands": commands, "atomic": True}).ok["replies"] == [0, 1, [None, "1"]]


@pytest.mark.parametrize("first", [0, 1])
def test_an_idempotency_key_across_shards_moves_with_the_first_key(sharded, webs, proxy, first):
    names, once = [sharded.key_in(first, "once"), sharded.key_in(1 - first, "once")], f"across{first}"

    def delete(web):
        proxy.request("MSET", names[0], 1, names[1], 1)
        response = web("POST /batch/delete", {"keys": names}, idempotency_key=once)
        return response.ok["deleted"], response.headers.get("Idempotent-Replayed"), proxy.request("EXISTS", *names)

    assert delete(webs[0]) == (2, None, 0)
    assert delete(webs[1]) == (2, "true", 2)
    for name in names:
        sharded.move_key(name, 1 - sharded.owner(name))
        assert [delete(web) for web in webs] == [(2, "true", 2)] * 2
    assert webs[0]("POST /batch/delete", {"keys": [*names, "more"]}, idempotency_key=once).refused[1] == "REUSED"


def test_raft_once_without_commands_finds_a_result_across_shards(sharded, proxy):
    def once(name, *keys):
        proxy.request("MULTI")
        for key in keys:
            proxy.request("INCR", key)
        return proxy.call("RAFT.ONCE", name, "fingerprint")

    index, *result = once("looked up", sharded.key_in(1), sharded.key_in(0))
    assert result == [0, [1, 1]]
    assert once("looked up") == [index, 1, [1, 1]]
    assert once("unknown") is None


def test_the_consoles_other_routes_work_on_any_shard(webs):
    for line in ("GET /cluster", "GET /whoami", "GET /history"):
        assert [web(line).status for web in webs] == [200, 200], line
