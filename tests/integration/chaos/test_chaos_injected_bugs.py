"""The checkers of chaos runs detect bugs that are injected into a real cluster."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace

import pytest

from chaos.checkers.models import check_history
from chaos.history import Recorder
from chaos.patches import check_replacement
from chaos.run.bug_detection import detect, evidence_of, run_scenario
from chaos.run.injected_bugs import INJECTED_BUGS
from tests.repetition import scaled

SCENARIOS = {
    (bug.workload, bug.nemesis, bug.tier, bug.features, *bug.settings): name for name, bug in INJECTED_BUGS.items()
}
"""The name of one bug for each distinct scenario."""


@pytest.mark.parametrize("name", INJECTED_BUGS)
def test_injected_bug_still_applies_to_the_product(name):
    for replacement in INJECTED_BUGS[name].replacements:
        check_replacement(*replacement)


@pytest.mark.parametrize("name", ["ignores-watch", "slices-transactions"])
def test_injected_bug_is_detected(name, tmp_path, monkeypatch):
    """These bugs show within the first writes, so several short runs are cheaper than one of the usual length."""
    monkeypatch.setitem(INJECTED_BUGS, name, replace(INJECTED_BUGS[name], seconds=0.3, runs=20))
    assert detect(name, tmp_path).reason


@pytest.mark.parametrize("name", ["txn-defers-write", "txn-applies-aborted"])
def test_anomalies_of_an_injected_bug_are_named(name, tmp_path, monkeypatch):
    monkeypatch.setitem(INJECTED_BUGS, name, replace(INJECTED_BUGS[name], seconds=2.0, runs=20))
    reason = detect(name, tmp_path).reason
    assert [anomaly for anomaly in INJECTED_BUGS[name].anomalies if f"{anomaly} (" not in reason] == []


def test_bug_is_not_detected_unless_all_its_anomalies_are_named():
    def evidence(**counts):
        found = {"checks": [{"name": "txn", "verdict": "refuted", "anomalies": counts}]}
        return evidence_of(INJECTED_BUGS["txn-defers-write"], found)

    assert evidence(G1b=1, G0=2, G1c=3) == "G1b (1), G0 (2), G1c (3)"
    assert evidence(G1a=1, G0=2, G1c=3) == ""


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
@pytest.mark.parametrize("name", INJECTED_BUGS)
def test_every_injected_bug_is_detected(name, tmp_path):
    assert detect(name, tmp_path).reason


@pytest.mark.soak
def test_the_command_reports_a_detected_bug(tmp_path):
    args = [sys.executable, "-m", "raftkv", "chaos", "plants", "--name", "ignores-watch", "--runs", str(tmp_path)]
    done = subprocess.run(args, capture_output=True, text=True, check=False)
    assert (done.returncode, "1 of 1 were caught" in done.stdout) == (0, True), done.stdout + done.stderr


@pytest.mark.soak
@pytest.mark.parametrize("name", SCENARIOS.values())
def test_scenario_without_the_injected_bug_is_valid(name, tmp_path):
    bug = INJECTED_BUGS[name]
    found = run_scenario(replace(bug, seconds=bug.seconds if bug.tier else min(bug.seconds, scaled(4))), 1, tmp_path)
    assert found["verdict"] == "ok", found["checks"]
