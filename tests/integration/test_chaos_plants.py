"""The checkers of chaos runs detect bugs that are injected into a real cluster."""

from __future__ import annotations

import subprocess
import sys
from unittest import mock

import pytest

from chaos.history import Recorder
from chaos.judges import judge
from chaos.run.planted import catch, judged
from chaos.run.plants import PLANTS, plant


@pytest.mark.parametrize("name", PLANTS)
def test_injected_bug_still_applies_to_the_product(name):
    try:
        plant(name)
    finally:
        mock.patch.stopall()


@pytest.mark.parametrize("name", ["ignores-watch", "slices-transactions"])
def test_injected_bug_is_detected(name, tmp_path):
    assert catch(name, tmp_path).said


def test_resurrected_set_element_is_a_violation():
    def said(removed):
        recorder = Recorder()
        for action, argument, result in (("add", "x", None), ("remove", "x", removed), ("read", None, ["x"])):
            recorder.invoke(1, "cart", action, "k", argument).ok(result)
        return [one.reason for finding in judge(recorder.operations()) for one in finding.violations]

    assert said(removed=1) == ["'x' was removed, but it is there"]
    assert said(removed=0) == []


@pytest.mark.soak
def test_every_injected_bug_is_detected(tmp_path, capfd):
    words = [sys.executable, "-m", "raftkv", "chaos", "plants", "--runs", str(tmp_path)]
    done = subprocess.run(words, check=False)
    with capfd.disabled():
        print(f"\n{capfd.readouterr().out}")
    assert done.returncode == 0


@pytest.mark.soak
@pytest.mark.parametrize("name", PLANTS)
def test_scenario_without_the_injected_bug_is_valid(name, tmp_path):
    found = judged(PLANTS[name], 1, tmp_path)
    assert found["verdict"] == "ok", found["checks"]
