"""A branch leaves the empty databases of applications alone."""

import pytest

from raftkv.machine.database_use import DATABASE_USE, claim_group
from raftkv.versions import V9
from tests.unit.branches.test_commands import CREATE, DROP, MERGE, branched
from tests.unit.history.command_node import Node, error_of


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("database", "commands"),
    [
        (15, ["RPUSH q job", "LPOP q"]),
        (15, ["SET k 1 PX 1"]),
        (0, ["SET k 1", "MOVE k 15", "FLUSHALL"]),
        (0, ["SET k 1", "SWAPDB 0 15", "SWAPDB 0 15"]),
        (15, ["SWAPDB 14 15", "SET k 1", "DEL k"]),
    ],
)
def test_a_database_that_held_keys_is_taken_only_on_request(database, commands, restarts):
    node = Node(CREATE, DROP)
    if restarts:
        node.restart()
    node.apply(*commands, database=database)
    if restarts:
        node.restart()
    assert node.apply(CREATE, DROP, f"{CREATE} DB 15", DROP, CREATE) == [14, 1, 15, 1, 15]


def test_reads_and_the_writes_of_a_branch_are_no_use():
    node = branched(["SET k 1"], ["SET k 2"])
    node.restart()
    node.apply_group(claim_group(b"lagging", [15]))
    node.apply(DROP, "GET k", "DEL k", "FLUSHDB", database=15)
    assert node.write(CREATE) == 15


def test_a_claim_holds_until_its_node_withdraws_it():
    node = Node()
    node.apply_group(claim_group(b"n1", [14, 15]))
    node.apply_group(claim_group(b"n2", [15]))
    node.restart()
    assert node.apply(CREATE, DROP) == [13, 1]
    node.apply_group(claim_group(b"n1", []))
    assert node.write(CREATE) == 14


def test_use_is_recorded_from_the_upgrade_on():
    node = Node()
    node.apply("SET k 1", "DEL k", database=15, version=V9)
    assert node.apply(CREATE, DROP, "SET k 1", "MOVE k 15", version=V9)[0] == 15
    assert node.machine.components[DATABASE_USE].packed() == b""
    assert node.apply("FLUSHALL", CREATE) == ["OK", 14]


def test_a_conditional_drop_keeps_unmerged_writes():
    node, drop = branched(in_branch=["SET k 1"]), f"{DROP} IFUNCHANGED"
    assert error_of(node.write(drop)).startswith("CONFLICT")
    assert node.apply(MERGE, drop)[1] == 1
    assert "wrong number of arguments" in error_of(Node().write(drop, version=V9))
