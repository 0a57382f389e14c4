"""The benchmark of complexities covers the whole command table, and its rows work. Nothing is timed here."""

from __future__ import annotations

import re

import pytest

from benchmarks.complexity import Replica, rows_of
from benchmarks.complexity_rows import DATA_SETS, EXEMPT
from raftkv.commands.registry import all_commands

ROWS = [row for data in DATA_SETS for row in rows_of(data)]


def test_every_data_command_has_a_row_or_is_exempt():
    declared = {
        command.full_name
        for top in all_commands()
        for command in top.subcommands.values() or [top]
        if command.scope == "data" and command.function.__module__.startswith("raftkv.")
    }
    assert {row.command.full_name for row in ROWS} == declared - EXEMPT.keys()
    assert EXEMPT.keys() <= declared


def test_no_row_may_grow_more_than_its_command_declares():
    sublinear = re.compile(r"O\((1|log N)\)( for [^,]*)?")
    assert [row.text for row in ROWS if row.is_linear and sublinear.fullmatch(row.command.complexity)] == []


@pytest.mark.parametrize("data", DATA_SETS, ids=lambda data: rows_of(data)[0].command.name)
def test_every_row_succeeds(data):
    replica = Replica(data, 50, limited=True)
    for row in rows_of(data):
        replica.microseconds(row, calls=2)
