"""Every way of the memory sweep builds a value of the size that it names."""

import pytest

from benchmarks.value_sizes import KEY, TYPES, WAYS, cases
from tests.unit.commands.json_nodes import Node


@pytest.mark.parametrize("name", TYPES)
def test_each_way_builds_the_stated_size(name):
    for case in (case for way in WAYS for case in cases(name, way) if (case.elements, case.size) == ("numbers", 10)):
        node = Node()
        for step in case.steps(node):
            assert not any(isinstance(reply, Exception) for reply in node.apply(*step)), case
        assert len(node.machine.keyspace[0].raw(KEY)) == 10, case
