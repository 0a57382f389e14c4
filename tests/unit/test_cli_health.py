"""The verdict of ``raftkv cluster status`` for states that are slow to reach with real nodes."""

from __future__ import annotations

import pytest

from raftkv.cli.health import Report, assess
from raftkv.cli.members import health_text
from tests.unit.test_cli_cluster import group, member

DEAD = member("n4", "learner", connected=0)
FOLLOWING = [member(name, lag=-1) for name in ("n1", "n2", "n3")]


def leader(*more, status=None, confirmed=True, memory_full=False, **fields):
    return Report("n1", "db1:1", group(*more, **fields), status or {}, memory_full, confirmed)


def follower(name, status=None, confirmed=False, **fields):
    return Report(name, f"{name}:1", group(members=FOLLOWING, **fields), status or {}, confirmed=confirmed)


@pytest.mark.parametrize(
    ("reports", "first"),
    [
        ([leader()], "healthy"),  # only the leader reaches the followers
        ([follower("n2", confirmed=True)], "healthy"),
        ([leader(confirmed=None)], "healthy"),
        ([leader(DEAD, DEAD, DEAD)], "degraded: learner n4 is down"),
        ([leader(member("n4", lag=5000))], "degraded: n4 is lagging: 5000 entries behind"),
        ([leader(), follower("n2", {"halted": "bad disk"})], "degraded: n2 is halted: bad disk"),
        ([leader(), follower("n2", leader_id="")], "degraded: n2 is disconnected"),
        ([leader(confirmed=False), follower("n2", confirmed=True, term=8, leader_id="n3")], "degraded: n1 is"),
        ([leader(confirmed=False)], "unavailable: leader n1 gets no confirmation"),
        ([follower("n2", leader_id="")], "unavailable: no leader"),
        ([leader(status={"apply_paused": "entry 9", "waiting_for": ["n3"]}, confirmed=False)], "unavailable: apply is"),
        ([leader(status={"alarms": ["n2 NOSPACE: 1 MB free"]})], "unavailable: writes that need disk space"),
        ([leader(memory_full=True)], "unavailable: writes that need memory"),
    ],
)
def test_verdict(reports, first):
    assert health_text(assess(reports)).startswith(first)
