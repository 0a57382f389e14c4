"""``raftkv dev --zones`` and ``--priorities``."""

from __future__ import annotations

import pytest

from raftkv.cli.dev import placement_flags
from raftkv.errors import ConfigError


def test_each_node_gets_its_own_values():
    assert placement_flags(2, "", "") == {}
    assert placement_flags(2, "a, b", "1,0") == {
        0: ["--zone=a", "--leader-priority=1"],
        1: ["--zone=b", "--leader-priority=0"],
    }


@pytest.mark.parametrize(
    ("zones", "priorities", "text"),
    [("a", "", "each of the 2 nodes"), ("a,b/c", "", "setting zone"), ("", "1,-1", "setting leader_priority")],
)
def test_bad_values_are_refused(zones, priorities, text):
    with pytest.raises(ConfigError, match=text):
        placement_flags(2, zones, priorities)
