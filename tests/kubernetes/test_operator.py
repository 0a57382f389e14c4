"""The operator on a real Kubernetes, under a checked load, while it is killed repeatedly."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime

import pytest

from raftkv.operator import lease
from raftkv.operator.spec import API_VERSION, BACKUP
from raftkv.tls.authority import Authority
from tests.kubernetes.harness import (
    IMAGE,
    OLD_IMAGE,
    OLD_OPERATOR_IMAGE,
    PASSWORD,
    CommandError,
    chart_values,
    wait_until,
)
from tests.kubernetes.operated import OPERATOR_PODS, Cluster, new_operator

GAP_S = 10
"""Writes pause for an election at most. Without a quorum, they would pause for a pod's restart."""
THREE = ["raftkv-0", "raftkv-1", "raftkv-2"]


def assert_available(load):
    report = load.check()
    assert report.failed == []
    assert report.longest_gap_s < GAP_S


def test_members_grow_and_shrink_and_volumes_are_replaced(namespace, operator, cluster, load):
    with operator.scenario("create"):
        cluster.create()
        cluster.wait_ready()
    load.start(namespace)
    first = cluster.uids()
    with operator.scenario("grow to five"):
        cluster.edit(replicas=5)
        cluster.wait_ready()
    assert cluster.voters() == [[*THREE, "raftkv-3", "raftkv-4"]]
    with operator.scenario("shrink to three"):
        cluster.edit(replicas=3)
        cluster.wait_ready()
        wait_until(lambda: cluster.uids() == first, "only the first three pods exist, and none has restarted")
    assert cluster.voters() == [THREE]
    assert len(cluster.uids("pvc")) == 5
    with operator.scenario("grow over a removed member's claim, and shrink"):
        for replicas in (4, 3):
            cluster.edit(replicas=replicas)
            cluster.wait_ready()
            assert len(cluster.voters()[0]) == replicas

    for pod, with_pod in (("raftkv-0", True), ("raftkv-1", False)):
        claim = cluster.uids("pvc")[f"data-{pod}"]
        with operator.scenario(f"replace a deleted claim{' and pod' * with_pod}"):
            began, kills = time.monotonic(), operator.kills
            namespace.kubectl("delete", "--wait=false", f"pvc/data-{pod}", *([f"pod/{pod}"] if with_pod else []))
            cluster.wait_replaced(pod, claim)
            # After every third kill, no operator may act until the lease has expired.
            assert time.monotonic() - began < 60 + lease.DURATION_S * (operator.kills // 3 - kills // 3)
        assert cluster.voters() == [THREE]
    assert_available(load)


def test_shards_grow_and_shrink(namespace, operator, cluster, load):
    cluster.create(settings={"session_ttl_s": 30})
    cluster.wait_ready()
    load.start(namespace, redis_port=10379)
    first = cluster.uids()

    def slots():
        shards = json.loads(namespace.raftkv("shards", "status", "--json"))["shards"]
        return [shard["slots"] for shard in shards if shard["state"] != "retired"]

    with operator.scenario("grow to two shards"):
        cluster.edit(shards=2)
        cluster.wait_ready()
    assert len(slots()) == 2
    assert min(slots()) > 4000
    load.wait_for_writes()
    with operator.scenario("shrink to one shard"):
        cluster.edit(shards=1)
        cluster.wait_ready()
        wait_until(lambda: cluster.uids() == first, "only the first pods exist, and none has restarted")
    assert slots() == [16384]
    with operator.scenario("grow over a removed shard's claims"):
        cluster.edit(shards=2)
        cluster.wait_ready()
    assert len(slots()) == 2
    assert_available(load)


def test_a_release_of_the_present_chart_is_adopted(namespace, cluster):
    namespace.install(chart_values(replicas=1, founders=1))
    namespace.raftkv("cli", "SET", "kept", "value")
    cluster.create(replicas=1, secretName="raftkv", adopt=True)
    cluster.wait_ready()
    wait_until(lambda: "value" in namespace.raftkv("cli", "-h", "raftkv", "GET", "kept"), "the Service has the new pod")


def test_a_release_is_adopted_and_upgraded_with_a_broken_pod(namespace, operator, cluster, load, old_chart):
    namespace.install(chart_values(OLD_IMAGE, settings={"maxclients": 777}), old_chart)
    load.start(namespace)
    claims = cluster.uids("pvc")
    cluster.create(image=OLD_IMAGE, secretName="raftkv")
    cluster.wait_for("Ready", "Refused", "set spec.adopt")
    with operator.scenario("adopt"):
        cluster.edit(adopt=True)
        cluster.wait_ready()
    namespace.kubectl("delete", "secret", "-l", "owner=helm,name=raftkv")
    shard = cluster.status()["shards"][0]
    assert (shard["clusterId"], shard["clusterVersion"]) == (f"{namespace.name}.raftkv", 9)

    # This pod stays broken, whatever its image, until its directory is writable again.
    def set_mode(mode):
        words = ["chmod", mode, "/var/lib/raftkv/data"]
        container = {"name": "chmod", "image": IMAGE, "command": words}
        container["volumeMounts"] = [{"name": "data", "mountPath": "/var/lib/raftkv"}]
        volume = {"name": "data", "persistentVolumeClaim": {"claimName": "data-raftkv-1"}}
        spec = {"restartPolicy": "Never", "containers": [container], "volumes": [volume]}
        namespace.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"chmod-{mode}"}, "spec": spec})
        wait_until(lambda: namespace.get("pod", f"chmod-{mode}")["status"]["phase"] == "Succeeded", "the mode is set")

    set_mode("000")
    namespace.kubectl("delete", "pod", "raftkv-1")
    cluster.wait_for("Ready", "Progressing", "raftkv-1 is CrashLoopBackOff")
    before = cluster.uids()
    with operator.scenario("upgrade with a broken pod"):
        cluster.edit(image=IMAGE)
        cluster.wait_for("Ready", "Progressing", "pods to update: 2")
        cluster.wait_for("Ready", "Progressing", "raftkv-1 is CrashLoopBackOff")
        kills = operator.kills
        wait_until(lambda: operator.kills >= kills + 2, "further operators have had their turn")
        assert [pod for pod, uid in cluster.uids().items() if uid != before[pod]] == ["raftkv-1"]
    with operator.scenario("finish the upgrade"):
        set_mode("700")
        namespace.kubectl("delete", "pod", "raftkv-1")
        cluster.wait_ready()
        wait_until(lambda: cluster.status()["shards"][0].get("clusterVersion", 0) >= 10, "the cluster version rises")
    assert {pod["spec"]["containers"][0]["image"] for pod in namespace.pods().values()} == {IMAGE}
    assert "777" in namespace.raftkv("cli", "CONFIG", "GET", "maxclients")
    assert cluster.uids("pvc") == claims

    before = cluster.uids()
    with operator.scenario("a bad image stops at one pod, and is taken back"):
        cluster.edit(image="raftkv:missing", imagePullPolicy="Never")
        cluster.wait_for("Ready", "Progressing", "ErrImageNeverPull")
        kills = operator.kills
        wait_until(lambda: operator.kills > kills + 1, "another operator has had its turn")
        cluster.edit(image=IMAGE, imagePullPolicy="IfNotPresent")
        cluster.wait_ready()
    assert sum(uid != before[pod] for pod, uid in cluster.uids().items()) == 1
    assert_available(load)


