"""Deadlines that pass between the writes and the merge."""

import pytest

from raftkv.branches.table import Branches
from raftkv.machine import expiry
from raftkv.versions import V9
from tests.unit.branches.test_commands import CREATE, MERGE, branched, changes, counts
from tests.unit.history.command_node import Node, error_of

FIELDS = ["HSET k a 1", "HSETEX k PX 500 FIELDS 1 f 1"]


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("before", "writes"),
    [
        (["SET k 1 PX 500"], ["PEXPIRE k 9000", "DEL k"]),
        (["SET k 1 PX 500"], ["PERSIST k", "GETDEL k"]),
        (FIELDS, ["HPERSIST k FIELDS 1 f", "HDEL k f"]),
        (FIELDS, ["HPEXPIRE k 9000 FIELDS 1 f", "HDEL k f"]),
        (FIELDS[1:], ["SET k 1", "DEL k"]),
    ],
)
def test_a_conflict_outlasts_the_deadline(before, writes, order):
    node = branched(before, *([write] for write in writes[::order]))
    for after_ms in (0, 1000):
        assert error_of(node.write(MERGE, after_ms=after_ms)).startswith("CONFLICT")
    node.write(f"{MERGE} THEIRS")
    assert node.read("DUMP k") == node.read("DUMP k", database=15)


def test_a_log_of_version_9_still_merges_the_key():
    node = Node()
    node.apply("SET k 1 PX 500", CREATE, "DEL k", version=V9)
    node.write("PERSIST k", database=15, version=V9)
    assert node.write(MERGE, after_ms=1000, version=V9) == counts(added=1)


def test_expired_fields_are_no_write_whenever_a_replica_restarted():
    nodes = [branched([*FIELDS, "HSETEX k PX 9000 FIELDS 1 g 1"]) for _ in range(2)]
    for node in nodes:
        node.write("DBSIZE", after_ms=1000)
        assert Branches.find(node.machine.keyspace).info()["written_keys"] == 0
    nodes[0].restart()
    for node in nodes:
        node.write("HSET k f 2", database=15)
        assert changes(node) == {"k": "changed"}
    assert nodes[0].machine.digest() == nodes[1].machine.digest()


def test_a_field_that_expired_before_the_upgrade_is_no_conflict():
    node = Node()
    node.apply(*FIELDS, CREATE, "HPERSIST k FIELDS 1 f", version=V9)
    node.write("DBSIZE", after_ms=1000, version=V9)
    assert node.write(MERGE) == counts()


def test_a_change_that_has_expired_does_not_delete_the_next_key_of_that_name():
    node = branched(["SET hits 1 PX 500"], ["INCR hits"])
    node.write("SET hits 7", after_ms=1000)
    assert Branches.find(node.machine.keyspace).memory_bytes == 0
    assert node.apply(f"{MERGE} THEIRS", "GET hits") == [counts(), b"7"]


@pytest.mark.parametrize("before", ["SET k 1 PX 500", FIELDS[1]])
def test_deleting_a_key_that_awaits_expiry_is_no_write(monkeypatch, before):
    node = branched([before], ["INCR k" if before.startswith("SET") else "HINCRBY k f 1"])
    monkeypatch.setattr(expiry.Expiry, "before", lambda *_: 0)
    assert node.write("DEL k", database=15, after_ms=1000) == 0
    node.write("SET k 7")
    assert node.apply(MERGE, "GET k") == [counts(), b"7"]
