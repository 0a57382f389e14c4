"""Runs the time series tests of redis-py's source distribution against a node."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.integration.conftest import wait_for_version
from tests.integration.frameworks.installing import redis_py_source

pytestmark = pytest.mark.soak

DIFFERENCES = {"test_uncompressed"}
"""The tests that fail because of a difference that docs/reference/data-types.md lists."""
PASSED_MIN = 69
AS_REDIS_8_8 = """
import pytest, redis
info = redis.Redis.info
redis.Redis.info = lambda *args: info(*args) | {"redis_version": "8.8.0"}
raise SystemExit(pytest.main())
"""
"""Runs pytest without skipping the tests for NaN and multiple aggregators, which are newer than the reported version."""


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_suite(make_cluster, protocol):
    source, cluster = redis_py_source(), make_cluster(1, cluster_enabled="no")
    wait_for_version(cluster)
    url = f"redis://{cluster.addresses[0]}/0"
    options = f"--redis-url={url}", f"--redis-mod-url={url}", f"--protocol={protocol}", "-q", "-rfE", "--tb=short"
    args = [sys.executable, "-c", AS_REDIS_8_8, "tests/test_timeseries.py", *options]
    output = subprocess.run(args, cwd=source, capture_output=True, text=True, timeout=300, check=False).stdout
    print(output)
    assert set(re.findall(r"^(?:FAILED|ERROR) \S+::(\w+)", output, re.MULTILINE)) == DIFFERENCES
    assert int(re.findall(r"(\d+) passed", output)[-1]) >= PASSED_MIN