@pytest.mark.skipif(not OLD_OPERATOR_IMAGE, reason="set KUBERNETES_TEST_OLD_OPERATOR_IMAGE to an image of 0.2.0")
def test_a_cluster_of_the_previous_operator_is_taken_over_without_a_restart_and_upgraded(namespace, load, store):
    with new_operator(namespace.name, OLD_OPERATOR_IMAGE) as operator:
        cluster, backup = Cluster(namespace), {"to": store.url("p"), "credentialsSecret": "s3"}
        cluster.set_secret("s3", store.env)
        cluster.create(image=OLD_OPERATOR_IMAGE, storage={"size": "1Gi", "retain": False}, backup=backup)
        cluster.wait_ready()
        load.start(namespace)
        pods = cluster.uids()
        operator.install()
        wait_until(lambda: cluster.condition("BackedUp"), "the new operator reports")
        cluster.wait_for_passes()
        cluster.wait_ready()
        assert cluster.uids() == pods
        assert "ownerReferences" not in namespace.kubectl("get", "pvc,configmaps", "-o", "json")
        assert load.check().failed_plain == []
        load.resume()
        cluster.edit(image=IMAGE)
        cluster.wait_ready()
        cluster.wait_for("BackedUp", "Restorable")
        assert_available(load)
        cluster.delete()
        wait_until(lambda: not (cluster.uids("pvc") or cluster.uids("configmaps")), "nothing is retained")


