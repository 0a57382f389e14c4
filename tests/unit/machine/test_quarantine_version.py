"""Commands are aborted under every cluster version, so their quarantine can be cleared under every one."""

from __future__ import annotations

import pytest

from raftkv.errors import Position
from raftkv.machine.batch import encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.quarantine import clear_group
from raftkv.machine.required_versions import group_requirement
from raftkv.versions import V1, V3
from tests.unit.consensus.test_aborts import NOW, group


@pytest.mark.parametrize("version", [V1, V3])
def test_the_quarantine_is_cleared_while_the_version_is_held_back(version):
    machine = StateMachine()
    machine.apply(1, header(NOW, version) + encode_group(group("SET a 1")), [Position(0, 0)])
    assert group_requirement(clear_group()).version <= version
    assert machine.apply(2, header(NOW, version) + encode_group(clear_group())) == [1]
    assert (machine.quarantine.strikes, machine.cluster_version) == ({}, version)
