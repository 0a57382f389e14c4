"""Runs the vector set tests of redis-py's source distribution against a node."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.integration.conftest import wait_for_version
from tests.integration.frameworks.installing import redis_py_source

pytestmark = pytest.mark.soak

DIFFERENCES = {
    "test_add_elem_reduced_dim",
    "test_add_elem_with_numlinks",
    "test_vdim",
    "test_vinfo",
    "test_vlinks",
    "test_vset_commands_without_decoding_responces",
}
"""The tests that need REDUCE, VLINKS or the height of the graph (see docs/reference/search.md)."""
PASSED_MIN = 50


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_suite(make_cluster, protocol):
    source, cluster = redis_py_source(), make_cluster(1, cluster_enabled="no")
    wait_for_version(cluster)
    url = f"redis://{cluster.addresses[0]}/0"
    options = f"--redis-url={url}", f"--redis-mod-url={url}", f"--protocol={protocol}", "-q", "-rfE", "--tb=line"
    args = [sys.executable, "-m", "pytest", "tests/test_vsets.py", *options]
    if protocol == 3:  # this case expects the client's default protocol, and also fails against Redis 8.8
        args.append("--deselect=tests/test_vsets.py::test_vadd_vrem_vsetattr_reply_types[default]")
    output = subprocess.run(args, cwd=source, capture_output=True, text=True, timeout=300, check=False).stdout
    print(output)
    assert set(re.findall(r"^(?:FAILED|ERROR) \S+::(\w+)", output, re.MULTILINE)) == DIFFERENCES
    assert int(re.findall(r"(\d+) passed", output)[-1]) >= PASSED_MIN