def test_secrets_rotate_and_tls_is_enabled(namespace, operator, cluster, load, tmp_path):
    cluster.create()
    cluster.wait_ready()
    load.start(namespace)
    first = cluster.uids()

    def accepts(password):
        replies = [namespace.raftkv("cli", "AUTH", password, pod=pod, check=False) for pod in THREE]
        return ["OK" in reply for reply in replies]

    with operator.scenario("rotate both secrets"):
        version = cluster.set_secret("passwords", {"password": "second-password", "peer-secret": "second-peer-secret"})
        # A rotation can be over before the first random kill.
        cluster.wait_for("SecretsApplied", "Rotating")
        operator.home.kubectl("delete", "pod", "-l", OPERATOR_PODS, "--now")
        wait_until(lambda: cluster.status().get("secretVersion") == version, "the new password works everywhere")
    assert accepts("second-password") == accepts(PASSWORD) == [True] * 3
    load.configure(password="second-password")
    with operator.scenario("drop the old password"):
        cluster.edit(oldPasswordSeconds=0)
        cluster.wait_for("SecretsApplied", "Applied")
    assert accepts(PASSWORD) == [False] * 3
    load.wait_for_writes(50)
    assert cluster.uids() == first
    report = load.check()
    assert (report.failed, report.failed_plain) == ([], [])
    said = namespace.kubectl("get", "events,raftkvclusters,configmaps", "-o", "json")
    said += operator.home.kubectl("logs", "-l", OPERATOR_PODS, "--tail=-1", check=False)
    assert not [secret for secret in (PASSWORD, "second-password", "second-peer-secret") if secret in said]

    load.resume()
    authority = Authority(tmp_path)
    certificate, key = authority.issue("node", [f"*.raftkv-nodes.{namespace.name}.svc", f"raftkv.{namespace.name}.svc"])
    files = {"tls.crt": certificate, "tls.key": key, "ca.crt": authority.file}
    cluster.set_secret("tls", {name: path.read_text() for name, path in files.items()})
    with operator.scenario("enable TLS between peers, and offer it to clients"):
        cluster.edit(tls={"secretName": "tls", "clients": "optional"})
        cluster.wait_for("Ready", "Ready", within_s=900)
    assert "yes" in namespace.raftkv("cli", "CONFIG", "GET", "tls-peers")
    load.configure(tls={"cacert": authority.file.read_text()})
    load.wait_for_writes()
    assert_available(load)


def test_lost_quorum_is_reported_and_recovered_once(namespace, operator, cluster, load):
    cluster.create()
    cluster.wait_ready()
    load.start(namespace)
    before = cluster.status()["shards"][0]
    # A follower may lack acknowledged writes, whose loss the check of the history would report.
    survivor = before["leader"]
    lost = [pod for pod in THREE if pod != survivor]
    with operator.scenario("detect the loss of two volumes"):
        namespace.delete_volumes(*lost)
        message = cluster.wait_for("QuorumLost", "VolumesLost", f"{', '.join(lost)} lost their data")
    assert f"Survivors: {survivor} (" in message
    assert cluster.condition("Available")["status"] == "False"
    request = {"survivor": survivor, "incident": cluster.status()["incident"]}
    assert json.dumps(request) in message
    cluster.edit(recovery=request | {"survivor": lost[0]})
    cluster.wait_for("Ready", "QuorumLost", f"{lost[0]} is not a survivor")

    with operator.scenario("recover from the survivor"):
        cluster.edit(recovery=request)
        cluster.wait_ready()
    after = cluster.status()["shards"][0]
    assert (after["voters"], after["clusterId"] != before["clusterId"]) == (THREE, True)
    copy = f"/var/lib/raftkv/before-recovery-{request['incident']}"
    assert before["clusterId"] in namespace.kubectl("exec", survivor, "--", "raftkv", "recover", "--data", copy)
    load.wait_for_writes()
    load.check()

    with operator.scenario("neither an old request nor empty pods found a cluster"):
        namespace.delete_volumes(*lost)
        cluster.wait_for("QuorumLost", "VolumesLost")
        assert cluster.status()["incident"] != request["incident"]
        namespace.delete_volumes(survivor)
        cluster.wait_for("QuorumLost", "VolumesLost", "There is no survivor")
        kills = operator.kills
        wait_until(lambda: operator.kills > kills + 1, "another operator has had its turn")
    assert [pod["status"]["phase"] for pod in namespace.pods().values()] == ["Running"] * 3
    assert namespace.ready_pods() == []
    assert cluster.status()["shards"][0]["clusterId"] == after["clusterId"]


