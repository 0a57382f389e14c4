"""A fault lasts until the cluster has recovered, and the next fault does not start before then."""

from __future__ import annotations

from contextlib import nullcontext
from itertools import count, pairwise
from subprocess import TimeoutExpired
from unittest import mock

import pytest

from chaos.checkers.models import check_history, overall_validity
from chaos.clients import IndeterminateError, RedisPyClient, RefusedError
from chaos.cluster import DeadlineError
from chaos.load import Load
from chaos.report.plots import Axis
from chaos.report.results import Fault
from chaos.run.attached import AttachedCluster
from chaos.run.nemeses import Nemesis
from chaos.run.results import checks_of
from chaos.run.runner import Plan, Run, StartError
from raftkv.errors import ConfigError, NoLeaderError, RaftKVError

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
    run = Run(Plan([], [kill], 100, 1, 1, tmp_path, ""), mock.Mock(heal=heal, tiers=()), lambda _text: None)
    run.load.close()
    run.load = mock.Mock(now=lambda: now[0], acknowledged=0)
    with mock.patch("chaos.run.runner.time", sleep=sleep):
        run._inject_faults(100, mock.Mock())
    assert len(run.faults) == (3 if recovers else 1)
    assert all(fault.end - fault.undone == pytest.approx(RECOVERY_S) for fault in run.faults)
    assert all(fault.end <= following.begin for fault, following in pairwise(run.faults))
    assert bool(run.failures) != recovers
    last = run.faults[-1]
    assert Axis(500, []).interval(Fault(**last._asdict()))[1] == (last.end if recovers else 500)


def test_a_run_that_is_over_before_its_first_fault_still_injects_one(tmp_path):
    kill = Nemesis("kill-follower", "", "processes", lambda _target, _rng: nullcontext("n2"))
    run = Run(Plan([], [kill], 0, 1, 1, tmp_path, "", writes_between=0), mock.Mock(tiers=()), lambda _text: None)
    run._inject_faults(0, mock.Mock())
    run.load.close()
    assert [fault.name for fault in run.faults] == ["kill-follower"]


def empty_target():
    return mock.Mock(kind="dev", names=[], addresses=[], present=[], tiers=(), **{"save_logs.return_value": []})


def test_a_run_without_an_acknowledged_write_has_no_verdict(tmp_path):
    run = Run(Plan([], [], 0, 0, 1, tmp_path, ""), empty_target(), lambda _text: None)
    with mock.patch("chaos.run.runner.WRITES_WITHIN_S", 0), pytest.raises(StartError, match="did not accept writes"):
        run.execute()


LATE = DeadlineError("n2 serves")


@pytest.mark.parametrize(
    ("fault", "heals", "writes", "verdict"),
    [
        (None, [None, None], 20, "ok"),
        (None, [LATE, None], 20, "unknown"),
        (None, [None, None], 1, "unknown"),
        (TimeoutExpired("raftkv", 20), [None, None], 20, "unknown"),
        (ConfigError("docker cannot be run"), [None, None], 20, "unknown"),
        (None, [LATE, LATE], 20, "unknown"),
        (None, [None, None], 0, "unknown"),
        (None, [LATE, None], 0, "unknown"),
        (NoLeaderError("no leader in time"), [None, None], 20, "unknown"),
        (RaftKVError("internal error"), [None, None], 20, "refuted"),
        (None, [LATE, AssertionError("n2 exited")], 0, "refuted"),
        (None, [AssertionError("n2 exited"), None], 20, "refuted"),
        (AssertionError("n2 exited with code 1"), [None, None], 20, "refuted"),
    ],
)
def test_a_slow_cluster_is_unknown_and_a_crashed_one_invalid(tmp_path, fault, heals, writes, verdict):
    def wait_acknowledged(load, wanted, _within_s):
        load.recorder.invoke(0, "register", "read", "k", None).ok(None)
        load.acknowledged += writes if run.faults else wanted
        if run.faults and writes < wanted:
            raise TimeoutError

    kill = Nemesis("kill-follower", "", "processes", mock.Mock(side_effect=fault, return_value=nullcontext("n2")))
    run = Run(Plan([], [kill], 0, 0, 1, tmp_path, ""), empty_target(), lambda _text: None)
    run.target.heal.side_effect = heals
    with mock.patch.object(Load, "wait_acknowledged", wait_acknowledged):
        assert run.execute() == verdict


