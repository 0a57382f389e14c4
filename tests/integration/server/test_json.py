"""JSON documents in real clusters: redis-py, raftkv's clients, a Redis replica, kill -9 and backups."""

from __future__ import annotations

import asyncio
import shutil
import subprocess

import pytest
import redis

from raftkv.client import AsyncRaftKV, RaftKV
from tests.integration.cli.test_backup import address_flags, as_json, empty_cluster
from tests.integration.server.test_redis_replicas import caught_up, following

ADA = {"name": "Ada", "age": 36, "admin": False, "tags": ["x"]}
CALLS = (
    ("set", ("k", "$", ADA), True), ("set", ("k", "$", 1, True), None), ("get", ("k",), ADA), ("get", ("k", "$.age"), [36]),
    ("mset", ([("k", "$.age", 1), ("l", "$", [2])],), True), ("mget", (["k", "none"], ".age"), [1, None]),
    ("merge", ("k", "$", {"age": 2}), True), ("numincrby", ("k", "$.age", 0.5), [2.5]), ("nummultby", ("k", ".age", 2), 5),
    ("type", ("k", "$.age"), ["number"]), ("toggle", ("k", ".admin"), True), ("strappend", ("k", "!", "$.name"), [4]),
    ("strlen", ("k", "name"), 4), ("objkeys", ("k",), list(ADA)), ("objlen", ("k",), 4), ("arrappend", ("l", "$", 3, {}), [3]),
    ("arrinsert", ("l", ".", 0, 1), 4), ("arrindex", ("l", ".", 3), 2), ("arrpop", ("l",), {}), ("arrtrim", ("l", ".", 0, 1), 2),
    ("arrlen", ("l",), 2), ("resp", ("l",), ["[", 1, 2]), ("debug", ("MEMORY", "none"), 0), ("clear", ("l",), 1),
    ("forget", ("l",), 1), ("delete", ("k",), 1),
)  # fmt: skip


@pytest.mark.filterwarnings("ignore:Call to deprecated nummultby")
@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_works_unchanged(shared_cluster, protocol):
    with redis.Redis(
        port=shared_cluster.ports[shared_cluster.follower()], protocol=protocol, decode_responses=True
    ) as client:
        for name, arguments, result in CALLS:
            wrapped = protocol == 3 and name in ("type", "nummultby")
            assert getattr(client.json(), name)(*arguments) == ([result] if wrapped else result), name


def test_raftkv_clients_return_the_same_results(shared_cluster):
    results = [result for _, _, result in CALLS]
    with RaftKV(shared_cluster.addresses, decode_responses=True) as db:
        assert [getattr(db.json(), name)(*arguments) for name, arguments, _ in CALLS] == results
        pipeline = db.json().pipeline()
        for name, arguments, _ in CALLS:
            getattr(pipeline, name)(*arguments)
        assert pipeline.execute() == results

    async def awaited():
        async with AsyncRaftKV(shared_cluster.addresses, decode_responses=True) as db:
            return [await getattr(db.json(), name)(*arguments) for name, arguments, _ in CALLS]

    assert asyncio.run(awaited()) == results


def test_the_calls_of_diskdb_and_volt_and_a_watch(shared_cluster):
    with RaftKV(shared_cluster.addresses) as db, db.changes("k", after=db.token()) as changes:
        assert db.json_set("k", "$", ADA)
        assert [db.json_get("k", path) for path in ("$", "$.tags", "$.name", "$.none")] == [ADA, ["x"], "Ada", None]
        assert (db.json_del("k", "$.tags"), db.set_json("k", [0]), db.get_json("k"), db.get_json("l")) == (
            1,
            True,
            [0],
            None,
        )
        first = next(iter(changes))
        assert (first.cause, first.type) == ("json.set", "ReJSON-RL")


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
def test_redis_replica_gets_strings_and_an_rdb_keeps_documents(shared_cluster, tmp_path, wait_until):
    port, file = shared_cluster.ports[0], tmp_path / "saved.rdb"
    with redis.Redis(port=port) as node:
        node.json().set("before", "$", [1])
        with following(tmp_path, port) as copy:
            wait_until(lambda: caught_up(node), "the first copy")
            node.json().set("after", "$", [2])
            wait_until(lambda: copy.mget("before", "after") == [b"[1]", b"[2]"], "both documents")
        subprocess.run(["redis-cli", "-p", str(port), "--rdb", file], check=True, capture_output=True)
        assert b"2 keys read" in subprocess.run(["redis-check-rdb", file], check=True, capture_output=True).stdout
        node.flushall()
        assert as_json("import", file, "--to", shared_cluster.addresses[0])["types"] == {"ReJSON-RL": 2}
        assert node.json().mget(["before", "after"], ".") == [[1], [2]]


def test_documents_and_indexes_survive_a_full_restart_and_a_restore(make_cluster, tmp_path):
    def check(addresses):
        with RaftKV(addresses, decode_responses=True) as db:
            assert db.json().find("users", "$.age > 30", limit=3, path=".age") == {
                "users:1": 51,
                "users:33": 33,
                "users:34": 34,
            }
            assert db.json().explain("users", "$.age > 30") == {
                "indexes": ["$.age"],
                "documents": 38,
                "examined": 8,
                "found": 8,
            }
            assert db.json().count("users", "$.age") == db.json().index_list()[0]["entries"] == 38

    cluster = make_cluster()
    with RaftKV(cluster.addresses) as db, redis.Redis(port=cluster.ports[0]) as plain:
        assert db.json().index_add("users", "$.age")
        db.json().mset([(f"users:{age}", "$", {"age": age, "text": "x" * 50 * age}) for age in range(40)])
        plain.get("any")  # the node has applied it all
        plain.save()
        db.json().numincrby("users:1", "$.age", 50)
        plain.pipeline(transaction=False).set("users:31", "text").delete("users:32").execute()
    cluster.kill(0, 1, 2)
    cluster.start_all()
    cluster.wait_ready()
    check(cluster.addresses)
    cluster.wait_converged()
    as_json("backup", *address_flags(cluster, 0), "-o", tmp_path / "backup")
    new = empty_cluster(make_cluster, 1)
    new.extra_args[0] = [
        "--cluster-id",
        as_json("restore", tmp_path / "backup", "--data", new.members[0].data, "--id", "n1")["cluster_id"],
    ]
    new.start_all()
    new.wait_ready()
    check(new.addresses)
