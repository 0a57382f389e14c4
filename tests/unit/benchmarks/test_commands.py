"""The rows and figures of the benchmark of CPU time per command."""

from __future__ import annotations

from itertools import islice
from random import Random

from benchmarks.commands import ROWS, Cost, calls, data_set, figures
from benchmarks.goals import COMMAND_GOALS
from raftkv.errors import CommandError
from raftkv.machine.machine import StateMachine

SIZE = 100


def test_every_data_row_succeeds_on_the_data_set():
    rows = [row for row in ROWS if not row.startswith(("MULTI", "PUBLISH", "PING", "EVALSHA"))]
    lines = [*data_set(SIZE), *(line for row in rows for run in islice(calls(row, SIZE), 3) for line in run)]
    replies = StateMachine().read(0, [line.encode().split() for line in lines], 1000, Random(1))
    assert [line for line, reply in zip(lines, replies, strict=True) if isinstance(reply, CommandError)] == []


def test_every_goal_has_its_figure():
    found = figures([Cost(2, 1, 3, 1), Cost(8, 1, 12, 1)])
    assert [round(goal.ratio(found), 6) for goal in COMMAND_GOALS] == [4, 8, 6, 12, 1.5]
