"""The Helm chart without the operator, under a checked write load. The steps are those of the manual."""

from __future__ import annotations

import json
import re
import time

import pytest

from raftkv.tls.authority import Authority
from tests.kubernetes.harness import (
    CHART,
    IMAGE,
    OLD_IMAGE,
    PASSWORD,
    PEER_SECRET,
    WITHIN_S,
    CommandError,
    chart_values,
    image_values,
    wait_until,
)

PODS = ["raftkv-0", "raftkv-1", "raftkv-2"]
DATA = "/var/lib/raftkv/data"
GAP_S = 5
"""Writes may pause for an election, but not for the restart of a pod."""


def upgrade(namespace, *flags, wait=True, **values):
    waits = ["--wait", "--wait-for-jobs"] if wait else []
    started = time.monotonic()
    words = ["upgrade", "raftkv", CHART, "--reuse-values", "--timeout=10m", *waits, *flags]
    output = namespace.helm(*words, values=values)
    print(f"upgrade with {', '.join(values)}: {time.monotonic() - started:.0f} s")
    return output


def voters(namespace, pod="raftkv-0"):
    return sorted(json.loads(namespace.raftkv("cluster", "autopilot", "status", "--json", pod=pod))["voters"])


def identities(namespace):
    return {name: pod["metadata"]["uid"] for name, pod in namespace.pods().items()}


def restart(namespace, *pods):
    """Delete pods, and wait until their successors run."""
    old = set(identities(namespace).values())
    namespace.kubectl("delete", "pod", *pods, "--wait=false")

    def replaced():
        found = namespace.pods()
        new = [found[pod] for pod in pods if pod in found and found[pod]["metadata"]["uid"] not in old]
        return [pod["status"]["phase"] for pod in new] == ["Running"] * len(pods)

    wait_until(replaced, "the pods are replaced")


def begin_maintenance(namespace, *pods):
    namespace.kubectl("create", "configmap", "raftkv-maintenance", f"--from-literal=pods={' '.join(pods)}")
    restart(namespace, *pods)


def end_maintenance(namespace, *pods):
    namespace.kubectl("delete", "configmap", "raftkv-maintenance")
    restart(namespace, *pods)


def wait_ready(namespace, pods=PODS):
    wait_until(lambda: namespace.ready_pods() == pods, f"{pods} are ready")


def shell(namespace, pod, script):
    return namespace.kubectl("exec", pod, "--", "sh", "-c", script)


def founders(namespace, pod):
    return namespace.kubectl("exec", pod, "--", "printenv", "RAFTKV_PEERS").strip()


def certificates(namespace, folder):
    """Create the Secret raftkv-tls with the documented names, and return the load's TLS option."""
    authority = Authority(folder)
    names = [f"*.raftkv-nodes.{namespace.name}.svc", f"raftkv.{namespace.name}.svc", "raftkv"]
    certificate, key = authority.issue("node", names)
    files = {"tls.crt": certificate, "tls.key": key, "ca.crt": authority.file}
    namespace.kubectl("create", "secret", "generic", "raftkv-tls", *(f"--from-file={k}={v}" for k, v in files.items()))
    return {"cacert": authority.file.read_text()}


def assert_available(load):
    report = load.check()
    assert report.failed == []
    assert report.longest_gap_s < GAP_S


def test_members_follow_the_replicas_and_a_deleted_volume_is_replaced(namespace, load):
    namespace.install(chart_values())
    load.start(namespace)
    before = identities(namespace)
    # The second growth finds the volumes of the removed members.
    for replicas in (5, 3, 4, 3):
        upgrade(namespace, replicas=replicas)
        assert voters(namespace) == [f"raftkv-{number}" for number in range(replicas)]
        wait_until(lambda: namespace.get("pdb", "raftkv")["status"]["disruptionsAllowed"] == 1, "a drain may proceed")
    wait_until(lambda: identities(namespace) == before, "only the first pods remain, and none has restarted")

    started = time.monotonic()
    namespace.delete_volumes("raftkv-1")
    wait_ready(namespace)
    wait_until(lambda: voters(namespace) == PODS, "raftkv-1 votes again")
    print(f"the volume was replaced in {time.monotonic() - started:.0f} s")
    assert_available(load)


