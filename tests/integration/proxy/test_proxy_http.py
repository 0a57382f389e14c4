"""The HTTP API of every node shows the keys of all shards."""

from __future__ import annotations

import json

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


def test_a_batch_over_several_slots_is_refused(webs):
    items = [{"key": name, "value": "1"} for name in ("a", "b")]
    for response in (webs[0]("POST /batch/set", {"items": items}), webs[0]("POST /batch/get", {"keys": ["a", "b"]})):
        assert response.refused == (400, "CROSSSLOT")
        assert "hash tag" in response.problem["detail"]
    assert webs[1]("POST /batch/set", {"items": [{"key": f"{{a}}{n}", "value": "1"} for n in (1, 2)]}).status == 200


def test_the_consoles_other_routes_work_on_any_shard(webs):
    for line in ("GET /cluster", "GET /whoami", "GET /history"):
        assert [web(line).status for web in webs] == [200, 200], line
