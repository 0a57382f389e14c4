"""Imports and exports on a cluster that holds more than keys."""

import json

import pytest
import redis

from tests.differential.oracles import REDIS_7
from tests.forks import FORKS
from tests.integration.migration.test_live_migration import LIBRARY, address, do, follow, source

__all__ = ["follow", "source"]
pytestmark = pytest.mark.integration


def connect(cluster, database=0):
    return redis.Redis(port=cluster.ports[cluster.leader()], db=database)


def test_an_export_names_what_it_omits_and_what_redis_cannot_load(cluster, tmp_path):
    def export(*options):
        done = FORKS.run("export", str(tmp_path / "dump.rdb"), "--from", address(node), *options)
        assert done.returncode == 0, done.stderr
        return done.stdout

    with connect(cluster) as node:
        assert len(export().splitlines()) == 1
        node.function_load(LIBRARY % ("library", "function"))
        do(node, "BRANCH.CREATE b DB 9", "ACL SETUSER u on >secret ~* +@all -schema.list")
        do(node, "SCHEMA.SET s s:* {}", "HOOK.ADD h h:* AFTER function", "HISTORY.KEEP p:", database=2)
        do(node, "FT.CREATE i SCHEMA t TEXT", "JSON.INDEX ADD j $.a", database=3)
        do(node, "TS.ADD ts 1 1", "VADD v VALUES 1 1 a", "JSON.SET doc $ 1", "HSETEX f EX 999 FIELDS 1 a 1", "SET k 1")
        report = json.loads(export("--json"))
        assert {kind: item["names"] for kind, item in report["skipped"].items()} == {
            "user": ["u"],
            "link of a branch to its parent": ["'b' in database 9"],
            "schema": ["'s' in database 2"],
            "hook": ["'h' in database 2"],
            "history of a prefix": ["'p:' in database 2"],
            "search index": ["'i' in database 3"],
            "JSON index": ["'j' in database 3"],
        }
        assert sorted(item["names"] for item in report["unloadable"].values()) == [["doc"], ["f"], ["ts"], ["v"]]
        assert sorted(item["names"] for item in report["hidden"].values()) == [["ts"], ["v"]]
        assert report["bytes"] == (tmp_path / "dump.rdb").stat().st_size
        labels = sorted(line.partition(" 1 x ")[0] for line in export().splitlines() if line.startswith("REDIS"))
        assert labels == ["REDIS MAY REFUSE THE FILE for"] * 2 + ["REDIS WILL SKIP"] * 2
        assert "could not be listed: schema (NOPERM" in export("--user", "u", "--pass", "secret")


@REDIS_7.required
def test_a_live_import_keeps_its_state_in_an_unused_database(cluster, source, follow):
    def homes(*options):
        importer = follow(cluster, f"redis://{address(source)}", *options)
        importer.wait("following")
        importer.end()
        for number in range(16):
            with connect(cluster, number) as client:
                if client.keys("raftkv:*"):
                    yield number

    with connect(cluster) as node:
        do(node, "BRANCH.CREATE b DB 15")
        do(node, "SET application 1", database=14)
        do(node, "SCHEMA.SET s * {}", database=13)
        do(source, "MSET a 1 b 1", database=12)
        assert [*homes()] == [11]
        do(node, "BRANCH.DROP b")
        assert [*homes()] == [11]
        assert [*homes("--database", "12:1", "--state-database", "5")] == [5, 11]
