"""The checkers of chaos runs detect bugs that are injected into a real cluster."""

from __future__ import annotations

import subprocess
import sys
from unittest import mock

import pytest

from chaos.checkers.models import check_history
from chaos.history import Recorder
from chaos.run.bug_detection import detect, run_scenario
from chaos.run.injected_bugs import INJECTED_BUGS, inject


@pytest.mark.parametrize("name", INJECTED_BUGS)
def test_injected_bug_still_applies_to_the_product(name):
    try:
        inject(name)
    finally:
        mock.patch.stopall()


@pytest.mark.parametrize("name", ["ignores-watch", "slices-transactions"])
def test_injected_bug_is_detected(name, tmp_path):
    assert detect(name, tmp_path).reason


def test_resurrected_set_element_is_a_violation():
    def reasons(removed):
        recorder = Recorder()
        for action, argument, result in (("add", "x", None), ("remove", "x", removed), ("read", None, ["x"])):
            recorder.invoke(1, "cart", action, "k", argument).ok(result)
        return [
            violation.reason for finding in check_history(recorder.operations()) for violation in finding.violations
        ]

    assert reasons(removed=1) == ["'x' was removed, but is still present"]
    assert reasons(removed=0) == []


@pytest.mark.soak
def test_every_injected_bug_is_detected(tmp_path, capfd):
    args = [sys.executable, "-m", "raftkv", "chaos", "plants", "--runs", str(tmp_path)]
    done = subprocess.run(args, check=False)
    with capfd.disabled():
        print(f"\n{capfd.readouterr().out}")
    assert done.returncode == 0


@pytest.mark.soak
@pytest.mark.parametrize("name", INJECTED_BUGS)
def test_scenario_without_the_injected_bug_is_valid(name, tmp_path):
    found = run_scenario(INJECTED_BUGS[name], 1, tmp_path)
    assert found["verdict"] == "ok", found["checks"]
