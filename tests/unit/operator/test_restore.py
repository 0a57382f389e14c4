"""Restores, claims that have lost their record, and the scripts of the Jobs."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
from msgspec.structs import replace

from raftkv.operator import jobs, objects
from raftkv.operator.names import VOLUME
from raftkv.operator.spec import RefusedError
from raftkv.operator.steps import Delete
from tests.unit.operator.world import CLAIM, THREE, World

REQUEST = {"source": "s3://b/p", "toTime": "2026-01-02T00:00:00Z"}
OTHERS = [{"toTime": "2026-01-01T00:00:00Z"}, {"toTime": ""}, {"source": "s3://b/q"}]
RESULT = {"source": "s3://b/p/one", "time": "2026-01-01T23:00:00Z", "keys": 1, "warnings": ["the archive ends early"]}


def finish(world, prefix="", **report):
    world.finish_job(message=json.dumps(report), prefix=prefix)
    world.settle()


@pytest.fixture
def restored():
    world = World(restore=REQUEST, replicas=1)
    world.settle()
    finish(world, cluster_id="new", **RESULT)
    return world


def test_the_status_has_the_time_and_the_warnings_of_a_restore(restored):
    assert restored.condition("Restored")["message"].endswith("as of 2026-01-01T23:00:00Z; the archive ends early")
    assert restored.status["restore"] == RESULT


@pytest.mark.parametrize("change", OTHERS)
def test_a_second_restore_is_refused_and_the_first_one_resumes(restored, change):
    restored.spec["restore"] = REQUEST | change
    assert "cannot be restored again" in restored.condition("Ready")["message"]
    restored.recreate("ConfigMap")
    with pytest.raises(RefusedError, match="was restored from s3://b/p to 2026-01-02T00:00:00Z"):
        restored.step()
    restored.spec["restore"] = REQUEST | {"credentialsSecret": "another"}
    restored.settle()
    assert (restored.record.owner, restored.replicas(), restored.seen().jobs) == (restored.uid, 1, {})


def test_a_cluster_that_release_0_2_restored_runs_on_and_resumes_without_the_request(restored):
    restored.put(objects.config_map(restored.seen(), replace(restored.record, restored=None, restore_request=None)))
    restored.step()
    assert restored.condition("Ready")["reason"] == "Progressing"
    restored.spec["restore"] = REQUEST | OTHERS[0]
    assert "cannot be restored again" in restored.condition("Ready")["message"]
    restored.spec["restore"] = REQUEST
    restored.recreate("ConfigMap")
    with pytest.raises(RefusedError, match="a time that was not recorded"):
        restored.step()
    del restored.spec["restore"]
    restored.settle()
    assert (restored.pod_setting("0.cluster_id"), restored.replicas()) == ("new", 1)


def test_shards_are_restored_to_the_point_of_the_first_or_do_not_start():
    world = World(restore={"source": "s3://b/p"}, shards=2)
    world.settle()
    assert len(world.job_containers()) == 1
    finish(world, cluster_id="db-s0.aaa", point="token", keys=1)
    assert " --point token " in world.job_containers()[1]["command"][2]
    finish(world, "db-s1", cluster_id="db-s1.bbb", keys=1)
    assert "the shards reached different points" in world.condition("Ready")["message"]
    assert world.replicas() == world.replicas("db-s1") == 0
    finish(world, "db-s1", cluster_id="db-s1.aaa", keys=1)
    assert world.replicas() == world.replicas("db-s1") == 1


def test_a_restore_replaces_only_data_that_no_node_has_used(tmp_path):
    world = World(restore={"source": "s3://b/p", "toTime": ""})
    world.settle()
    (job,), (server,) = (
        world.job_containers(),
        world.objects["StatefulSet", "db"]["spec"]["template"]["spec"]["containers"],
    )
    assert not {"--to-time", "--point"} & set(job["command"][2].split())

    def run(container):
        script = f"raftkv() {{ mkdir {VOLUME}/data; exit; }}\n" + container["command"][2].replace("exec raftkv", "true")
        script = script.replace(jobs.REPORT, os.devnull).replace(VOLUME, str(tmp_path))
        return subprocess.run(["sh", "-c", script], check=False).returncode

    assert [run(container) for container in (job, job, server, job)] == [0, 0, 0, 1]
    assert (tmp_path / "data").exists()


def test_a_time_that_was_never_stored_is_refused_in_the_terms_of_the_spec():
    world = World(restore=REQUEST | {"strict": True})
    world.settle()
    assert "--strict" in world.job_containers()[0]["command"][2]
    world.finish_job("Failed", "use another --to-time, or leave out --strict")
    assert world.condition("Ready")["message"].endswith("use another toTime, or leave out strict: true")
    world.spec["restore"] = REQUEST
    world.settle()
    assert "--strict" not in world.job_containers()[0]["command"][2]


def test_a_restore_starts_again_if_its_claim_is_deleted():
    world = World(restore=REQUEST)
    world.settle()
    world.delete_claim("db-0")
    finish(world, cluster_id="new", **RESULT)
    assert (world.record.restored, world.seen().jobs) == (None, {})
    del world.objects[CLAIM, "data-db-0"]
    assert [step.body["kind"] for step in world.settle()] == [CLAIM, "Job"]


def test_a_volume_that_is_too_small_for_a_restore_can_grow():
    world = World(restore=REQUEST)
    world.settle()
    world.add_claim("db-0")
    world.spec["storage"] = {"size": "1Ti"}
    world.settle()
    assert world.objects[CLAIM, "data-db-0"]["spec"]["resources"]["requests"]["storage"] == "1Ti"


def volume(*pods, namespace="ns", **fields):
    members = [{"node_id": pod, "address": f"{pod}.db-nodes.{namespace}.svc:17379", "voter": True} for pod in pods]
    return json.dumps({"cluster_id": "old", "last_term": 1, "last_index": 5, "members": members} | fields)


@pytest.fixture
def claims():
    world = World.running()
    world.recreate()
    with pytest.raises(RefusedError, match=r"To resume it, set spec\.adopt"):
        world.step()
    world.spec |= {"adopt": True, "replicas": 1}
    assert [step.body["kind"] for step in world.settle()] == ["Job"] * 3
    world.finish_job(message=volume("db-0"))
    return world


def test_claims_without_a_record_are_resumed_with_their_newest_members(claims):
    claims.finish_job("Failed", "unreadable", "db-1")
    claims.finish_job(message=volume(*THREE, last_index=6), prefix="db-2")
    assert CLAIM not in {step.kind for step in claims.settle(Delete)}
    assert (claims.pod_setting("0.cluster_id"), claims.pod_setting("0.join"), claims.replicas()) == ("old", "yes", 3)


@pytest.mark.parametrize(
    ("prefix", "message", "reason"),
    [
        ("db-1", volume("db-1", cluster_id="other"), "data-db-0 of old, data-db-1 of other"),
        ("db", volume(*THREE, namespace="production"), "a member at db-0.db-nodes.production.svc"),
        ("db", "", "none holds a member"),
    ],
    ids=["mixed", "copied", "empty"],
)
def test_claims_that_are_not_this_clusters_start_nothing(claims, prefix, message, reason):
    claims.finish_job(message=message, prefix=prefix)
    assert claims.settle() == []
    assert reason in claims.condition("Ready")["message"]


@pytest.mark.parametrize("length", [300, 8000])
def test_a_long_report_fits_in_a_termination_message(length):
    report = {"keys": 1, "point": "p" * length, "warnings": ["w" * 200] * 50, "shards": [0] * 5000}
    words = [sys.executable, "-c", jobs.SUMMARIZE, "keys", "point", "warnings"]
    printed = subprocess.check_output(words, input=json.dumps(report), text=True)
    assert len(printed) < 4096
    assert json.loads(printed)["warnings"][-2:] == ["w" * 200, "further warnings are left out"]
    assert ("point" in json.loads(printed)) == (length == 300)


@pytest.mark.parametrize(
    ("keys", "login"), [({}, ":shared"), ({"operator-user": "admin\n", "operator-password": "r $x\r\n"}, "admin:r $x")]
)
def test_a_backup_logs_in_like_the_operator(keys, login):
    seen, secrets = World().seen(), {"own": keys, "db-mounted": {"password": "shared"}}
    (container,) = jobs.backup(seen.spec, seen.names(0), "db-0", "s3://b/p")["template"]["spec"]["containers"]
    sources = {item["name"]: item["valueFrom"]["secretKeyRef"] for item in container["env"] if "valueFrom" in item}
    env = {name: value for name, source in sources.items() if (value := secrets[source["name"]].get(source["key"]))}
    script = 'raftkv() { echo "$RAFTKV_USER:$REDISCLI_AUTH"; exit; }\n' + container["command"][2]
    assert subprocess.check_output(["sh", "-c", script], env=env | {"PATH": os.defpath}) == f"{login}\n".encode()
