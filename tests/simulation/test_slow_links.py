"""With 150 ms round trips at 20 Mbit/s, a new member catches up under load without an election."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.sim.profiles import PROFILES, ScheduledFault
from chaos.sim.simulation import Simulation, run_checked
from tests.repetition import soak_after


@pytest.mark.parametrize("seed", soak_after(1, range(1, 9)))
def test_a_new_member_gets_a_snapshot_and_is_promoted(seed):
    schedule = (ScheduledFault(seed, 5.0, "join"),)
    profile = replace(PROFILES["distant"], schedule=schedule, reserve=1, retain_bytes=0, storm_s=12.0)
    worlds = []
    result = run_checked(lambda: worlds.append(Simulation(seed, profile, 3)) or worlds[0], 0)
    assert not result.violation, "\n".join([result.violation, *result.tail[-60:]])
    assert result.installed
    assert not result.guards["flight_restarts"]
    assert [len(member.replica.core.voters) for member in worlds[0].members.values()] == [4] * 4
