"""The operator on a real Kubernetes, after a user's mistakes. Clusters have one member where that is enough."""

from __future__ import annotations

import json
import re
from datetime import UTC, datetime

import pytest

from raftkv.operator.spec import API_VERSION, BACKUP
from raftkv.tls.authority import Authority
from tests.kubernetes.harness import IMAGE, PASSWORD, PEER_SECRET, CommandError, wait_until
from tests.kubernetes.operated import Cluster

REJECT_ROUTES = """\
import fcntl, socket, struct, sys
def address(ip): return struct.pack("H2x4s8x", socket.AF_INET, socket.inet_aton(ip))
for ip in sys.argv[1:]:  # SIOCADDRT with RTF_UP, RTF_HOST and RTF_REJECT
    fcntl.ioctl(socket.socket(), 0x890B, struct.pack("8x16s16x16sH62x", address(ip), address("255.255.255.255"), 0x205))
"""
"""Cuts a pod off from other pods. The image has neither ip nor iptables."""


def test_a_wrong_class_size_memory_limit_and_certificate_are_named_and_corrected(cluster, tmp_path):
    cluster.create(replicas=1, storage={"className": "typo", "size": "1Gi"}, resources={"limits": {"memory": "24Mi"}})
    cluster.wait_for("Ready", "Progressing", "data-raftkv-0 waits for a volume of 1Gi in the storage class typo")
    cluster.edit(storage={"size": "900Ti"})
    cluster.wait_for("Ready", "Progressing", "waits for a volume of 900Ti")
    cluster.edit(storage={"size": "1Gi"})
    cluster.wait_for("Ready", "Progressing", "waits for a volume of 1Gi")
    cluster.edit(storage={"className": ""})
    cluster.wait_for("Ready", "Progressing", "OOMKilled: raise spec.resources.limits.memory")

    authority = Authority(tmp_path)
    certificate, key = authority.issue("node", ["wrong.example"])
    files = {"tls.crt": certificate, "tls.key": key, "ca.crt": authority.file}
    cluster.set_secret("tls", {name: path.read_text() for name, path in files.items()})
    cluster.edit(resources={"limits": {"memory": "1Gi"}, "requests": {"cpu": "50m"}}, tls={"secretName": "tls"})
    assert "raftkv-0.raftkv-nodes" in cluster.wait_for("Ready", "Progressing", "CrashLoopBackOff (exit status 2")
    cluster.edit(tls=None)
    cluster.wait_ready()

    cluster.edit(storage={"size": "900Ti"})
    cluster.wait_for("Ready", "Progressing", "is to grow to 900Ti")
    with pytest.raises(CommandError, match="cannot shrink"):
        cluster.edit(storage={"size": "1Mi"})
    cluster.edit(storage={"size": cluster.status()["storageSize"]})
    cluster.wait_ready()


def test_the_last_copy_survives_deletions_and_edits(namespace, operator, cluster):
    cluster.create(replicas=1, storage={"size": "1Gi", "retain": False})
    cluster.wait_ready()
    namespace.raftkv("cli", "SET", "kept", "value")
    claims = cluster.uids("pvc")
    cluster.edit(paused=True)
    with operator.stopped():
        cluster.edit(storage={"retain": True})
        namespace.kubectl("delete", "raftkvcluster", "raftkv", "--wait=false")
    cluster.delete()
    namespace.kubectl("delete", "configmap", "raftkv-record")

    cluster.create(replicas=1)
    cluster.wait_for("Ready", "Refused", "To resume it, set spec.adopt")
    cluster.edit(adopt=True)
    cluster.wait_ready()
    assert "value" in namespace.raftkv("cli", "GET", "kept")

    pods = cluster.uids()
    namespace.kubectl("delete", "pvc", "data-raftkv-0", "--wait=false")
    cluster.edit(resources={"limits": {"memory": "1Gi"}})
    cluster.wait_for_passes()
    cluster.wait_for("Ready", "Progressing", "raftkv-0 keeps its deleted claim")
    assert (cluster.uids(), cluster.uids("pvc"), namespace.ready_pods()) == (pods, claims, ["raftkv-0"])
    cluster.edit(replicas=3)
    cluster.wait_replaced("raftkv-0", claims["data-raftkv-0"])
    assert "value" in namespace.raftkv("cli", "GET", "kept")