@pytest.fixture
def slow_nodes(monkeypatch):
    """Five nodes that take two seconds to answer, miss every third probe and keep committing, except those added to
    the returned set by port.
    """
    probes, dead = count(), set()

    def status(address, *_fields, timeout_s=1.0, **_login):
        index = next(probes)
        answers = timeout_s > 2 and index % 3 and address[1] not in dead
        return {"node": f"n{address[1]}", "commit_index": index, "applied_index": index} if answers else None

    monkeypatch.setattr("chaos.run.attached.probe", mock.Mock(status=status, serves=status))
    monkeypatch.setattr("chaos.cluster.time", mock.Mock(monotonic=count().__next__))
    return dead


def test_an_existing_cluster_recovers_if_each_node_answers_at_some_time(slow_nodes):
    target = AttachedCluster([f"unused:{port}" for port in range(1, 6)])
    assert target.names == ["n1", "n2", "n3", "n4", "n5"]
    target.heal()
    target.settle()
    slow_nodes.add(4)
    with pytest.raises(DeadlineError, match="unused:4 serves"):
        target.heal()


@pytest.fixture
def load():
    """A load that has incremented a counter. Its clock advances by a second whenever it is read."""
    load = Load(["unused:1"])
    load.recorder.invoke(0, "tally", "add", "k", 2).ok(None)
    with mock.patch("chaos.load.time", monotonic=count().__next__):
        yield load


def test_a_failed_final_read_is_retried(load):
    with mock.patch.object(
        RedisPyClient, "call", side_effect=[RefusedError("LOADING"), IndeterminateError("timeout"), b"2"]
    ):
        assert overall_validity(check_history(load.read_all("unused:1", eventual=True))) == "ok"


def test_a_dead_node_ends_the_final_reads_and_the_result_says_why(load):
    with mock.patch("redis.Redis.ping", side_effect=OSError("refused")), pytest.raises(TimeoutError, match="k from"):
        load.read_all("unused:1", eventual=True)
    (row,) = checks_of(check_history(load.recorder.operations()))
    assert row["verdict"] == "unknown"
    assert "k (the final read of process 20 got no reply)" in row["note"]


def test_slow_reply_is_not_a_divergence(load, tmp_path):
    run = Run(Plan([], [], 0, 1, 1, tmp_path, ""), mock.Mock(addresses=["unused:1"], present=[0]), lambda _text: None)
    run.load.close()
    run.load = load
    with mock.patch.object(RedisPyClient, "batch", side_effect=[IndeterminateError("timeout"), [b"2"]]) as batch:
        run._await_convergence(["unused:1"], lambda _key: True)
    assert batch.call_count == 2


@pytest.mark.parametrize("is_stuck", [True, False])
def test_replicas_that_are_still_converging_get_no_final_reads(tmp_path, monkeypatch, is_stuck):
    target, progress = mock.Mock(addresses=["a:1", "b:1"], present=[0, 1]), count(1, 0 if is_stuck else 1)
    run = Run(Plan([mock.Mock(eventual=True)], [], 0, 1, 1, tmp_path, ""), target, lambda _text: None)
    run.load.close()
    run.load = mock.Mock(now=count().__next__, peek=lambda address, _keys: [next(progress) if address == "a:1" else 0])
    run.load.recorder.operations.return_value = [mock.Mock(model="tally", key="k")]
    monkeypatch.setattr("chaos.cluster.time", mock.Mock(monotonic=count().__next__))
    run._final_reads()
    assert run._recovery_check()["verdict"] == ("refuted" if is_stuck else "unknown")
    assert run.load.read_all.called == is_stuck


def test_preparing_a_workload_is_retried(load):
    load.clients, load.workloads = 0, [mock.Mock(**{"prepare.side_effect": [RefusedError("CLUSTERDOWN"), None]})]
    load.start()
    assert load.workloads[0].prepare.call_count == 2
