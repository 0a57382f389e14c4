"""The operator's decisions about founding, members, shards, restarts, secrets, recovery and restores."""

from __future__ import annotations

import json

import pytest
import yaml

from raftkv.operator import nodes
from raftkv.operator.observation import Pod, variables
from raftkv.operator.spec import RefusedError
from raftkv.operator.steps import ChangeShards, Delete, Patch, Restart, SetMembers
from raftkv.operator.traffic import DRAIN_S
from raftkv.util.secret_files import EXTRA_VALUES_MAX
from tests.kubernetes.harness import ROOT
from tests.unit.operator.world import CLAIM, THREE, World, node

FIVE = (*THREE, "db-3", "db-4")


def test_a_settled_cluster_needs_no_step():
    world = World.running()
    assert world.step() == []
    assert world.condition("Ready")["status"] == "True"


def test_clients_get_an_address_only_after_founding_is_forbidden():
    world = World()
    world.settle()
    world.start_pods()
    assert (world.pod_setting("0.join"), ("Service", "db") in world.objects) == ("no", False)
    world.lead(*THREE)
    steps = world.step()
    assert steps[0].body["data"]["0.join"] == "yes"
    assert ("Service", "db") in world.objects
    assert world.restarts() == []


def test_no_cluster_is_founded_over_earlier_claims():
    world = World()
    world.add_claim("db-7")
    with pytest.raises(RefusedError, match=r"earlier cluster exist \(data-db-7\)"):
        world.step()


def test_a_deleted_record_is_written_again_and_founds_nothing():
    world = World.running()
    first = world.record
    assert world.condition("Ready")["status"] == "True"
    del world.objects["ConfigMap", "db-record"]
    assert world.restarts() == []
    assert world.record == first


def test_a_new_resource_resumes_retained_claims_or_else_gets_a_new_identity():
    world = World.running()
    first = world.record.shards[0]
    world.uid = "second"
    world.objects = {key: item for key, item in world.objects.items() if key[0] not in {"StatefulSet", "Pod"}}
    world.step()
    assert world.record.shards[0] == first
    world.uid = "third"
    world.objects = {key: item for key, item in world.objects.items() if key[0] not in {"StatefulSet", CLAIM}}
    world.step()
    assert world.record.shards[0].cluster_id != first.cluster_id


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ({"settings": {"fsnyc": "no"}}, "did you mean fsync"),
        ({"settings": {"fsync": "often"}}, "fsync is invalid.*allowed"),
        ({"settings": {"requirepass": "x"}}, "use spec.secretName"),
        ({"secretName": "absent"}, "the Secret absent does not exist"),
        ({"tls": {"secretName": "own"}}, "lacks tls.crt, tls.key, ca.crt"),
        ({"adopt": True}, "there is no StatefulSet db"),
        ({"restore": {"source": "s3://b", "shardNumbers": [0, 2]}}, "must list 1 numbers"),
    ],
)
def test_invalid_specs_are_refused_with_the_reason(spec, reason):
    with pytest.raises(RefusedError, match=reason):
        World(**spec).step()


def test_members_are_removed_before_their_pods_and_old_claims_before_growing():
    world = World.running(replicas=5)
    world.spec["replicas"] = 3
    world.step()
    world.now += DRAIN_S
    assert tuple(world.settle(SetMembers)[0].members) == THREE
    world.lead(*FIVE, desired=THREE, settled=False)
    world.settle()
    assert world.replicas() == 5
    world.lead(*THREE)
    assert world.restarts() == []
    world.start_pods()
    assert (world.replicas(), world.settle(Delete)) == (3, [])

    world.spec["replicas"] = 4
    assert [step.name for step in world.step()] == ["data-db-3"]
    assert world.replicas() == 3
    assert len(world.settle(SetMembers)[0].members) == world.replicas() == 4


def test_a_member_that_was_removed_by_a_cancelled_shrink_gets_a_new_volume():
    world = World.running(replicas=4)
    removed = node(halted="this node was removed from the cluster by entry 9")
    world.lead(*THREE, nodes={"db-3": removed})
    assert [step.name for step in world.step() if isinstance(step, Delete)] == ["data-db-3"]


def test_members_do_not_change_without_a_leader_or_below_version_10():
    for fields in ({"leader": ""}, {"cluster_version": 9}):
        world = World.running()
        world.lead(*THREE, **fields)
        world.spec["replicas"] = 1
        assert (world.settle(SetMembers), world.replicas()) == ([], 3)
    assert "needs cluster version 10" in world.condition("Ready")["message"]


def roll(world):
    order = []
    while restarted := world.restarts():
        order += restarted
        assert len(restarted) == 1
        world.start_pods()
    return order