def test_a_misspelled_setting_and_image_hold_up_no_repair(namespace, cluster):
    cluster.create()
    cluster.wait_ready()
    namespace.raftkv("cli", "SET", "kept", "value")
    cluster.edit(settings={"fsnyc": "no"}, image="raftkv:missing", imagePullPolicy="Never")
    cluster.wait_for("Ready", "Refused", "did you mean fsync?")
    version = cluster.set_secret("passwords", {"password": "second-password", "peer-secret": PEER_SECRET})
    wait_until(lambda: cluster.status().get("secretVersion") == version, "the new password works everywhere")
    claim = cluster.uids("pvc")["data-raftkv-1"]
    namespace.kubectl("delete", "pvc", "data-raftkv-1", "--wait=false")
    cluster.wait_refilled("raftkv-1", claim)

    namespace.delete_volumes("raftkv-0", "raftkv-2")
    cluster.wait_for("QuorumLost", "VolumesLost", "Survivors: raftkv-1 (term")
    cluster.edit(recovery={"survivor": "raftkv-1", "incident": cluster.status()["incident"]})
    cluster.wait_for("Ready", "Refused", "ErrImageNeverPull")
    cluster.edit(image=IMAGE, imagePullPolicy="IfNotPresent")
    wait_until(lambda: len(namespace.ready_pods()) == 3, "the members have grown back")
    assert "value" in namespace.raftkv("cli", "GET", "kept")
    cluster.edit(settings=None)
    cluster.wait_ready()


def test_no_request_through_the_service_fails_while_members_leave(namespace, cluster, load):
    cluster.create(replicas=5)
    cluster.wait_ready()
    load.start(namespace)
    cluster.edit(replicas=3)
    cluster.wait_ready()
    wait_until(lambda: len(cluster.uids()) == 3, "the removed pods are gone")
    report = load.check()
    assert (report.failed, report.failed_plain) == ([], [])


def test_an_operator_that_reaches_only_a_minority_restarts_none_of_the_majority(namespace, operator, cluster):
    cluster.create()
    cluster.wait_ready()
    # A machine that is cut off cannot report that its pod is unready. Here, the pods' probes are slow instead.
    cluster.edit(paused=True)
    cluster.wait_for("Ready", "Paused")
    slow = {"containers": [{"name": "raftkv", "readinessProbe": {"failureThreshold": 1000}}]}
    namespace.kubectl("patch", "statefulset", "raftkv", "-p", json.dumps({"spec": {"template": {"spec": slow}}}))
    namespace.kubectl("delete", "pod", "raftkv-2")
    wait_until(lambda: len(namespace.ready_pods()) == 3, "the pod is back")
    minority = namespace.get("pod", "raftkv-2"), operator.home.get("pod", operator.holder()[0])
    container = {
        "name": "partition",
        "image": IMAGE,
        "command": ["python", "-c", REJECT_ROUTES, *(pod["status"]["podIP"] for pod in minority)],
        "securityContext": {"runAsUser": 0, "runAsNonRoot": False, "capabilities": {"add": ["NET_ADMIN"]}},
    }
    for pod in ("raftkv-0", "raftkv-1"):
        body = namespace.get("pod", pod)
        body["spec"]["ephemeralContainers"] = [container]
        path = f"/api/v1/namespaces/{namespace.name}/pods/{pod}/ephemeralcontainers"
        namespace.kubectl("replace", "--raw", path, "-f", "-", stdin=json.dumps(body))
    cluster.wait_for("Available", "NoLeader")
    pods = cluster.uids()
    cluster.edit(paused=False, settings={"maxclients": 777})
    cluster.wait_for("Ready", "Progressing", "raftkv-0 may not restart")
    cluster.wait_for_passes(2)
    assert (cluster.uids(), len(namespace.ready_pods())) == (pods, 3)
    assert "OK" in namespace.raftkv("cli", "SET", "still", "served")


