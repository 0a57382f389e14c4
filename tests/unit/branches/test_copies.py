"""A request pays for the values that it copies in several branches, whatever each replica really shares."""

from __future__ import annotations

import pytest

from raftkv.commands.request_memory import RequestMemory
from raftkv.errors import CommandError
from raftkv.machine.batch import TXN
from raftkv.machine.memory import ceiling_group, jobs_group
from raftkv.store.jobs import JobLimits
from raftkv.versions import V10
from tests.unit.history.command_node import error_of
from tests.unit.hooks.hook_node import Node
from tests.unit.machine.test_added_data import go_far_above
from tests.unit.machine.test_refusals import script

PART, BUDGET = "x" * 10_000, 1_000_000
VALUES = {
    "set": (["SADD", "k", *(f"{number}{PART}" for number in range(30))], "SADD k a"),
    "list": (["RPUSH", "k", *[PART] * 30], "RPOP k"),
    "unchanged hash": (["HSET", "k", "f", PART * 30], "HDEL k missing"),
    "string": (["SET", "k", PART * 30], "APPEND k a"),
    "document": (["JSON.SET", "k", "$", f'["{PART * 30}"]'], "JSON.ARRAPPEND k $ 1"),
}
"""A value of which three copies fit into the budget, and an edit. The first database has room outside it."""


def with_branches(fill, budget=BUDGET):
    node = Node(fill, *(f"BRANCH.CREATE b{number} DB {number}" for number in range(1, 6)))
    node.apply_group(ceiling_group(0, 50_000))
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, budget)))
    return node


def in_script(node, lines, **entry):
    return node.write(["EVAL", " ".join(f"redis.call{(*line.split(),)}" for line in lines), 1, "k"], **entry)


def in_transaction(node, lines, **entry):
    return node.apply(*lines, kind=TXN, **entry)


def in_databases(count, edit):
    return [line for number in range(count) for line in (f"SELECT {number}", edit, edit)]


ROUTES = pytest.mark.parametrize("run", [in_script, in_transaction])


@ROUTES
@pytest.mark.parametrize("name", VALUES)
@pytest.mark.parametrize("has_restarted", [False, True])
def test_edits_in_too_many_branches_are_rolled_back(run, name, has_restarted):
    fill, edit = VALUES[name]
    node = with_branches(fill)
    for number in range(6):  # now nothing is shared, so the fast path could run the edits
        node.write(edit, database=number)
    if has_restarted:
        node.restart()
    before = [node.read("DUMP k", database=number) for number in range(6)]
    assert "OOM this request needs more than" in error_of(run(node, in_databases(5, edit)))
    assert [node.read("DUMP k", database=number) for number in range(6)] == before
    assert not isinstance(run(node, in_databases(4, edit)), CommandError)
    assert not isinstance(run(node, in_databases(6, edit), version=V10), CommandError)


@ROUTES
def test_one_database_and_deletions_cost_nothing(run):
    node = with_branches(VALUES["set"][0], BUDGET // 10)
    for lines in in_databases(1, "SADD k a"), in_databases(6, "SCARD k"), in_databases(6, "DEL k"):
        assert not isinstance(run(node, lines), CommandError)


def test_a_script_that_begins_elsewhere_pays_only_from_its_second_database():
    node = with_branches(VALUES["set"][0])
    assert error_of(in_script(node, in_databases(5, "SADD k a"), database=9)).startswith("OOM this request")
    node = with_branches(VALUES["set"][0], BUDGET // 10)
    assert in_script(node, in_databases(1, "SADD k a"), database=9) is None


def test_a_branch_reserves_most_of_the_budget_for_copies():
    node, grow = Node(["SADD", "k", "a"]), script("return redis.call('SETRANGE', 'long', 40000000, 'x')")
    node.apply_group(ceiling_group(0, 50_000))
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, 128 << 20)))
    replies = node.apply(script("return 1"), "BRANCH.CREATE b", grow, "BRANCH.DROP b", grow)
    assert error_of(replies[2]).startswith("OOM this request needs more than 25")
    assert replies[4] == 40_000_001


def test_reads_get_little_once_copies_have_taken_the_spare_ram():
    assert [RequestMemory(128 << 20, -above << 20, False).limit >> 20 for above in (0, 70, 120)] == [128, 64, 12]


def test_a_copy_of_a_shared_value_must_fit_beside_the_copy_that_unshares_it():
    node = with_branches(VALUES["set"][0], BUDGET // 10)
    assert error_of(node.write("COPY k other")).startswith("OOM this request")
    node.write(VALUES["set"][0], database=8)
    assert node.write("COPY k other", database=8) == 1


def test_each_script_begins_anew():
    node = with_branches(VALUES["set"][0])
    edit = script("redis.call('SELECT', ARGV[1]) return redis.call('SADD', 'k', 1)")
    assert node.apply(*([*edit, number] for number in range(6))) == [1] * 6


@pytest.mark.parametrize(
    "steps",
    [["BRANCH.CREATE c#", "SADD k #"], ["BRANCH.CREATE c DB 9", "SADD k #", "BRANCH.DROP c"]],
    ids=["kept", "dropped"],
)
def test_a_new_branch_shares_a_value_again(steps):
    node = Node(["SADD", "k", PART * 300])
    node.apply_group(ceiling_group(0, 50_000))
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, 10 * BUDGET)))
    lines = [step.replace("#", str(number)) for number in range(4) for step in steps]
    assert "OOM this request needs more than" in error_of(in_transaction(node, lines))
    assert not isinstance(in_transaction(node, lines[: 2 * len(steps)]), CommandError)


def test_far_above_maxmemory_only_the_writes_that_copy_are_refused():
    node = with_branches(VALUES["set"][0])
    go_far_above(node)
    assert error_of(node.write("MOVE k 9")).startswith("OOM the data is so far above")
    lines = "EXPIRE k 99", "PERSIST k", "DEL k", "UNLINK k", "DELETE k", "MDEL k", "GETDEL k"
    assert not any(isinstance(reply, CommandError) for reply in node.apply(*lines))