def test_old_release_is_upgraded_but_not_with_a_broken_pod(namespace, load, old_chart):
    limited = {"requests": {"cpu": "50m", "memory": "128Mi"}, "limits": {"memory": "1Gi"}}
    namespace.install(chart_values(OLD_IMAGE, resources=limited), old_chart)
    load.start(namespace)
    namespace.kubectl("set", "image", "pod/raftkv-0", "raftkv=localhost/absent:0")
    wait_ready(namespace, PODS[1:])
    before = identities(namespace)
    with pytest.raises(CommandError, match=r"raftkv-2 must not restart: .* down or behind: raftkv-0"):
        upgrade(namespace, image=image_values(IMAGE))
    assert identities(namespace) == before

    restart(namespace, "raftkv-0")
    wait_ready(namespace)
    with pytest.raises(CommandError, match="Upgrade first, with unchanged replicas"):
        upgrade(namespace, image=image_values(IMAGE), replicas=2)
    notes = upgrade(namespace, image=image_values(IMAGE), storage={"size": "2Gi"})
    assert "patch pvc data-raftkv-0 data-raftkv-1 data-raftkv-2" in notes
    assert {pod["spec"]["containers"][0]["image"] for pod in namespace.pods().values()} == {IMAGE}
    assert "autopilot is on: the voters match" in namespace.raftkv("cluster", "autopilot", "status")
    assert namespace.raftkv("cli", "CONFIG", "GET", "maxmemory").split() == ["maxmemory", "0"]
    assert_available(load)


def test_unchecked_rollout_waits_for_a_broken_pod_but_a_shutdown_does_not(namespace, load):
    namespace.install(chart_values())
    assert int(namespace.raftkv("cli", "CONFIG", "GET", "maxmemory").split()[1]) == int(0.4 * 2**31)
    load.start(namespace)
    begin_maintenance(namespace, "raftkv-0")
    namespace.kubectl("rollout", "restart", "statefulset/raftkv")
    wait_until(lambda: "down or behind: raftkv-0" in namespace.kubectl("logs", "raftkv-2"), "raftkv-2 is held")
    time.sleep(45)  # longer than the hook would wait without an answer from the leader
    assert "deletionTimestamp" in namespace.pods()["raftkv-2"]["metadata"]
    end_maintenance(namespace, "raftkv-0")
    namespace.kubectl("rollout", "status", "statefulset/raftkv", "--timeout=10m")
    assert_available(load)

    for stop in (lambda: upgrade(namespace, wait=False, replicas=0), lambda: namespace.helm("uninstall", "raftkv")):
        started = time.monotonic()
        stop()
        wait_until(lambda: not namespace.pods(), "all pods are gone", 60)
        print(f"all pods stopped in {time.monotonic() - started:.0f} s")
        namespace.helm("upgrade", "--install", "raftkv", CHART, "--wait", "--wait-for-jobs", values=chart_values())
    load.check()
    started = time.monotonic()
    namespace.delete()
    print(f"the namespace was deleted in {time.monotonic() - started:.0f} s")
    assert time.monotonic() - started < 200


def test_secrets_rotate_without_a_failed_request(namespace, load):
    namespace.install(chart_values())
    load.start(namespace)
    before = identities(namespace)

    def rotate(password, peer_secret, extra_passwords, extra_peer_secrets):
        extra = {"extraPasswords": extra_passwords, "extraPeerSecrets": extra_peer_secrets}
        upgrade(namespace, secret={"password": password, "peerSecret": peer_secret} | extra)

    rotate(PASSWORD, PEER_SECRET, ["new password"], ["new-peer-secret"])
    load.configure(password="new password")
    rotate("new password", "new-peer-secret", [PASSWORD], [PEER_SECRET])
    rotate("new password", "new-peer-secret", [], [])
    report = load.check()
    assert (report.failed, report.failed_plain) == ([], [])
    assert identities(namespace) == before
    for pod in PODS:
        assert "WRONGPASS" in namespace.raftkv("cli", "--pass", PASSWORD, "PING", pod=pod, check=False)
    restart(namespace, "raftkv-1")
    wait_ready(namespace)


def test_tls_is_enabled_in_two_steps(namespace, load, tmp_path):
    namespace.install(chart_values())
    load.start(namespace)
    trust = certificates(namespace, tmp_path)
    with pytest.raises(CommandError, match=r"tls\.peers and tls\.clients set to optional"):
        upgrade(namespace, tls={"secretName": "raftkv-tls"})
    upgrade(namespace, tls={"secretName": "raftkv-tls", "peers": "optional", "clients": "optional"})
    load.configure(tls=trust)
    upgrade(namespace, tls={"peers": "yes", "clients": "yes"})
    wait_until(lambda: "healthy" in namespace.raftkv("cluster", "status"), "DNS has the new address of raftkv-0", 60)
    assert namespace.raftkv("cli", "--host", "raftkv", "PING").strip() == "PONG"
    upgrade(namespace, replicas=4)
    upgrade(namespace, replicas=3)
    assert voters(namespace) == PODS
    assert_available(load)


