"""The lease, the main loop, and how a pass takes its steps."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import pytest

from raftkv.errors import BusyError
from raftkv.operator import backups, reconcile
from raftkv.operator.controller import Controller
from raftkv.operator.kubernetes import KubernetesError
from raftkv.operator.lease import DURATION_S, HELD_S, Lease
from raftkv.operator.observation import Job
from raftkv.operator.spec import API_VERSION, BACKUP, CLUSTER
from tests.unit.operator.world import World


class LeaseStore:
    namespace, stored, time = "home", None, 0.0

    def get(self, *_):
        return self.stored

    def create(self, body):
        self.apply(body)

    def apply(self, body):
        version = self.stored["metadata"]["resourceVersion"] if self.stored else None
        if body["metadata"].get("resourceVersion") != version:
            raise KubernetesError("conflict", 409)
        self.stored = body | {"metadata": {"resourceVersion": f"{version}+"}}


def test_a_lease_is_taken_over_only_after_its_holder_has_stopped_acting():
    store = LeaseStore()
    first, second = (Lease(store, name, lambda: store.time) for name in "ab")
    first.renew()
    held = []
    for store.time in (0, HELD_S - 1, HELD_S, DURATION_S):
        second.renew()
        held.append((first.is_held(), second.is_held()))
    assert held == [(True, False), (True, False), (False, False), (False, True)]
    first.release()
    first.renew()
    assert not first.is_held()
    second.release()
    first.renew()
    assert (first.is_held(), second.is_held()) == (True, False)


def test_of_two_competitors_only_one_gets_the_lease():
    store = LeaseStore()
    first, second = Lease(store, "a"), Lease(store, "b")
    store.get = lambda *_: None
    first.renew()
    second.renew()
    assert (first.is_held(), second.is_held()) == (True, False)


def test_a_stuck_or_failing_resource_delays_no_other():
    names, release, done, calls = ("stuck", "failing", "good"), threading.Event(), threading.Semaphore(0), []
    resources = [{"kind": CLUSTER, "metadata": {"uid": name, "name": name, "namespace": "ns"}} for name in names]

    def one_pass(resource):
        calls.append(name := resource["metadata"]["name"])
        if name == "stuck":
            release.wait()
        if name == "failing":
            raise ZeroDivisionError
        done.release()

    kubernetes = SimpleNamespace(list=lambda kind, _: resources if kind == CLUSTER else [])
    controller = Controller(kubernetes, SimpleNamespace(is_leader=lambda: True, reconcile=one_pass), "*")
    try:
        for _ in range(2):
            controller.tick()
            assert done.acquire(timeout=30)
            for name in names[1:]:
                controller._passes[name].join()
        assert [calls.count(name) for name in names[1:]] == [2, 2]
        assert calls.count("stuck") <= 1
    finally:
        release.set()


class Recorder:
    """Records the writes of a pass, and fails those of one kind."""

    def __init__(self, failing="", foreign=""):
        self.failing, self.foreign, self.written, self.ready = failing, foreign, [], {}

    def get(self, kind, *_):
        return {"metadata": {}} if kind == self.foreign else None

    def apply(self, body, subresource=None):
        if subresource:
            self.ready = body["status"]["conditions"][0]
        elif body["kind"] == self.failing:
            raise KubernetesError("the write failed")
        else:
            self.written.append(body["kind"])

    def delete(self, kind, *_, **__):
        self.written.append(f"deleted {kind}")

    def create(self, _event):
        pass


@pytest.fixture
def run(monkeypatch):
    def one_pass(world, kubernetes, *, leader=True):
        monkeypatch.setattr(reconcile, "observe", lambda *_: world.seen())
        reconcile.Reconciler(kubernetes, lambda: leader).reconcile(world.seen().resource)
        return kubernetes

    return one_pass


def test_nothing_is_written_if_the_record_is_not_or_the_cluster_is_paused_or_the_lease_is_lost(run):
    assert "StatefulSet" in run(World(), Recorder()).written
    assert run(World(), Recorder(failing="ConfigMap")).written == []
    assert run(World(paused=True), Recorder()).written == []
    with pytest.raises(KubernetesError, match="lease"):
        run(World(), kubernetes := Recorder(), leader=False)
    assert kubernetes.written == []


def test_another_applications_object_is_left_alone(run):
    kubernetes = run(World(), Recorder(foreign="Service"))
    assert "Service" not in kubernetes.written
    assert "the Service db-nodes belongs to something else" in kubernetes.ready["message"]


def test_a_running_pod_is_deleted_only_with_a_permit(run, monkeypatch):
    def refuse(*_):
        raise BusyError("db-2 is behind")

    world = World.running()
    world.spec["image"] = "raftkv:2"
    world.step()
    monkeypatch.setattr(reconcile.autopilot, "request_restart", refuse)
    kubernetes = run(world, Recorder())
    assert kubernetes.written == []
    assert "db-1 may not restart yet: db-2 is behind" in kubernetes.ready["message"]
    monkeypatch.setattr(reconcile.autopilot, "request_restart", lambda *_: None)
    assert run(world, Recorder()).written == ["deleted Pod"]


def test_a_backup_waits_for_its_cluster_and_reports_its_job():
    metadata = {"name": "now", "namespace": "ns", "uid": "uid", "generation": 1}
    resource = {"apiVersion": API_VERSION, "kind": BACKUP, "metadata": metadata, "spec": {"cluster": "db"}}
    plain, cluster = World().seen().resource, World(backup={"to": "s3://b/p/"}).seen().resource
    for found, reason in ((None, "no RaftkvCluster db"), (plain, "no destination"), (cluster, "not available")):
        job, status = backups.decide(resource, found, None, 0)
        assert (job, status["phase"]) == (None, "Pending")
        assert reason in status["conditions"][0]["message"]
    cluster["status"] = {"conditions": [{"type": "Available", "status": "True"}], "shards": [{"leader": "db-1"}]}
    job, status = backups.decide(resource, cluster, None, 0)
    assert status["address"].startswith("s3://b/p/manual/now-")
    for condition, phase in (("Suspended", "Running"), ("Failed", "Failed"), ("Complete", "Succeeded")):
        job["status"] = {"conditions": [{"type": condition, "status": "True"}]}
        again, status = backups.decide(resource, None, Job(job), 0)
        assert (again, status["phase"]) == (None, phase)
        assert backups.is_finished({"status": status}) == (phase != "Running")
