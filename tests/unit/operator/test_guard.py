"""The guard of pods and claims, and what happens to the claims of a deleted resource."""

from __future__ import annotations

import ast
from typing import get_args

import pytest

from raftkv.health import Health
from raftkv.operator import objects, reconcile, rollout
from raftkv.operator.plan import plan
from raftkv.operator.retention import FINALIZER
from raftkv.operator.spec import CLUSTER
from raftkv.operator.steps import Apply, ChangeShards, Delete, Patch, Restart, SetMembers, Step
from raftkv.operator.traffic import DRAIN_S
from tests.kubernetes.harness import ROOT
from tests.unit.operator.test_controller import Recorder
from tests.unit.operator.world import CLAIM, THREE, World

REMOVALS = [
    Delete(CLAIM, "data-db-0"),
    Delete(CLAIM, "data-another-0"),
    Delete("StatefulSet", "db"),
    Patch("StatefulSet", "db", {"spec": {"replicas": 0}}),
    Apply({"kind": "StatefulSet", "metadata": {"name": "db"}, "spec": {"replicas": 0}}),
    Patch(CLAIM, "data-db-0", {"metadata": {"ownerReferences": [{"kind": CLUSTER}]}}),
]


@pytest.fixture
def allowed(monkeypatch):
    """Let a careless module ask for a step, and return the plan's steps."""

    def ask(world, step):
        monkeypatch.setattr(rollout, "replace_volumes", lambda _, progress: progress.steps.append(step))
        return plan(world.seen()).progress.steps

    return ask


@pytest.mark.parametrize("step", [*REMOVALS, Delete("Pod", "db-0"), Restart(0, "db-0", "")], ids=str)
def test_no_step_destroys_the_last_copy(allowed, step):
    world = World.running(replicas=1)
    world.delete_claim("db-0")
    assert allowed(world, step) == []


@pytest.mark.parametrize("step", REMOVALS, ids=str)
def test_no_step_removes_a_voter(allowed, step):
    assert allowed(World.running(), step) == []


def test_any_deletion_of_a_running_pod_needs_a_permit(allowed):
    assert allowed(World.running(), Delete("Pod", "db-1")) == [Restart(0, "db-1", "")]


def test_only_steps_that_the_guard_knows_change_a_cluster():
    """A new kind of step needs a case in the guard, and a new write must be a step."""
    assert set(get_args(Step)) == {Apply, Patch, Delete, Restart, SetMembers, ChangeShards}
    callers = {}
    for path in (ROOT / "raftkv" / "operator").rglob("*.py"):
        for function in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            for item in ast.walk(function) if isinstance(function, ast.FunctionDef) else ():
                if isinstance(item, ast.Attribute) and ast.unparse(item.value) not in {"volumes", "self._client"}:
                    callers.setdefault(item.attr, set()).add("lease" if path.stem == "lease" else function.name)
    expected = {
        "delete": {"_delete"},
        "patch": {"_perform"},
        "apply": {"_perform", "_backup", "_report", "lease"},
        "_delete": {"_perform"},
        "_perform": {"_take"},
        "_take": {"_take_all", "_cluster"},
        "_take_all": {"_cluster"},
    }
    assert {name: callers[name] for name in expected} == expected


@pytest.mark.parametrize("running", [True, False])
@pytest.mark.parametrize("replicas", [1, 2])
def test_an_edit_does_not_release_a_claim_that_the_quorum_needs(replicas, running):
    world = World.running(replicas=replicas)
    world.delete_claim("db-0")
    world.set_pod("db-0", running=running)
    world.spec["resources"] = {"limits": {"memory": "4Gi"}}
    for _ in range(replicas):
        assert "db-0" not in world.restarts()
        world.start_pods()
    assert world.condition("Ready")["message"].startswith("db-0 keeps its deleted claim")


def test_deleted_claims_are_released_one_at_a_time_and_only_to_healthy_members():
    world = World.running()
    for pod in THREE:
        world.delete_claim(pod)
    assert world.restarts() == ["db-0"]
    del world.objects[CLAIM, "data-db-0"]
    world.start_pods()
    world.lead(*THREE, health=Health(running=dict.fromkeys(THREE, "") | {"db-0": "lagging"}))
    assert world.restarts() == []
    world.lead(*THREE)
    assert world.restarts() == ["db-1"]


def test_a_claim_that_is_deleted_during_a_pass_keeps_its_pod(monkeypatch):
    world, kubernetes = World.running(replicas=1), Recorder()
    world.spec["image"] = "raftkv:2"
    world.step()
    kubernetes.get = lambda *_: {"metadata": {"resourceVersion": "newer", "deletionTimestamp": "now"}}
    monkeypatch.setattr(reconcile, "observe", lambda *_: world.seen())
    monkeypatch.setattr(reconcile.autopilot, "request_restart", lambda *_: None)
    reconcile.Reconciler(kubernetes, lambda: True).reconcile(world.seen().resource)
    assert kubernetes.written == []
    assert "data-db-0 has just changed" in kubernetes.ready["message"]


