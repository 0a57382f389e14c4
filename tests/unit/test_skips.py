"""In CI, every kind of skip fails unless it is listed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import skips

TESTS = """
import pytest

@pytest.fixture
def program():
    pytest.skip("helm is not installed")

def test_in_a_fixture(program): ...

@pytest.mark.skipif(True, reason="the C extension is not built")
def test_marked(): ...

def test_in_the_body():
    pytest.skip("no reason")

def test_listed():
    pytest.skip("the sanitizer keeps freed memory")

@pytest.mark.xfail
def test_expected_failure():
    assert False
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("ci", "fast_path", "summary"),
    [
        ("", "", "5 skipped, 1 xfailed"),
        ("true", "", "1 failed, 1 skipped, 1 xfailed, 3 errors"),
        ("true", "python", "1 failed, 2 skipped, 1 xfailed, 2 errors"),
    ],
)
def test_an_unlisted_skip_fails_in_ci(tmp_path, ci, fast_path, summary):
    (tmp_path / "test_functions.py").write_text(TESTS)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('absent_package')")
    env = os.environ | {"CI": ci, "RAFTKV_FAST_PATH": fast_path, "PYTHONPATH": str(Path(__file__).parents[2])}
    env |= {"PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.skips", "--continue-on-collection-errors"]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert done.stdout.splitlines()[-1].startswith(f"{summary} in "), done.stdout
    assert done.returncode == bool(ci)


def test_the_rule_applies_to_this_suite(pytestconfig):
    assert pytestconfig.pluginmanager.is_registered(skips)