def test_runbooks_work_in_pods_with_tls(namespace, load, tmp_path):
    trust = certificates(namespace, tmp_path)
    namespace.install(chart_values(tls={"secretName": "raftkv-tls", "http": "yes"}, settings={"repair": "manual"}))
    load.start(namespace, tls=trust)
    for command in (
        "cluster status",
        "cluster alarms",
        "cluster transfer",
        "cli COMPACT",
        "cli RAFT.STATUS apply_paused failed_index waiting_for state_repair digest_conflict bad_values",
        "cli RAFT.QUARANTINE LIST",
        "cli SAVE",
        f"wal dump {DATA}/log",
    ):
        namespace.raftkv(*command.split(), pod="raftkv-1")
    namespace.raftkv("backup", "--stale", "-o", "/tmp/copy.backup", pod="raftkv-1")
    namespace.kubectl("cp", "raftkv-1:/tmp/copy.backup", tmp_path / "copy.backup")
    assert (tmp_path / "copy.backup").stat().st_size
    assert "maintenance" in namespace.raftkv("recover", "--data", DATA, check=False)

    begin_maintenance(namespace, "raftkv-1")
    shell(namespace, "raftkv-1", f"rm -r {DATA}/log")
    assert "damaged-" in namespace.raftkv("repair", DATA, "--yes", pod="raftkv-1")
    assert "maintenance" in shell(namespace, "raftkv-1", "python /opt/raftkv/image/probe.py /health")
    end_maintenance(namespace, "raftkv-1")
    wait_ready(namespace)
    wait_until(lambda: voters(namespace) == PODS, "raftkv-1 votes again")
    assert_available(load)


def test_two_lost_volumes_stop_the_cluster_until_it_is_recovered_from_the_third(namespace, load):
    namespace.install(chart_values())
    load.start(namespace)
    load.pause()
    namespace.raftkv("cli", "DBSIZE", pod="raftkv-1")  # a linearizable read, so the survivor has every write

    def lose_volumes(reason):
        lost = ["raftkv-0", "raftkv-2"]
        namespace.kubectl("delete", "pvc", *(f"data-{pod}" for pod in lost), "--wait=false")
        namespace.kubectl("delete", "pod", *lost, "--now")
        probe = "python -IS /opt/raftkv/image/probe.py /ready; true"
        wait_until(lambda: all(reason in shell(namespace, pod, probe) for pod in lost), "the empty pods wait")
        wait_ready(namespace, [])

    lose_volumes("waiting for a leader to readmit")
    # Nor do empty pods found a new cluster while the survivor is stopped.
    begin_maintenance(namespace, "raftkv-1")
    lose_volumes("raftkv-1")
    namespace.kubectl("delete", "configmap", "raftkv-maintenance")

    namespace.kubectl("create", "configmap", "raftkv-maintenance", "--from-literal=pods=all")
    restart(namespace, *PODS)
    assert "last term" in namespace.raftkv("recover", "--data", DATA, pod="raftkv-1")
    shell(namespace, "raftkv-1", "tar -C /var/lib/raftkv -cf /tmp/survivor.tar data")
    force = ["--force-new-cluster", "--cluster-id", "raftkv-recovered", "--yes-i-accept-data-loss"]
    namespace.raftkv("recover", "--data", DATA, *force, pod="raftkv-1")
    for pod in ("raftkv-0", "raftkv-2"):
        shell(namespace, pod, f"rm -rf {DATA} && touch /var/lib/raftkv/join")
    upgrade(namespace, wait=False, settings={"cluster_id": "raftkv-recovered"})
    end_maintenance(namespace, *PODS)
    wait_ready(namespace)
    wait_until(lambda: voters(namespace) == PODS, "all pods vote")
    load.resume()
    load.check()


