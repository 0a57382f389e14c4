"""A fault lasts until the cluster has recovered, and the next one does not start before."""

from __future__ import annotations

from contextlib import nullcontext
from itertools import pairwise
from unittest import mock

import pytest

from chaos.report.plots import Axis
from chaos.report.results import Fault
from chaos.run.nemeses import Nemesis
from chaos.run.runner import Plan, Run

RECOVERY_S = 30.0


@pytest.mark.parametrize("recovers", [True, False])
def test_a_fault_includes_its_recovery(recovers, tmp_path):
    now = [0.0]

    def sleep(seconds):
        now[0] += max(seconds, 1e-6)

    def heal():
        sleep(RECOVERY_S)
        assert recovers, "n2 does not serve"

    kill = Nemesis("kill-follower", "", "processes", lambda _target, _rng: nullcontext("n2"))
    run = Run(Plan([], [kill], 100, 1, 1, tmp_path, ""), mock.Mock(heal=heal), lambda _text: None)
    run.load.close()
    run.load = mock.Mock(now=lambda: now[0], acknowledged=0)
    with mock.patch("chaos.run.runner.time", sleep=sleep):
        run._strike(100, mock.Mock())
    assert len(run.faults) == (3 if recovers else 1)
    assert all(one.end - one.undone == pytest.approx(RECOVERY_S) for one in run.faults)
    assert all(one.end <= following.begin for one, following in pairwise(run.faults))
    assert bool(run.troubles) != recovers
    last = run.faults[-1]
    assert Axis(500, []).lasted(Fault(**last._asdict()))[1] == (last.end if recovers else 500)
