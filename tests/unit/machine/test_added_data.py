"""Far above ``maxmemory``, every write that adds data is refused, although Redis' ``denyoom`` flag may be missing.

The calls are those of the complexity benchmark, which has one for every data command. Each argument is also made long.
"""

from __future__ import annotations

from itertools import starmap

import pytest

from benchmarks.complexity import rows_of
from benchmarks.complexity_rows import DATA_SETS, WORDS
from chaos.fuzz.calls import data_commands
from raftkv.commands.traits import never
from raftkv.machine.alarms import takes_space
from raftkv.machine.memory import ceiling_group, full_group, jobs_group
from raftkv.store.jobs import JobLimits
from raftkv.store.sizes import total_bytes
from tests.unit.history.command_node import error_of
from tests.unit.hooks.hook_node import Node

LONG, SPARE = "x" * 2000, 1 << 20
FURTHER = {
    "XNACK": ["XNACK x g FAIL IDS 1 1-1 FORCE"],
    **{name: [f"{name} h 9000000000 FIELDS 1 m1"] for name in ("HEXPIRE", "HEXPIREAT", "HPEXPIRE", "HPEXPIREAT")},
    "HGETEX": ["HGETEX h FIELDS 1 m1 EX 9"],
}
"""By command: calls that reach a case which its row does not."""


def go_far_above(node):
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, SPARE)))
    node.apply_group(ceiling_group(0, -SPARE))
    node.apply_group(full_group(full=True))


def data_bytes(node):
    return sum(sum(starmap(total_bytes, database.items())) for database in node.machine.keyspace.databases)


def words(text):
    return [WORDS.get(word, word) for word in text.replace("#", "1").replace("%", "99").split()]


def cases(data):
    """Yield the command, the preparing calls and the call."""
    for row in rows_of(data):
        if row.command.write and not takes_space(row.command) and row.command.group != "scripting":
            text, _, before = row.text.partition("<-")
            steps = [words(step) for step in before.split(";") if step.strip() not in {"", "REFILL"}]
            for call in map(words, [text, *FURTHER.get(row.command.name, ())]):
                yield row.command, steps, call
                for at in range(1, len(call)):
                    yield row.command, steps, [*call[:at], LONG, *call[at + 1 :]]


@pytest.mark.extended
def test_exactly_the_writes_that_can_add_data_declare_it():
    growing = set()
    for data in DATA_SETS:
        for command, steps, call in cases(data):
            node = Node()
            node.apply(*map(list, data.fill(3)), *steps)
            snapshot, before = [*node.machine.dump()], data_bytes(node)
            node.write(call)
            if data_bytes(node) > before:
                growing.add(command.full_name)
                node.machine.load(iter(snapshot))
                go_far_above(node)
                assert error_of(node.write(call)).startswith("OOM"), f"declare adds_data for {command.full_name}"
    declared = {command.full_name for command in data_commands() if command.adds_data is not never}
    assert growing == {*declared, "XREADGROUP"}  # which decides by the state of its group


def test_hgetex_is_refused_only_if_it_sets_a_ttl():
    node = Node("HSET h EX v")
    go_far_above(node)
    assert node.apply("HGETEX h FIELDS 1 EX", "HGETEX h PERSIST FIELDS 1 EX") == [[b"v"]] * 2
    assert error_of(node.write("HGETEX h FIELDS 1 EX px 9")).startswith("OOM the data is so far above")


@pytest.mark.parametrize("remedy", [["FLUSHDB"], ["HOOK.DEL log", "DEL k"]])
def test_a_node_can_be_emptied_although_a_hook_adds_data_for_each_deletion(remedy):
    node = Node("SET k v", "HOOK.ADD log k* AFTER log")
    go_far_above(node)
    assert "Delete keys, branches or hooks that write" in error_of(node.write("DEL k"))
    node.apply(*remedy)
    assert node.read("DBSIZE") == 0