def test_shards_are_added_upgraded_in_turn_and_removed(namespace, load):
    namespace.install(chart_values(replicas=1, founders=1))
    load.start(namespace, redis_port=10379)
    upgrade(namespace, shards=2)
    before = identities(namespace)
    upgrade(namespace, rollout={"shards": 1}, settings={"maxclients": 500})
    after = identities(namespace)
    assert [after[pod] == before[pod] for pod in ("raftkv-0", "raftkv-s1-0")] == [False, True]
    upgrade(namespace, rollout={"shards": 0})
    assert identities(namespace)["raftkv-s1-0"] != before["raftkv-s1-0"]

    with pytest.raises(CommandError, match=r"raftkv-s1 still holds keys\. First run: raftkv shards remove 1"):
        upgrade(namespace, shards=1)
    namespace.raftkv("shards", "remove", "1")
    upgrade(namespace, shards=1)
    load.wait_for_writes()
    load.check()


def test_sharded_cluster_is_recovered_from_one_pod_of_each_shard(namespace, load, tmp_path):
    pods = ["raftkv-0", "raftkv-s1-0"]
    namespace.install(chart_values(replicas=1, founders=1, shards=2))
    load.start(namespace, redis_port=10379)
    load.pause()
    namespace.kubectl("create", "configmap", "raftkv-maintenance", "--from-literal=pods=all")
    restart(namespace, *pods)
    for pod in pods:
        namespace.kubectl("cp", f"{pod}:{DATA}", tmp_path / "sources" / pod)
    namespace.kubectl("cp", tmp_path / "sources", "raftkv-0:/tmp/combine")
    namespace.raftkv("backup", "combine", "-o", "/tmp/combine/recovered", *(f"/tmp/combine/{pod}" for pod in pods))
    namespace.kubectl("cp", "raftkv-0:/tmp/combine/recovered", tmp_path / "sources" / "recovered")
    shards = [f"--shard={number}:{founders(namespace, pod)}" for number, pod in enumerate(pods)]
    ids = []
    for pod in pods:
        namespace.kubectl("cp", tmp_path / "sources", f"{pod}:/tmp/sources")
        shell(namespace, pod, f"rm -rf {DATA}")
        options = ["--data", DATA, "--id", pod, "--cluster-id", "shop2", *shards, "--json"]
        ids.append(json.loads(namespace.raftkv("restore", "/tmp/sources/recovered", *options, pod=pod))["cluster_id"])
    print(f"the cluster ids are {ids}")
    upgrade(namespace, wait=False, settings={"cluster_id": ids})
    end_maintenance(namespace, *pods)
    wait_ready(namespace, pods)
    namespace.kubectl("wait", "--for=condition=Complete", "jobs", "--all", f"--timeout={WITHIN_S}s")
    load.resume()
    load.check()


def test_deleted_release_is_restored_from_its_backups(namespace, load, store):
    namespace.kubectl("create", "secret", "generic", "s3", *(f"--from-literal={k}={v}" for k, v in store.env.items()))
    backup = {"to": store.url("shop"), "secretName": "s3", "intervalSeconds": 60, "archive": True}
    namespace.install(chart_values(backup=backup, settings={"archive_file_s": 2}))
    load.start(namespace)

    def backed_up_since(moment):
        reports = "".join(namespace.raftkv("cli", "INFO", "persistence", pod=pod) for pod in PODS)
        return any(int(found) > moment for found in re.findall(r"backup_last_success_time:(\d+)", reports))

    wait_until(lambda: backed_up_since(0), "the first backup")
    load.wait_for_writes()
    moment = load.now()
    wait_until(lambda: backed_up_since(moment), "another backup")
    load.pause()
    namespace.helm("uninstall", "raftkv")
    namespace.kubectl("delete", "pvc", "--all")

    namespace.kubectl("create", "configmap", "raftkv-maintenance", "--from-literal=pods=all")
    values = chart_values(backup=backup | {"to": store.url("shop2")})
    namespace.helm("install", "raftkv", CHART, values=values)
    for pod in PODS:
        peers = wait_until(lambda pod=pod: founders(namespace, pod), f"{pod} runs")
        options = ["--data", DATA, "--id", pod, "--cluster-id", "shop2", "--peers", peers, "--to-time", f"{moment:.3f}"]
        restored = json.loads(namespace.raftkv("restore", store.url("shop"), *options, "--json", pod=pod))
    upgrade(namespace, wait=False, settings={"cluster_id": restored["cluster_id"]})
    end_maintenance(namespace, *PODS)
    wait_ready(namespace)
    print(f"the restore has all {load.check_restored(moment)} earlier writes")