def test_unready_pods_restart_first_and_the_leader_last():
    world = World.running(replicas=5)
    world.lead("db-1", "db-0", *FIVE[2:])
    world.set_pod("db-3", ready=False)
    world.spec["image"] = "raftkv:2"
    assert roll(world) == ["db-3", "db-0", "db-2", "db-4", "db-1"]


@pytest.mark.parametrize("running", [True, False])
def test_a_bad_image_stops_at_one_pod_and_can_be_taken_back(running):
    world = World.running()
    world.spec["image"] = "raftkv:bad"
    assert [step.pod for step in world.settle(Restart)] == ["db-1"]
    world.start_pods()
    world.set_pod("db-1", ready=False, running=running)
    assert world.restarts() == []
    world.spec["image"] = "raftkv:1"
    assert roll(world) == ["db-1"]


def test_the_leader_stays_until_dns_caches_have_the_restarted_pods():
    world = World.running(replicas=2)
    world.spec["image"] = "raftkv:2"
    assert world.restarts() == ["db-1"]
    world.start_pods()
    world.objects["Pod", "db-1"]["status"]["containerStatuses"][0]["state"]["running"]["startedAt"] = (
        "1970-01-01T01:00:00Z"
    )
    world.now = 3620
    assert world.restarts() == []
    world.now = 3630
    assert world.restarts() == ["db-0"]


def test_no_pod_restarts_before_the_controller_has_seen_the_new_template():
    world = World.running()
    world.spec["image"] = "raftkv:2"
    world.step()
    world.objects["StatefulSet", "db"]["metadata"]["generation"] = 2
    assert world.restarts() == []


def test_a_spec_can_repair_a_shard_in_which_no_pod_is_ready():
    world = World.running()
    world.lead(*THREE, leader="")
    world.spec["image"] = "raftkv:2"
    for expected in THREE:
        for pod in THREE:
            world.set_pod(pod, ready=False)
        assert world.restarts() == [expected]
        world.start_pods()


def test_the_revision_of_a_pod_is_stable_across_operator_releases():
    """If this digest changes, upgrading the operator restarts every cluster."""
    assert Pod(World.running().objects["Pod", "db-0"]).revision == "9d6a905dd8"


@pytest.mark.parametrize(
    "change",
    [{"disruptionBudget": False}, {"storage": {"size": "20Gi"}}, {"service": {"type": "NodePort"}}],
)
def test_fields_outside_the_pods_restart_none(change):
    world = World.running()
    world.spec |= change
    assert world.step()
    assert world.restarts() == []


def test_volumes_grow_and_the_stateful_set_is_replaced_without_its_pods():
    world = World.running()
    world.spec["storage"] = {"size": "1Ti"}
    replaced, *patches = world.step()
    assert (replaced.kind, replaced.orphan) == ("StatefulSet", True)
    assert [step.fields["spec"]["resources"]["requests"] for step in patches] == [{"storage": "1Ti"}] * 3


@pytest.mark.parametrize(("replicas", "leader", "restarts"), [(3, "db-0", ["db-0"]), (3, "", []), (1, "db-0", [])])
def test_a_deleted_claim_is_released_only_if_the_others_have_the_data(replicas, leader, restarts):
    world = World.running(replicas=replicas)
    world.lead(*THREE[:replicas], leader=leader)
    world.objects[CLAIM, "data-db-0"]["metadata"]["deletionTimestamp"] = "now"
    assert [step.pod for step in world.settle(Restart)] == restarts


def test_tls_passes_through_optional_in_both_directions():
    world = World.running()
    world.set_secret("tls", dict.fromkeys(("tls.crt", "tls.key", "ca.crt"), "pem"))
    for tls, final in (({"secretName": "tls"}, "yes"), (None, "no")):
        world.spec["tls"] = tls
        while world.restarts():
            world.start_pods()
            modes = {Pod(world.objects["Pod", pod]).tls_mode("peers") for pod in THREE}
            assert not {"yes", "no"} <= modes
        assert modes == {final}


def test_each_stage_of_a_rotation_waits_for_every_running_node():
    world = World.running(oldPasswordSeconds=100)
    world.set_secret("own", {"password": "new\n", "peer-secret": "peer2"})
    world.stale_secrets = {"db-2": world.mounted}
    assert {step.name for step in world.settle(Patch)} == {"db-2"}
    assert world.mounted == {"password": ["old", "new"], "peer-secret": ["peer", "peer2"]}
    assert world.condition("SecretsApplied")["status"] == "False"
    world.stale_secrets = {"db-2": world.mounted}
    world.settle()
    assert world.mounted == {"password": ["new", "old"], "peer-secret": ["peer2", "peer"]}
    world.stale_secrets = {}
    world.settle()
    assert world.mounted == {"password": ["new", "old"], "peer-secret": ["peer2"]}
    assert world.condition("SecretsApplied")["reason"] == "OldValuesAccepted"
    world.now += 100
    assert world.restarts() == []
    assert world.mounted["password"] == ["new"]


