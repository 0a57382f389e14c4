"""The conditions of a cluster, and the causes that they name."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.health import Health
from raftkv.operator.observation import Pod
from raftkv.operator.observe import JOB_START_S, with_message
from tests.unit.operator.world import THREE, World


def waiting(reason, /, **ended):
    state = {"waiting": {"reason": reason, "message": "details"}}
    return {"containerStatuses": [{"name": "raftkv", "state": state, "lastState": {"terminated": ended}}]}


@pytest.mark.parametrize(
    ("status", "problem"),
    [
        (
            waiting("CrashLoopBackOff", reason="OOMKilled"),
            "CrashLoopBackOff (OOMKilled: raise spec.resources.limits.memory)",
        ),
        (
            waiting("CrashLoopBackOff", exitCode=2, message="starting\nwrong name\n"),
            "CrashLoopBackOff (exit status 2: wrong name)",
        ),
        (waiting("ImagePullBackOff"), "ImagePullBackOff (details)"),
        ({"conditions": [{"type": "PodScheduled", "status": "False", "message": "no CPU"}]}, "Pending (no CPU)"),
        ({}, "Pending"),
    ],
)
def test_a_pods_problem_has_its_cause(status, problem):
    assert Pod({"metadata": {}, "status": status}).problem == problem


@pytest.mark.parametrize(
    ("health", "reasons"),
    [
        ({}, ("Ready", "Serving", "Restorable")),
        ({"restorable_ms": None}, ("Ready", "Serving", "Pending")),
        ({"backup_problems": ["access is denied"]}, ("Ready", "Serving", "Failing")),
        ({"problems": ["the digests differ"]}, ("Degraded", "Serving", "Restorable")),
        ({"outages": ["the disk is full"]}, ("Degraded", "WritesFail", "Restorable")),
    ],
)
def test_conditions_follow_the_health_of_the_nodes(health, reasons):
    world = World.running(backup={"to": "s3://b/p"})
    world.lead(*THREE, health=Health(**{"has_backups": True, "restorable_ms": (1500, 65_000)} | health))
    conditions = [world.condition(kind) for kind in ("Ready", "Available", "BackedUp")]
    assert tuple(item["reason"] for item in conditions) == reasons
    assert [item["status"] for item in conditions] == [
        str(item in {"Ready", "Serving", "Restorable"}) for item in reasons
    ]
    times = {"from": "1970-01-01T00:00:02Z", "to": "1970-01-01T00:01:00Z"}
    assert world.status.get("restorable") == (None if "restorable_ms" in health else times)


@pytest.mark.parametrize(
    ("fields", "reasons"),
    [
        ({"reasons": ["the archive fails"]}, ("Ready", "Serving")),
        ({"in_doubt": [{"id": "t", "keys": ["k"], "age_ms": 60_000, "decider": 1}]}, ("Degraded", "Serving")),
        ({"cluster_id": "without-claims", "error": "no member answers"}, ("Degraded", "WritesFail")),
    ],
)
def test_conditions_cover_what_only_the_status_of_the_shards_reveals(fields, reasons):
    world = World.running()
    shard = {"number": 0, "cluster_id": world.pod_setting("0.cluster_id"), "state": "active", "slots": 1, "members": []}
    shard |= {"leader": "db-0", "error": ""} | fields
    world.directory = {"enabled": True, "phase": "idle", "errors": [], "shards": [shard]}
    assert (world.condition("Ready")["reason"], world.condition("Available")["reason"]) == reasons


@pytest.mark.parametrize(("phases", "stalled"), [([], True), (["Pending"], True), (["Running"], False)])
def test_a_job_that_starts_no_container_is_stalled(phases, stalled):
    pods = [{"metadata": {"name": "pod"}, "status": {"phase": phase}} for phase in phases]
    metadata = {"name": "job", "namespace": "ns", "creationTimestamp": "1970-01-01T00:00:00Z"}
    job = {"metadata": metadata, "spec": {"selector": {"matchLabels": {}}}}
    kubernetes = SimpleNamespace(list=lambda *_: pods)
    assert [with_message(kubernetes, job, now).stalled for now in (1, JOB_START_S)] == [False, stalled]