def test_a_ready_pod_does_not_restart_while_its_leader_is_out_of_reach():
    world = World.running()
    world.lead(*THREE, leader="")
    world.spec["image"] = "raftkv:2"
    assert world.restarts() == []
    assert "a leader that the operator cannot reach" in world.condition("Ready")["message"]


def test_a_recovery_keeps_everything_if_the_survivors_claim_is_deleted_meanwhile():
    world = World.recovering()
    world.delete_claim("db-1")
    world.finish_job()
    assert world.settle(Delete) == []
    world.finish_job("Failed")
    world.spec["image"] = "raftkv:2"
    assert world.settle(Delete) == []


@pytest.mark.parametrize("paused", [True, False])
@pytest.mark.parametrize(("retain", "orphan"), [(True, False), (False, False), (False, True)])
def test_the_last_spec_decides_whether_claims_go_with_the_resource(paused, retain, orphan):
    world = World.running(storage={"retain": False})
    assert world.metadata["finalizers"] == [FINALIZER]
    world.spec |= {"paused": paused, "storage": {"retain": retain}}
    world.metadata["deletionTimestamp"] = "now"
    if orphan:
        del world.objects["StatefulSet", "db"]["metadata"]["ownerReferences"]
    world.settle()
    kept = [
        name
        for (kind, name), item in world.objects.items()
        if kind in {CLAIM, "ConfigMap"} and not item["metadata"].get("ownerReferences")
    ]
    assert (len(kept), world.metadata["finalizers"]) == (4 if retain or orphan else 0, [])


def test_a_resource_that_was_never_admitted_deletes_no_claim():
    world = World.running(storage={"retain": False})
    world.recreate("ConfigMap")
    world.metadata["deletionTimestamp"] = "now"
    assert (world.settle(Delete), world.metadata["finalizers"]) == ([], [])


def test_owner_references_of_release_0_2_are_removed_even_while_paused():
    world = World.running()
    owned = [world.objects[key]["metadata"] for key in ((CLAIM, "data-db-0"), ("ConfigMap", "db-record"))]
    for metadata in owned:
        metadata["ownerReferences"] = [{"kind": "Other"}, objects.owner_reference(world.seen().resource)]
    world.spec["paused"] = True
    world.step()
    assert [metadata["ownerReferences"] for metadata in owned] == [[{"kind": "Other"}]] * 2


@pytest.mark.parametrize("replicas", [2, 3])
def test_a_shard_does_not_shrink_to_a_member_whose_claim_is_deleted(replicas):
    world = World.running(replicas=replicas, storage={"retain": False})
    world.spec["replicas"] = 1
    world.step()
    world.now += DRAIN_S + 1
    world.delete_claim("db-0")
    assert "no member is removed until the deleted claim of db-0" in world.condition("Ready")["message"]
    assert not any(isinstance(step, SetMembers) for step in world.step())


def test_a_claim_is_not_released_to_voters_that_are_being_removed():
    world = World.running(replicas=5)
    world.spec["replicas"] = 1
    world.lead(*THREE, "db-3", "db-4", desired=("db-0",), settled=False)
    world.delete_claim("db-0")
    assert world.restarts() == []
    world.spec["replicas"] = 3
    world.now += DRAIN_S + 1
    assert tuple(world.settle(SetMembers)[0].members) == THREE


@pytest.mark.parametrize("desired", [THREE, ("db-0",)], ids=["in the same pass", "in a later pass"])
def test_a_leaving_voter_keeps_its_claim_if_it_could_be_one_of_the_last_two(desired):
    world = World.running(replicas=3)
    world.spec["replicas"] = 1
    world.step()
    world.now += DRAIN_S + 1
    world.lead(*THREE, desired=desired, settled=desired == THREE)
    world.delete_claim("db-2")
    steps = world.step()
    assert any(isinstance(step, SetMembers) for step in steps) == (desired == THREE)
    assert not any(isinstance(step, Restart) for step in steps)
    world.lead("db-0")
    assert world.restarts() == ["db-2"]


@pytest.mark.parametrize("orphan", [False, True])
def test_a_new_resource_resumes_deleted_claims_only_if_their_pods_stay(orphan):
    world = World.running(replicas=1)
    world.recreate("ConfigMap", "StatefulSet", "Pod")
    world.delete_claim("db-0")
    if orphan:
        del world.objects["StatefulSet", "db"]["metadata"]["ownerReferences"]
    world.settle()
    assert (world.record.owner == world.uid) == orphan