def test_frequent_rotations_give_the_nodes_no_more_values_than_they_accept():
    world = World.running()
    for number in range(EXTRA_VALUES_MAX + 1):
        world.set_secret("own", {"password": f"new-{number}", "peer-secret": "peer"})
        world.settle()
    assert len(world.mounted["password"]) == 1 + EXTRA_VALUES_MAX
    assert "lower spec.oldPasswordSeconds" in world.condition("SecretsApplied")["message"]
    world.now += 3600
    world.settle()
    assert world.mounted["password"] == [f"new-{number}", f"new-{number - 1}"]


@pytest.mark.parametrize(
    "values", [{}, *({"password": value, "peer-secret": "peer"} for value in ("two\nlines", " ", "x" * 5000))]
)
def test_an_invalid_secret_leaves_the_nodes_their_values(values):
    world = World.running()
    world.set_secret("own", values)
    assert world.step() == []
    assert world.condition("SecretsApplied")["reason"] == "InvalidSecret"


def request_recovery(world, survivor):
    world.settle()
    world.spec["recovery"] = {"survivor": survivor, "incident": world.record.shards[0].incident}
    world.settle()


def test_a_recovery_happens_once_and_deletes_claims_only_after_its_job():
    world = World.running()
    old_id = world.pod_setting("0.cluster_id")
    world.lose_volumes("db-0", "db-2")
    assert "Survivors: db-1 (term 2, index 100)" in world.condition("QuorumLost")["message"]
    request_recovery(world, "db-1")
    assert (world.replicas(), world.seen().jobs) == (0, {})
    world.start_pods()
    assert world.settle(Delete) == []
    world.finish_job("Failed", "no space left")
    assert world.settle(Delete) == []
    assert "no space left" in world.condition("Ready")["message"]
    world.finish_job()
    world.states[0] = None
    assert [step.name for step in world.settle(Delete) if step.kind == CLAIM] == ["data-db-0", "data-db-2"]
    assert (world.replicas(), world.pod_setting("0.join")) == (3, "yes")
    assert world.pod_setting("0.cluster_id") != old_id

    world.start_pods()
    world.lead(*THREE)
    world.settle()
    world.lose_volumes("db-0", "db-2")
    world.settle()
    assert (world.condition("QuorumLost")["reason"], world.replicas()) == ("VolumesLost", 3)


def test_silent_members_are_not_lost_unless_their_claims_are_new():
    world = World.running()
    world.lose_volumes("db-0")
    world.states[0] = None
    assert world.condition("QuorumLost")["status"] == "False"
    world.objects[CLAIM, "data-db-1"]["metadata"]["uid"] = "another"
    assert "Survivors: db-2 (no answer)" in world.condition("QuorumLost")["message"]


@pytest.mark.parametrize(
    ("survivor", "reason"), [("db-0", "is not a survivor"), ("db-3", "db-4 has a newer log"), ("db-4", "was deleted")]
)
def test_a_recovery_from_the_wrong_pod_is_refused(survivor, reason):
    world = World.running(replicas=5)
    world.states[0].nodes["db-4"] = node(index=101)
    world.lose_volumes(*THREE)
    world.objects[CLAIM, "data-db-4"]["metadata"]["deletionTimestamp"] = "now"
    request_recovery(world, survivor)
    assert reason in world.condition("Ready")["message"]
    assert world.replicas() == 5


def directory(world, state, slots, phase="idle"):
    entry = {"cluster_id": world.record.shards[1].cluster_id, "number": 4, "state": state, "slots": slots}
    return {"phase": phase, "errors": [], "shards": [entry]}


@pytest.fixture
def sharded():
    world = World.running()
    world.spec["shards"], world.directory = 2, nodes.UNSHARDED
    assert world.settle(ChangeShards) == []
    world.start_pods()
    world.lead("db-s1-0", "db-s1-1", "db-s1-2", shard=1)
    assert world.settle(ChangeShards)[0].words[::2] == ("ADD", "db-s1-0")
    assert (world.pod_setting("0.shard_only"), world.pod_setting("1.shard_only")) == (None, "yes")
    world.directory = directory(world, "active", 8192)
    world.step()
    assert world.step() == []
    return world


