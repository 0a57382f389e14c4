"""A fault lasts until the cluster has recovered, and the next one does not start before."""

from __future__ import annotations

from contextlib import nullcontext
from itertools import count, pairwise
from unittest import mock

import pytest

from chaos.clients import RefusedError
from chaos.judges import judge
from chaos.load import Load
from chaos.report.plots import Axis
from chaos.report.results import Fault
from chaos.run.nemeses import Nemesis
from chaos.run.results import checks_of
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


@pytest.mark.parametrize(("failures", "answer"), [(3, "ok"), (10_000, "unknown")])
def test_a_failed_final_read_is_retried(failures, answer):
    load = Load(["unused:1"])
    load.recorder.invoke(0, "tally", "add", "k", 2).ok(None)
    reader = mock.Mock(**{"call.side_effect": [RefusedError("LOADING")] * failures + [b"2"]})
    with (
        mock.patch("chaos.load.PlainClient", return_value=reader),
        mock.patch("chaos.load.time", monotonic=count().__next__),
    ):
        (row,) = checks_of(judge(load.read_all("unused:1", eventual=True)))
    assert row["verdict"] == answer
    assert ("k (the final read of process 20 got no reply)" in row["note"]) == (answer == "unknown")
