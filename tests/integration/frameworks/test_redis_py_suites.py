"""Runs the tests of Redis's modules from redis-py's source distribution against a node."""

from __future__ import annotations

import re
import subprocess
import sys
from typing import NamedTuple

import pytest

from tests.integration.conftest import wait_for_version
from tests.integration.frameworks.installing import redis_py_source

pytestmark = pytest.mark.soak

AS_REDIS_8_8 = """
import pytest, redis
info = redis.Redis.info
redis.Redis.info = lambda *args: info(*args) | {"redis_version": "8.8.0"}
raise SystemExit(pytest.main())
"""
"""Runs pytest without skipping the tests for NaN and multiple aggregators, which are newer than the reported version."""


class Suite(NamedTuple):
    passed_min: int
    differences: str = ""
    """The tests that fail because of a difference that docs/reference/ lists."""
    runner: tuple[str, ...] = ("-m", "pytest")
    protocols: tuple[int | None, ...] = (2, 3)
    """None is the client's default, which reads RESP3 into the shapes of RESP2."""


SUITES = {
    "bloom": Suite(25),
    "timeseries": Suite(69, "uncompressed", ("-c", AS_REDIS_8_8)),
    # These need REDUCE, VLINKS or the height of the graph.
    "vsets": Suite(
        50, "add_elem_reduced_dim add_elem_with_numlinks vdim vinfo vlinks vset_commands_without_decoding_responces"
    ),
    "search": Suite(
        140,
        # Unsupported features
        "auto_complete spell_check spellcheck_resp3_bytes_keys dict_operations phonetic_matcher skip_initial_scan "
        "synupdate search_chinese_tokenization dialect_config parsed_commands_execute_in_pipeline "
        # A timeout that FT.DEBUG forces
        "search_query_with_timeout "
        # Ties in the order of insertion
        "aggregations_groupby hybrid_search_query_with_vsim_knn hybrid_search_query_with_combine "
        "hybrid_search_query_with_load hybrid_search_query_with_load_and_apply "
        # The execution time of a query in the log
        "hybrid_search_query_with_pipeline",
        protocols=(2, None),
    ),
}
DESELECTED = (
    "tests/test_vsets.py::test_vadd_vrem_vsetattr_reply_types[default]",  # fails against Redis 8.8 too, in RESP3
    "tests/test_search.py::TestAggregations::test_aggregations_hybrid_scoring",  # needs a plugin for coroutines
)


@pytest.mark.parametrize(("name", "protocol"), [(name, each) for name in SUITES for each in SUITES[name].protocols])
def test_redis_py_suite(make_cluster, name, protocol):
    suite, source, cluster = SUITES[name], redis_py_source(), make_cluster(1, cluster_enabled="no")
    wait_for_version(cluster)
    url = f"redis://{cluster.addresses[0]}/0"
    options = f"--redis-url={url}", f"--redis-mod-url={url}", "-q", "-rfE", "--tb=line"
    args = [sys.executable, *suite.runner, f"tests/test_{name}.py", *options, "--disable-warnings"]
    args += [f"--protocol={protocol}"] if protocol else []
    args += [f"--deselect={test}" for test in DESELECTED if protocol == 3 or "vsets" not in test]
    output = subprocess.run(args, cwd=source, capture_output=True, text=True, timeout=500, check=False).stdout
    print(output)
    assert set(re.findall(r"^(?:FAILED|ERROR) \S+::test_(\w+)", output, re.MULTILINE)) == set(suite.differences.split())
    assert int(re.findall(r"(\d+) passed", output)[-1]) >= suite.passed_min