def test_a_shard_runs_until_it_has_retired_and_returns_as_a_new_one(sharded):
    old_id = sharded.pod_setting("1.cluster_id")
    sharded.spec["shards"] = 1
    assert sharded.settle(ChangeShards)[0].words == ("REMOVE", 4)
    draining = directory(sharded, "draining", 5, "moving"), directory(sharded, "draining", 0)
    for reply in (None, nodes.UNSHARDED, *draining):
        sharded.directory = reply
        assert sharded.settle(Delete) == []
    sharded.directory = directory(sharded, "retired", 0)
    assert {step.name for step in sharded.settle(Delete)} == {"db-s1", "db-s1-nodes"}
    sharded.start_pods()
    sharded.states[1] = None
    sharded.spec["shards"] = 2
    assert [step.kind for step in sharded.settle(Delete)] == [CLAIM] * 3
    assert sharded.pod_setting("1.cluster_id") not in {None, old_id}


def test_shards_restart_one_after_the_other_and_not_while_slots_move(sharded):
    sharded.spec["image"] = "raftkv:2"
    sharded.directory["phase"] = "moving"
    assert sharded.restarts() == []
    sharded.directory["phase"] = "idle"
    assert roll(sharded) == ["db-1", "db-2", "db-0", "db-s1-1", "db-s1-2", "db-s1-0"]


def test_a_shard_is_not_recovered_alone(sharded):
    sharded.lose_volumes("db-1", "db-2")
    request_recovery(sharded, "db-0")
    assert sharded.replicas() == 3
    assert "cannot recover a shard alone" in sharded.condition("QuorumLost")["message"]


def test_a_restore_runs_once_and_its_pods_cannot_found_or_restore():
    world = World(restore={"source": "s3://b/typo"})
    world.settle()
    world.finish_job("Failed", "nothing is there")
    assert "nothing is there" in world.condition("Ready")["message"]
    world.spec["restore"] = {"source": "s3://b/p"}
    world.settle()
    (job,) = world.seen().jobs.values()
    assert "s3://b/p " in job.raw["spec"]["template"]["spec"]["containers"][0]["command"][2]
    assert world.replicas() == 0
    world.finish_job(message=json.dumps({"cluster_id": "restored", "keys": 1}))
    world.settle()
    assert (world.pod_setting("0.cluster_id"), world.pod_setting("0.join"), world.replicas()) == ("restored", "yes", 1)
    world.start_pods()
    world.lead("db-0")
    world.settle()
    world.lose_volumes("db-0")
    world.settle()
    assert (world.replicas(), world.seen().jobs) == (3, {})
    assert "s3://" not in json.dumps(world.objects["StatefulSet", "db"])


@pytest.fixture
def release():
    """The chart's manifests, which are those of a release raftkv, under the name db."""
    world = World(adopt=True)
    text = (ROOT / "docker" / "kubernetes" / "raftkv.yaml").read_text(encoding="utf-8")
    stateful_set = next(item for item in yaml.safe_load_all(text) if item and item["kind"] == "StatefulSet")
    stateful_set["metadata"]["name"] = "db"
    pod = stateful_set["spec"]["template"]["spec"]
    pod["containers"][0]["env"] += [
        {"name": f"RAFTKV_{name}", "value": "7"} for name in ("MAXCLIENTS", "ADMIN_PASSWORD")
    ]
    world.put(stateful_set)
    world.set_secret("raftkv", {"password": "release", "peer-secret": "release"})
    world.start_pods()
    return world


def test_adoption_keeps_the_identity_settings_and_secrets_of_a_release(release):
    (replaced,) = release.settle(Delete)
    assert (replaced.kind, replaced.orphan) == ("StatefulSet", True)
    assert (release.pod_setting("0.cluster_id"), release.pod_setting("0.join")) == ("ns.raftkv", "yes")
    assert release.pod_setting("0.peers").startswith("raftkv-0=raftkv-0.raftkv-nodes.ns.svc:17379,")
    found = variables(release.objects["StatefulSet", "db"]["spec"]["template"]["spec"])
    assert found["RAFTKV_MAXCLIENTS"] == "7"
    assert not {"RAFTKV_BOOTSTRAP", "RAFTKV_ADMIN_PASSWORD"} & found.keys()
    assert release.mounted["password"] == ["release", "old"]


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ({"adopt": False}, "set spec.adopt"),
        ({"replicas": 1, "shards": 2}, "spec.replicas to 3; spec.shards to 1"),
        ({"storage": {"size": "1Gi"}}, "spec.storage.size to 10Gi"),
        ({"resources": {"limits": {"memory": "1Gi"}}}, "spec.resources.limits.memory"),
        ({"proxy": False}, "spec.proxy to true"),
    ],
)
def test_adoption_takes_nothing_away(release, spec, reason):
    release.spec |= spec
    with pytest.raises(RefusedError, match=reason):
        release.step()
