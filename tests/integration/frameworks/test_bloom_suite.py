"""Runs the tests of the probabilistic types in redis-py's source distribution against a node."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.integration.conftest import wait_for_version
from tests.integration.frameworks.installing import redis_py_source

pytestmark = pytest.mark.soak


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_suite(make_cluster, protocol):
    source, cluster = redis_py_source(), make_cluster(1, cluster_enabled="no")
    wait_for_version(cluster)
    url = f"redis://{cluster.addresses[0]}/0"
    options = f"--redis-url={url}", f"--redis-mod-url={url}", f"--protocol={protocol}", "-q", "-rfE", "--tb=short"
    args = [sys.executable, "-m", "pytest", "tests/test_bloom.py", *options]
    output = subprocess.run(args, cwd=source, capture_output=True, text=True, timeout=300, check=False).stdout
    assert output.splitlines()[-1].startswith("25 passed"), output
