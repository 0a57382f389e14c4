"""Generated Lua programs give the same results on x86-64, with and without FMA, and on ARM.

Cluster version 10 lacks each of the fixes, so it shows that the generator finds each fault.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from raftkv.versions import LATEST, V10
from tests.unit.scripting.arithmetic_programs import KINDS
from tests.unit.scripting.other_machine import SLOW_KINDS, WITHOUT_FMA, kinds_that_differ, programs

pytestmark = pytest.mark.soak

COUNT = 20 * int(os.environ.get("SOAK_SCALE", "1"))


@pytest.fixture(scope="module")
def scripts():
    return {kind: programs(kind, COUNT // 5 if kind in SLOW_KINDS else COUNT) for kind in KINDS}


@pytest.mark.parametrize("form", ["c", "python"])
def test_arm_agrees(scripts, arm_python, form):
    assert not kinds_that_differ(scripts, LATEST, arm_python, {"RAFTKV_FAST_PATH": form, "PYTHONPATH": ""})


def test_arm_differs_in_version_10(scripts, arm_python):
    expected = {"remainder", "constants", "special values", "library call", "format", "object keys"}
    assert kinds_that_differ(scripts, V10, arm_python, {"PYTHONPATH": ""}) >= expected


def test_a_processor_without_fma_differs_only_in_version_10():
    if "fma" not in Path("/proc/cpuinfo").read_text().split():
        pytest.skip("this processor has no FMA")
    scripts = {kind: programs(kind, COUNT) for kind in ("power", "distance")}
    assert not kinds_that_differ(scripts, LATEST, sys.executable, WITHOUT_FMA)
    assert kinds_that_differ(scripts, V10, sys.executable, WITHOUT_FMA) == set(scripts)
