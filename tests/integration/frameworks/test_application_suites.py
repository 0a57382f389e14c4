"""The test suites of RQ, django-cacheops and dramatiq pass on three shards whatever they pass on Redis."""

from __future__ import annotations

import pytest

from tests.differential.oracles import REDIS_8
from tests.integration.frameworks.suites import SUITES, run

pytestmark = [pytest.mark.soak, REDIS_8.required]

RACES = {
    # These expect an order of jobs that only sleeps enforce, and fail on Redis too if the machine is busy.
    "tests.test_job_dependency.TestJobDependency.test_execution_order_with_dual_dependency",
    "tests.test_job_dependency.TestJobDependency.test_execution_order_with_sole_dependency",
    # These give a worker 250 and 100 ms for dozens of commands.
    "tests.test_commands.TestCommands.test_kill_horse_command",
    "tests.test_commands.TestCommands.test_stop_execution_command",
    # This expects a TTL to be unchanged several commands later.
    "tests.test_scheduler.TestScheduler.test_heartbeat",
}
"""RQ's tests whose result depends on the speed of the machine."""


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", SUITES)
def test_what_passes_on_redis_passes_on_shards(name, tmp_path):
    expected = {test for test, passed in run(name, "redis", tmp_path / "redis").items() if passed} - RACES
    assert len(expected) >= SUITES[name].passed_min
    on_shards = run(name, "shards", tmp_path / "shards")
    assert {test for test in expected if not on_shards.get(test)} == set()
