"""The benchmark of complexities covers the whole command table, and its rows work. Nothing is timed here."""

from __future__ import annotations

import re

import pytest

from benchmarks.complexity import Replica, rows_of
from benchmarks.complexity_rows import DATA_SETS, EXEMPT
from benchmarks.stalls import heavy_rows
from raftkv.commands.registry import all_commands

ROWS = [row for data in DATA_SETS for row in rows_of(data)]
BOUNDED = re.compile(
    r"^O\((1|log N)\)( for [^,]*)?$|[Ff]or each (item|id|value|member|argument|sample)|named|requested|N keys$"
)
"""A complexity that grows with the arguments at most."""
GROWS_WITH_OTHER_THINGS = re.compile(
    r"(BF|CF|BRANCH|HISTORY|HOOK|SCHEMA|TDIGEST)\..*|(FUNCTION|SCRIPT) .*|(EVAL|FCALL|MSET|BZPOP).*|APPEND|DELETE|DELIFEQ"
    r"|EXISTS|FT\.(EXPLAIN.*|M?GET|INFO|SYN.*|_LIST)|GEOHASH|GEOPOS|JSON\.(ARRAPPEND|INDEX LIST|STR.*)|MDEL|MGET|TOUCH"
    r"|OBJECT ENCODING|PFADD|PFDEBUG|SWAPDB|TOPK\.RESERVE|TS\.(ADD|..CRBY|MGET|QUERYINDEX)|VADD|VEMB|XINFO [CG].*|ZREM"
)
"""The commands whose cost follows their arguments, or something that the data sets have few of, such as branches."""


def test_every_data_command_has_a_row_or_is_exempt():
    declared = {
        command.full_name
        for top in all_commands()
        for command in top.subcommands.values() or [top]
        if command.scope == "data" and command.function.__module__.startswith("raftkv.")
    }
    assert {row.command.full_name for row in ROWS} == declared - EXEMPT.keys()
    assert EXEMPT.keys() <= declared


def test_every_command_that_grows_with_its_data_has_a_heavy_row():
    heavy = {row.command.full_name for data in DATA_SETS for row in heavy_rows(data)}
    growing = {row.command.full_name for row in ROWS if not BOUNDED.search(row.command.complexity)}
    assert [name for name in growing - heavy if not GROWS_WITH_OTHER_THINGS.fullmatch(name)] == []


def test_no_row_may_grow_more_than_its_command_declares():
    sublinear = re.compile(r"O\((1|log N)\)( for [^,]*)?")
    assert [row.text for row in ROWS if row.is_linear and sublinear.fullmatch(row.command.complexity)] == []


@pytest.mark.parametrize("data", DATA_SETS, ids=lambda data: rows_of(data)[0].command.name)
def test_every_row_succeeds(data):
    replica = Replica(data, 50, limited=True)
    for row in rows_of(data):
        replica.microseconds(row, calls=2)