def mark_time(cluster):
    """Return the present time, once the cluster can be restored to it."""
    moment = datetime.now(UTC)
    wait_until(
        lambda: (times := cluster.status().get("restorable")) and datetime.fromisoformat(times["to"]) > moment,
        "the archive reaches that time",
    )
    return moment.isoformat()


def test_backups_follow_their_keys_and_user_and_a_second_restore_is_not_ignored(namespace, cluster, store):
    cluster.set_secret("s3", store.env | {"AWS_SECRET_ACCESS_KEY": "expired"})
    cluster.create(replicas=1, backup={"to": store.url("p"), "credentialsSecret": "s3"}, settings={"archive_file_s": 2})
    cluster.wait_for("BackedUp", "Failing", "access is denied")
    cluster.set_secret("s3", store.env)
    cluster.wait_for("BackedUp", "Restorable")
    cluster.wait_ready()
    times = {}
    for value in ("earlier", "later"):
        namespace.raftkv("cli", "SET", "key", value)
        times[value] = mark_time(cluster)

    namespace.raftkv("cli", "ACL", "SETUSER", "boss", "on", ">boss-password", "role:admin")
    login = {"operator-user": "boss\n", "operator-password": "boss-password\n"}
    cluster.set_secret("passwords", {"password": PASSWORD, "peer-secret": PEER_SECRET} | login)
    namespace.raftkv("cli", "--user", "boss", "--pass", "boss-password", "ACL", "SETUSER", "default", "off")
    namespace.apply(
        {"apiVersion": API_VERSION, "kind": BACKUP, "metadata": {"name": "now"}, "spec": {"cluster": "raftkv"}}
    )
    namespace.kubectl("wait", "raftkvbackup/now", "--for=condition=Complete", "--timeout=2m")

    copy = Cluster(namespace, "copy")
    cluster.delete()
    namespace.kubectl("delete", "secret", "passwords")
    restore = {"source": store.url("p"), "credentialsSecret": "s3"}
    copy.create(replicas=1, restore=restore | {"toTime": times["later"]})
    copy.wait_ready()
    assert "later" in namespace.raftkv("cli", "GET", "key", pod="copy-0")
    reached = datetime.fromisoformat(copy.status()["restore"]["time"])
    assert datetime.fromisoformat(times["earlier"]) < reached <= datetime.fromisoformat(times["later"])
    copy.delete()
    copy.create(replicas=1, restore=restore | {"toTime": times["earlier"]})
    copy.wait_for("Ready", "Refused", f"which was restored from {store.url('p')} to {times['later']}")
    namespace.kubectl("delete", "pvc", "data-copy-0")
    copy.wait_ready()
    assert "earlier" in namespace.raftkv("cli", "GET", "key", pod="copy-0")


def test_shards_of_a_running_source_are_restored_to_one_point(namespace, cluster, store, load):
    cluster.set_secret("s3", store.env)
    size = {"replicas": 1, "shards": 2}
    cluster.create(**size, backup={"to": store.url("p"), "credentialsSecret": "s3"}, settings={"archive_file_s": 1})
    cluster.wait_ready()
    load.start(namespace, redis_port=10379)
    mark_time(cluster)
    copy = Cluster(namespace, "copy")
    copy.create(
        **size,
        restore={"source": store.url("p"), "credentialsSecret": "s3", "toTime": "2099-01-01T00:00:00Z", "strict": True},
    )
    assert "strict" in copy.wait_for("Ready", "Progressing", "the restore failed")
    copy.edit(restore={"strict": False})
    copy.wait_for("Restored", "Warnings")
    load.pause()
    copy.wait_ready()
    status = copy.status()
    assert len({shard["clusterId"].rpartition(".")[2] for shard in status["shards"]}) == 1
    assert str(status["restore"]["keys"]) in namespace.raftkv("cli", "-p", "10379", "DBSIZE", pod="copy-0").split()


