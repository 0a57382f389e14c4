"""The memory sweep builds the values that it names, counts their bytes, and measures the worst again."""

import pytest

from benchmarks.value_sizes import KEY, TYPES, WAYS, Case, allocated_here, cases, suspects
from tests.unit.commands.json_nodes import Node


@pytest.mark.parametrize("name", TYPES)
def test_each_way_builds_the_stated_size(name):
    for case in (case for way in WAYS for case in cases(name, way) if (case.elements, case.size) == ("numbers", 10)):
        node = Node()
        for step in case.steps(node):
            assert not any(isinstance(reply, Exception) for reply in node.apply(*step)), case
        assert len(node.machine.keyspace[0].raw(KEY)) == 10, case


def test_the_second_pass_takes_the_worst_of_each_way_and_of_each_value_near_the_goal():
    ratios = {("shrunk", 1): 1.9, ("shrunk", 10): 2.5, ("shrunk", 64): 1.2, ("stored", 1): 0.5, ("stored", 10): 0.4}
    found = suspects({Case("set", way, "numbers", size): ratio for (way, size), ratio in ratios.items()})
    assert [(case.way, case.size) for case in found] == [("shrunk", 1), ("shrunk", 10), ("stored", 1)]


def test_allocated_bytes_do_not_depend_on_earlier_cases():
    case = Case("string", "at once", "long text", 10)
    assert [allocated_here(case, 16) for _ in range(2)] == pytest.approx([3150, 3150], abs=150)