@pytest.mark.parametrize(("shards", "replicas"), [(1, 3), (2, 1)])
def test_a_deleted_namespace_is_restored_to_a_point_in_time(
    namespace, operator, cluster, load, store, shards, replicas
):
    size = {"shards": shards, "replicas": replicas}
    cluster.set_secret("s3", store.env)
    backup = {"to": store.url("first"), "credentialsSecret": "s3", "intervalSeconds": 60}
    cluster.create(**size, backup=backup, settings={"archive_file_s": 2})
    cluster.wait_ready()
    load.start(namespace, redis_port=10379)
    with operator.scenario("take one backup"):
        spec = {"cluster": "raftkv"}
        namespace.apply({"apiVersion": API_VERSION, "kind": BACKUP, "metadata": {"name": "now"}, "spec": spec})
        wait_until(
            lambda: namespace.get("raftkvbackup", "now").get("status", {}).get("phase") in {"Succeeded", "Failed"},
            "it ends",
        )
    status = namespace.get("raftkvbackup", "now")["status"]
    assert status["phase"] == "Succeeded", status
    assert store.keys(status["address"].removeprefix(store.url("")).rpartition("/")[0])
    moment = load.now()
    load.wait_for_writes(200)  # for longer than archive_file_s
    load.check()

    namespace.delete()
    namespace.create()
    operator.install()  # its Role was in the namespace
    cluster.set_secret("s3", store.env)
    restore = {"source": store.url("wrong"), "credentialsSecret": "s3"}
    restore["toTime"] = datetime.fromtimestamp(moment, UTC).isoformat()
    cluster.create(**size, restore=restore, backup=backup)
    cluster.wait_for("Ready", "Progressing", "the restore failed")
    with operator.scenario(f"restore {shards} shards"):
        cluster.edit(restore={"source": store.url("first")})
        cluster.wait_ready()
    assert [len(voters) for voters in cluster.voters()] == [replicas] * shards
    print(f"{load.check_restored(moment)} writes from before that time are present, and none from after it")

    if replicas > 1:
        namespace.raftkv("cli", "SET", "after", "the restore")
        claim = cluster.uids("pvc")["data-raftkv-0"]
        namespace.delete_volumes("raftkv-0")
        cluster.wait_replaced("raftkv-0", claim)
        assert "the restore" in namespace.raftkv("cli", "GET", "after")
        assert namespace.get("jobs")["items"] == []


def test_invalid_resources_are_refused_and_volumes_outlive_their_resource(namespace):
    with new_operator("") as operator:
        cluster, broken = Cluster(namespace), Cluster(namespace, "broken")
        for name, spec, reason in (
            ("a", {"replicas": 0}, "spec.replicas"),
            ("a", {"replica": 3}, "unknown field"),
            ("a-s1", {}, "the name must"),
            ("a", {"adopt": True, "restore": {"source": "s3://b/p"}}, "exclude each other"),
        ):
            with pytest.raises(CommandError, match=reason):
                Cluster(namespace, name).create(**spec)
        broken.create(settings={"fsnyc": "always"})
        cluster.create(replicas=1)
        broken.wait_for("Ready", "Refused", "did you mean fsync?")
        cluster.wait_ready()
        for spec, reason in (
            ({"storage": {"size": "1Mi"}}, "cannot shrink"),
            ({"restore": {"source": "s3://b"}}, "a new cluster"),
        ):
            with pytest.raises(CommandError, match=reason):
                cluster.edit(**spec)
        account = f"--as=system:serviceaccount:{operator.home.name}:raftkv-operator"
        for denied in (("create", "pods", "--subresource=exec"), ("list", "secrets"), ("create", "pods")):
            assert namespace.kubectl("auth", "can-i", account, *denied, check=False).startswith("no")
        pod, _ = wait_until(operator.holder, "an operator holds the lease")
        metrics = namespace.kubectl(
            "get", "--raw", f"/api/v1/namespaces/{operator.home.name}/pods/{pod}:8379/proxy/metrics"
        )
        assert f'raftkv_expected_members{{cluster="raftkv",namespace="{namespace.name}"}} 1.0' in metrics
        namespace.raftkv("cli", "SET", "kept", "value")

        first = cluster.uids()
        cluster.edit(paused=True, disruptionBudget=False, storage={"size": "2Gi"})
        cluster.wait_for("Ready", "Paused")
        assert list(cluster.uids("pdb")) == ["raftkv"]
        cluster.edit(paused=False)
        wait_until(
            lambda: "2Gi" in namespace.kubectl("get", "sts/raftkv", "-o=jsonpath={.spec.volumeClaimTemplates}"),
            "new claims get the new size",
        )
        assert (cluster.uids("pdb"), cluster.uids()) == ({}, first)

        namespace.kubectl("delete", "raftkvcluster", "raftkv")
        wait_until(lambda: not cluster.uids(), "the pod is gone")
        cluster.create(replicas=1, restore={"source": "s3://b/p"})
        cluster.wait_for("Ready", "Refused", "claims of an earlier cluster exist (data-raftkv-0)")
        cluster.edit(restore=None, storage={"retain": False})
        cluster.wait_ready()
        assert "value" in namespace.raftkv("cli", "GET", "kept")
        namespace.kubectl("delete", "raftkvcluster", "raftkv")
        wait_until(lambda: not (cluster.uids("pvc") or cluster.uids("configmaps")), "nothing is retained")
