"""Generated Lua programs give the same results on x86-64, with and without FMA, and on ARM."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from raftkv.versions import LATEST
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


@pytest.mark.parametrize(
    ("fix", "kind"),
    [
        ("unfused remainder", "remainder"),
        ("unfolded constants", "constants"),
        ("sign of NaN", "special values"),
        ("bounds of variables", "variables"),
        ("integer arguments", "library call"),
        ("integer formats", "format"),
        ("serials as keys", "object keys"),
    ],
)
def test_arm_differs_without_a_fix(scripts, arm_python, fix, kind):
    assert kinds_that_differ({kind: scripts[kind]}, LATEST, arm_python, {"PYTHONPATH": ""}, reverted=fix)


@pytest.mark.parametrize(("fix", "kind"), [("correct rounding", "power"), ("exact distances", "distance")])
def test_a_processor_without_fma_differs_only_without_a_fix(fix, kind):
    if "fma" not in Path("/proc/cpuinfo").read_text().split():
        pytest.skip("this processor has no FMA")
    scripts = {kind: programs(kind, COUNT)}
    assert not kinds_that_differ(scripts, LATEST, sys.executable, WITHOUT_FMA)
    assert kinds_that_differ(scripts, LATEST, sys.executable, WITHOUT_FMA, reverted=fix)
