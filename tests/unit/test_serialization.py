"""Encoding without enough memory raises an exception instead of crashing the process."""

from __future__ import annotations

import subprocess
import sys

import pytest

UNDER_A_LIMIT = """
import resource, sys
from raftkv import serialization

limit = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize() + 2**23
resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
try:
    getattr(serialization, sys.argv[1])([bytes(100_000)] * 1000)
except MemoryError:
    sys.exit(3)
"""


@pytest.mark.native
@pytest.mark.parametrize("name", ["encode_msgpack", "encode_json"])
def test_a_result_that_does_not_fit_raises_memory_error(name):
    assert subprocess.run([sys.executable, "-c", UNDER_A_LIMIT, name], check=False, timeout=60).returncode == 3
