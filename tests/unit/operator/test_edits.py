"""Mistakes in a spec and their correction, new S3 keys, and the Services while a shard shrinks."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from raftkv.operator import nodes, record
from raftkv.operator.names import SERVING
from raftkv.operator.observation import Pod
from raftkv.operator.steps import Delete, SetMembers
from raftkv.operator.traffic import DRAIN_S
from tests.unit.operator.world import CLAIM, THREE, World

TYPO = {"settings": {"fsnyc": "no"}}


def pending(**fields):
    world = World(replicas=1, storage={"className": "typo"})
    world.step()
    world.start_pods()
    claim = world.objects[CLAIM, "data-db-0"]
    claim["status"] = world.objects["Pod", "db-0"]["status"] = {"phase": "Pending"}
    claim["spec"] |= {"storageClassName": "typo"} | fields
    return world


@pytest.mark.parametrize("storage", [{"className": "fast"}, {}, {"className": "typo", "size": "1Gi"}])
def test_a_claim_without_a_volume_is_explained_and_follows_the_spec(storage):
    world = pending()
    assert world.settle(Delete) == []
    assert "data-db-0 waits for a volume of 10Gi in the storage class typo" in world.condition("Ready")["message"]
    world.spec["storage"] = storage
    assert [step.kind for step in world.settle(Delete)] == ["StatefulSet", CLAIM, "Pod"]


@pytest.mark.parametrize("fields", [{"volumeName": "old"}, {"dataSource": {"name": "snapshot"}}])
def test_a_pending_claim_for_existing_data_stays(fields):
    world = pending(**fields)
    world.spec["storage"] = {}
    assert [step.kind for step in world.settle(Delete)] == ["StatefulSet"]


def test_a_size_that_was_not_granted_can_be_taken_back():
    world = World.running(replicas=1)
    for size in ("900Ti", "20Gi"):
        world.spec["storage"] = {"size": size}
        world.settle()
        assert f"is to grow to {size}" in world.condition("Ready")["message"]
        assert world.objects[CLAIM, "data-db-0"]["spec"]["resources"]["requests"]["storage"] == size
        assert world.status["storageSize"] == "10Gi"


def test_a_refused_spec_changes_nothing_but_volumes_and_secrets_are_still_replaced():
    world = World.running()
    world.spec |= TYPO | {"replicas": 1, "shards": 2, "image": "raftkv:2", "storage": {"size": "1Ti"}}
    assert world.settle() == []
    world.delete_claim("db-1")
    world.set_secret("own", {"password": "new", "peer-secret": "peer"})
    assert (world.restarts(), world.mounted["password"]) == (["db-1"], ["new", "old"])
    assert world.condition("Ready")["reason"] == "Refused"


def test_a_cluster_with_a_refused_spec_is_recovered():
    world = World.recovering(**TYPO)
    assert world.replicas() == 0
    world.finish_job()
    world.settle()
    assert (world.replicas(), world.seen().jobs) == (3, {})
    world.start_pods()
    world.lead("db-1", desired=())
    assert tuple(world.settle(SetMembers)[0].members) == THREE


def test_a_recovery_job_follows_the_spec_only_if_it_cannot_start():
    world = World.recovering(image="raftkv:typo")
    world.spec["image"] = "raftkv:1"
    assert world.settle(Delete) == []
    world.job_problem = "the pod is ImagePullBackOff"
    assert "ImagePullBackOff" in world.condition("Ready")["message"]
    assert len(world.settle(Delete)) == 1
    assert [container["image"] for container in world.job_containers()] == ["raftkv:1"]
    del world.spec["recovery"]
    world.settle()
    assert (world.replicas(), world.seen().jobs) == (3, {})


def test_new_s3_keys_restart_the_pods_but_a_new_operator_or_a_missing_secret_does_not():
    world = World(replicas=1, backup={"to": "s3://b/p", "credentialsSecret": "s3"})
    world.step()
    assert "credentials" not in record.encode(world.record)["record"]  # as release 0.2.0 wrote it
    world.start_pods()
    world.lead("db-0")
    for key, restarts in (("first", []), ("first", []), ("second", ["db-0"]), ("first", ["db-0"]), ("third", ["db-0"])):
        world.set_secret("s3", {"AWS_SECRET_ACCESS_KEY": key})
        assert world.restarts() == restarts
        world.start_pods()
    del world.objects["Secret", "s3"]
    assert world.restarts() == []
    assert "the Secret s3 does not exist" in world.condition("Ready")["message"]


def selected(world, service="db"):
    selector = world.objects["Service", service]["spec"]["selector"].items()
    pods = [Pod(item) for (kind, _), item in world.objects.items() if kind == "Pod"]
    return tuple(pod.name for pod in pods if selector <= pod.raw["metadata"]["labels"].items())


def test_members_leave_the_services_before_they_are_removed():
    world = World.running()
    world.spec["replicas"] = 1
    assert world.settle(SetMembers) == []
    assert [selected(world, name) for name in ("db", "db-eventual", "db-nodes")] == [("db-0",), ("db-0",), THREE]
    world.now += DRAIN_S
    assert world.settle(SetMembers)
    world.set_pod("db-0", ready=False)
    assert (world.settle(SetMembers), selected(world)) == ([], THREE)


def test_pods_of_release_0_2_stay_in_the_service():
    world = World.running()
    del world.objects["Service", "db"]["spec"]["selector"][SERVING]
    for pod in THREE:
        del world.objects["Pod", pod]["metadata"]["labels"][SERVING]
    for has_label in (False, True):
        world.step()
        assert (selected(world), SERVING in world.objects["Service", "db"]["spec"]["selector"]) == (THREE, has_label)


def test_clients_of_leaving_members_are_disconnected_first(monkeypatch):
    calls = []

    def endpoint(pod):
        connection = SimpleNamespace(request=lambda *words: calls.append((pod, *words[:2])))
        return SimpleNamespace(connect=lambda _: nullcontext(connection))

    monkeypatch.setattr(nodes.autopilot, "set_members", lambda _, members: calls.append(tuple(members)))
    nodes.set_members({pod: endpoint(pod) for pod in THREE}, dict.fromkeys(THREE[:2], ""))
    assert calls == [("db-2", "CLIENT", "KILL"), THREE[:2]]