def test_a_prefix_with_two_histories_is_restored_only_after_a_choice(namespace, cluster, store):
    cluster.set_secret("s3", store.env)
    sources = cluster, Cluster(namespace, "staging")
    for source in sources:
        source.create(
            replicas=1, backup={"to": store.url("p"), "credentialsSecret": "s3"}, settings={"archive_file_s": 2}
        )
    for source in sources:
        source.wait_ready()
    for source in sources:
        namespace.raftkv("cli", "SET", "key", source.name, pod=f"{source.name}-0")
        mark_time(source)
    copy = Cluster(namespace, "copy")
    copy.create(replicas=1, restore={"source": store.url("p"), "credentialsSecret": "s3"})
    message = copy.wait_for("Ready", "Progressing", "the restore failed")
    assert store.url("p/staging") in message
    copy.edit(restore={"source": re.search(rf"{store.url('p/raftkv')}[\w.-]+", message)[0]})
    copy.wait_ready()
    assert "raftkv" in namespace.raftkv("cli", "GET", "key", pod="copy-0")


def test_a_restore_follows_corrections_and_replaces_no_earlier_data(namespace, cluster, store):
    cluster.set_secret("s3", store.env)
    cluster.create(replicas=1, backup={"to": store.url("p"), "credentialsSecret": "s3"}, settings={"archive_file_s": 2})
    cluster.wait_ready()
    namespace.raftkv("cli", "SET", "key", "value")
    restore = {"source": store.url("p"), "credentialsSecret": "s3", "toTime": mark_time(cluster)}
    volume = namespace.get("pvc", "data-raftkv-0")["spec"]["volumeName"]
    cluster.delete()

    # The source's volume is released, and reserved for the claim of the restore.
    def edit_volume(**spec):
        namespace.kubectl("patch", "pv", volume, "--type=merge", "-p", json.dumps({"spec": spec}))

    policy = namespace.get("pv", volume)["spec"]["persistentVolumeReclaimPolicy"]
    edit_volume(persistentVolumeReclaimPolicy="Retain")
    namespace.kubectl("delete", "pvc", "data-raftkv-0")
    edit_volume(claimRef={"uid": None, "resourceVersion": None})
    cluster.create(replicas=1, restore=restore, serviceAccountName="typo")
    cluster.wait_for("Ready", "Progressing", "has not started (see kubectl describe job")
    cluster.edit(serviceAccountName="")
    cluster.wait_for("Ready", "Progressing", "the volume holds the data of an earlier cluster")
    edit_volume(persistentVolumeReclaimPolicy=policy)
    namespace.kubectl("delete", "pvc", "data-raftkv-0", "--wait=false")
    cluster.wait_ready()
    assert "value" in namespace.raftkv("cli", "GET", "key")
    cluster.edit(restore={"toTime": ""})
    cluster.wait_for("Ready", "Refused", "cannot be restored again")

    # The pod still holds the deleted claim when the next resource appears.
    namespace.kubectl("delete", "raftkvcluster/raftkv", "pvc/data-raftkv-0", "--wait=false")
    cluster.create(replicas=1, secretName="passwords")
    cluster.wait_ready()
    assert "value" not in namespace.raftkv("cli", "GET", "key")


def test_combined_edits_and_deletions_lose_no_write(namespace, cluster, load):
    cluster.create(storage={"size": "1Gi", "retain": False})
    cluster.wait_ready()
    load.start(namespace)
    claim = cluster.uids("pvc")["data-raftkv-0"]
    cluster.edit(replicas=1, settings={"maxclients": 777}, storage={"size": "2Gi"})
    cluster.set_secret("passwords", {"password": PASSWORD, "peer-secret": "second-peer-secret"})
    namespace.kubectl("delete", "pvc", "--all", "--wait=false")
    namespace.kubectl("delete", "configmap", "raftkv-record")
    cluster.wait_replaced("raftkv-0", claim)
    wait_until(lambda: list(cluster.uids("pvc")) == ["data-raftkv-0"], "the other claims are gone")
    assert "777" in namespace.raftkv("cli", "CONFIG", "GET", "maxclients")
    load.wait_for_writes()
    load.check()
