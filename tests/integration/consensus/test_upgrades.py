"""Mixed-release clusters: rolling upgrades, rollbacks, version gating, and data written by older releases."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftkv.client import RaftKV
from raftkv.errors import RaftKVError
from raftkv.versions import LATEST, V8
from tests.forks import FORKS
from tests.integration.load_checks import both_paces, check_load
from tests.integration.releases import BEFORE_AUTOPILOT, BEFORE_TIERING, CURRENT, FIRST, PREVIOUS, SECOND, SUPPORTS
from tests.integration.web import serving
from tests.repetition import in_soak

EXTEND = "a4e8783852e6b949f9ef3a97212805108459a890"
EXTEND_OF_REDIS_PY_8_2 = "f335028e570b0f7f958d558097d9857b8dd9b09b"
HOUR_MS = 3_600_000
BOTH = pytest.mark.parametrize("release", [FIRST, SECOND])


@pytest.fixture
def client():
    """A factory for redis-py clients without retries, which are closed when the test ends."""
    made = []

    def connect(cluster, place, protocol=2):
        retry = Retry(NoBackoff(), 0)
        made.append(redis.Redis(*cluster.members[place].client, socket_timeout=20, retry=retry, protocol=protocol))
        return made[-1]

    yield connect
    for item in made:
        item.close()


def version(cluster, place):
    return int(cluster.status(place, "cluster_version")["cluster_version"])


def wait_for_version(cluster, wanted):
    cluster.wait_until(
        lambda: all(version(cluster, item) == wanted for item in cluster.running), f"cluster version {wanted}"
    )


def lead(cluster, place):
    def leads():
        if (leader := cluster.leader()) != place:
            with cluster.connect(leader) as connection:
                connection.call("RAFT.TRANSFER", cluster.members[place].node_id)
        return leader == place

    cluster.wait_until(leads, f"node {place} leads")
    cluster.wait_ready()


def cli(cluster, *words):
    return FORKS.run("cluster", *words, "-p", str(cluster.ports[cluster.leader()]))


def check_refusals(db, remedy):
    """Assert that each request needing version 2 or 3 is rejected without affecting the rest of its pipeline."""
    pipeline = db.pipeline(transaction=False)
    pipeline.hset("h", "f", "\r\n").setbit("bits", 1, 1).hgetall("h").xadd("s", {"f": 1}).get("none").delete("h")
    replies = pipeline.execute(raise_on_error=False)
    assert [replies[at] for at in (0, 2, 4, 5)] == [1, {b"f": b"\r\n"}, None, 1]
    assert "SETBIT needs cluster version 2" in str(replies[1])
    assert "XADD needs cluster version 2" in str(replies[3])
    session = db.execute_command("RAFT.SESSION", "OPEN")
    for request in (
        lambda: db.blpop("queue", 1),
        lambda: db.pipeline().set("in-multi", 1).pfadd("p", 1).execute(),
        lambda: db.execute_command("RAFT.SESSION", "RUN", session, 1, 0, "EVAL", "return 1", 0),
        lambda: db.evalsha(EXTEND_OF_REDIS_PY_8_2, 1, "lock", "token", 1000, 0),
        lambda: db.execute_command("ACL", "SETUSER", "app", "on"),
        lambda: db.config_set("maxmemory", "1gb"),
    ):
        with pytest.raises(redis.ResponseError, match=f"needs cluster version .*{remedy}"):
            request()
    assert db.exists("in-multi", "bits", "s") == 0


@pytest.mark.parametrize("release", [SECOND, in_soak(BEFORE_TIERING), in_soak(BEFORE_AUTOPILOT), PREVIOUS])
@both_paces
def test_a_rolling_upgrade_under_load_after_a_rollback(make_cluster, releases, load_on, client, release):
    cluster = releases.found(make_cluster(start=False), release)
    load = load_on(cluster, clients=4)
    releases.restart(cluster, 0, CURRENT)
    lead(cluster, 0)
    assert client(cluster, 1).execute_command("JSON.SET", "document", "$", "1")
    assert version(cluster, 0) == SUPPORTS[release]
    lead(cluster, 1)
    if SUPPORTS[release] < V8:
        with pytest.raises(redis.ResponseError, match=r"HSETEX needs cluster version 8.*Upgrade n2"):
            client(cluster, 0).execute_command("HSETEX", "hash", "FIELDS", 1, "field", "value")
    client(cluster, 0).save()
    releases.restart(cluster, 0, release)
    for place in range(3):
        load.wait_acknowledged(50)
        releases.restart(cluster, place, CURRENT)
    wait_for_version(cluster, LATEST)
    check_load(cluster, load)


@pytest.mark.soak
def test_a_follower_refuses_what_is_too_new_although_the_leader_knows_it(make_cluster, releases, client):
    cluster = releases.found(make_cluster(start=False), BEFORE_TIERING)
    releases.restart(cluster, 0, CURRENT)
    releases.restart(cluster, 1, CURRENT)
    lead(cluster, 0)
    db = client(cluster, 1)
    for request in (
        lambda: db.config_set("maxmemory-policy", "tier"),
        lambda: db.execute_command("HISTORY.KEEP", "h:"),
        lambda: db.execute_command("JSON.SET", "document", "$", "1", "REPLACE"),
        lambda: db.pipeline().set("in-multi", 1).execute_command("BRANCH.CREATE", "b").execute(),
    ):
        with pytest.raises(redis.ResponseError, match=r"needs cluster version .*Upgrade n3"):
            request()
    assert db.exists("in-multi") == 0
    cluster.kill(2)
    with pytest.raises(redis.ResponseError, match="needs cluster version 9"):
        db.execute_command("BRANCH.CREATE", "b")
    assert db.set("old", 1)


def test_version_rises_only_with_all_members_up_and_then_persists(make_cluster, client):
    cluster = make_cluster(start=False)
    cluster.extra_args[2] = ["--max-cluster-version", "1"]
    cluster.start(2)
    cluster.start(0)
    cluster.wait_ready()
    cluster.start(1)
    lead(cluster, 0)
    check_refusals(client(cluster, 1), "n3 has max_cluster_version 1")
    assert "max_cluster_version 1" in cli(cluster, "status").stdout
    cluster.kill(2)
    cluster.extra_args[2] = []
    cluster.kill(0, 1)
    cluster.start(0)
    cluster.start(1)
    cluster.wait_ready()
    with pytest.raises(redis.ResponseError, match="n3 is down"):
        client(cluster, 0).setbit("bits", 1, 1)
    cluster.start(2)
    cluster.wait_ready()
    wait_for_version(cluster, LATEST)
    cluster.kill(0, 1, 2)
    cluster.start(0)
    cluster.start(1)
    cluster.wait_ready()
    assert client(cluster, 0).config_set("maxmemory", "1gb")


def test_a_new_cluster_is_at_the_latest_version_with_only_a_majority_up(make_cluster, client):
    cluster = make_cluster(start=False)
    cluster.start(0)
    cluster.start(1)
    assert client(cluster, cluster.leader()).execute_command("JSON.SET", "first", "$", "1")
    wait_for_version(cluster, LATEST)
    shown = json.loads(cli(cluster, "status", "--json").stdout)
    assert shown["cluster_version"] == LATEST
    assert [item["supported_version"] for item in shown["members"]] == [LATEST, LATEST, 0]


@pytest.mark.soak
@BOTH
def test_every_step_of_upgrade_and_rollback_under_load(make_cluster, releases, load_on, client, release):
    """Snapshots are frequent and no log is retained, so each release also reads and receives the other's snapshots."""
    cluster = make_cluster(start=False, snapshot_entries=200, log_retain_bytes=0, digest_interval=64)
    load = load_on(releases.found(cluster, release), clients=6)
    held = ("--max-cluster-version", str(SUPPORTS[release]))
    for target, words in ((CURRENT, held), (release, ()), (CURRENT, ())):
        for place in range(3):
            releases.restart(cluster, place, target, *words)
            for leader in (place, (place + 1) % 3):
                lead(cluster, leader)
                load.wait_acknowledged(150)
            if release == SECOND:
                db = client(cluster, place)
                db.xadd("stream", {"f": place})
                db.eval("return redis.call('JSON.SET', 'document', '$', ARGV[1])", 0, place)
                assert db.lpush("queue", 1)
                assert db.blpop("queue", 5)
        if words:
            wait_for_version(cluster, SUPPORTS[release])
    wait_for_version(cluster, LATEST)
    check_load(cluster, load)


@pytest.mark.soak
def test_commands_unknown_to_the_first_release_are_rejected_under_any_leader(make_cluster, releases, client):
    cluster = releases.found(make_cluster(start=False), FIRST)
    releases.restart(cluster, 0, CURRENT)
    releases.restart(cluster, 1, CURRENT)
    for leader, asked in ((0, 0), (0, 1), (2, 0)):
        lead(cluster, leader)
        for protocol in (2, 3):
            check_refusals(client(cluster, asked, protocol), r"n3 supports only 1\. Nothing was done\. Upgrade n3")
    cluster.wait_converged()


@pytest.mark.soak
def test_request_forwarded_by_an_older_follower_is_rejected_individually(make_cluster, releases, client):
    cluster = releases.found(make_cluster(start=False), FIRST)
    releases.restart(cluster, 0, CURRENT)
    releases.restart(cluster, 1, SECOND)
    lead(cluster, 0)
    db = client(cluster, 1)
    replies = db.pipeline(transaction=False).set("a", 1).setbit("b", 1, 1).get("a").execute(raise_on_error=False)
    assert (replies[0], replies[2]) == (True, b"1")
    assert "Upgrade n3" in str(replies[1])
    with pytest.raises(redis.ResponseError, match="Upgrade n3"):
        db.blpop("queue", 1)
    cluster.wait_converged()


@pytest.mark.soak
@BOTH
def test_both_lock_scripts_mean_the_same_on_every_replica(make_cluster, releases, client, release):
    """Both releases log redis-py 8.2's script identically, but the first replies NOSCRIPT and the second runs it."""
    cluster = releases.found(make_cluster(start=False), release)
    lead(cluster, 2)
    client(cluster, 2).set("lock", "token", px=HOUR_MS)

    def extend():
        pipeline = client(cluster, 2).pipeline(transaction=False)
        for script in (EXTEND, EXTEND_OF_REDIS_PY_8_2):
            pipeline.evalsha(script, 1, "lock", "token", HOUR_MS, 0)
        return pipeline.execute(raise_on_error=False).count(1)

    hours = 1
    for place in (0, 1, 0):
        hours += extend()
        releases.restart(cluster, place, CURRENT)
        lead(cluster, 2)
        cluster.wait_converged()
    assert hours == (4 if release == FIRST else 7)
    releases.restart(cluster, 2, CURRENT)
    wait_for_version(cluster, LATEST)
    cluster.wait_converged()
    assert round(client(cluster, 2).pttl("lock") / HOUR_MS) == hours
    assert extend() == 2


@pytest.mark.soak
@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.parametrize(
    "command", [("SETBIT", "bits", 7, 1), ("XADD", "stream", "*", "f", 1), ("JSON.SET", "document", "$", 1)]
)
def test_features_in_use_keep_working_with_a_member_down(make_cluster, releases, client, command, snapshot):
    cluster = releases.found(make_cluster(start=False), SECOND)
    client(cluster, 0).execute_command(*command)
    client(cluster, 0).set("later", 1)
    cluster.wait_converged()
    for place in range(3) if snapshot else ():
        client(cluster, place).save()
    cluster.kill(0, 1, 2)
    cluster.start(0)
    cluster.start(1)
    client(cluster, cluster.leader()).execute_command(*command)
    releases.start(cluster, 2, SECOND)
    cluster.wait_ready()
    cluster.wait_converged()


@pytest.mark.soak
@BOTH
def test_an_older_node_gets_neither_data_nor_a_vote(make_cluster, releases, client, release):
    cluster = make_cluster(spares=1)
    wait_for_version(cluster, LATEST)
    releases.start(cluster, 3, release, "--join", "--cluster-id", cluster.status(0)["cluster"])
    added = cli(cluster, "add", "n4", f"127.0.0.1:{cluster.members[3].peer_port}", "--wait")
    assert added.returncode == 1
    assert f"n4 supports cluster version {SUPPORTS[release]}, and this cluster is at {LATEST}" in added.stderr
    cluster.wait_until(lambda: "upgrade n4" in cluster.log(3), "the older node logs why it is refused")
    assert client(cluster, 0).set("k", 1)
    assert cluster.status(3)["halted"] == ""
    cluster.stop(3)
    cluster.join(3)
    cluster.wait_until(lambda: (cluster.status(3) or {}).get("voter") == "1", "the upgraded node votes")
    cluster.wait_converged()


@pytest.mark.soak
@BOTH
def test_a_rollback_after_the_version_has_risen_harms_no_other_member(make_cluster, releases, client, release):
    cluster = make_cluster()
    assert client(cluster, 0).set("k", 1)
    cluster.wait_converged()
    cluster.stop(2)
    releases.start(cluster, 2, release)
    cluster.wait_until(lambda: "upgrade n3" in cluster.log(2), "the older node logs why it is refused")
    assert "too old for this cluster" in cli(cluster, "status").stdout
    assert client(cluster, 0).incr("k") == 2
    releases.restart(cluster, 2, CURRENT)
    cluster.wait_converged()


def test_http_requests_and_sessions_continue_after_a_version_rejection(tmp_path):
    with serving(tmp_path, 1, max_cluster_version=1) as (cluster, [web]), RaftKV(cluster.addresses) as own:
        for answer in (web("POST /json/d", {"value": 1}), web("POST /kv/k", {"value": "v"}, idempotency_key="once")):
            assert answer.problem["definite"] is True
            assert "needs cluster version 3; n1 has max_cluster_version 1" in answer.problem["detail"]
        assert web("POST /kv/k", {"value": "v"}).ok
        assert own.execute("INCR", "n") == 1
        with pytest.raises(RaftKVError, match="SETBIT needs cluster version 2"):
            own.execute("SETBIT", "bits", 1, 1)
        assert own.execute("INCR", "n") == 2


@pytest.mark.soak
@BOTH
def test_previous_release_restores_a_backup_of_a_version_capped_cluster(
    make_cluster, releases, client, tmp_path, release
):
    held, former = make_cluster(1, max_cluster_version=SUPPORTS[release]), make_cluster(1, start=False)
    client(held, 0).set("k", "v")
    assert FORKS.run("backup", "--output", str(tmp_path / "backup"), "-p", str(held.ports[0])).returncode == 0
    former.members[0].directory.mkdir(parents=True, exist_ok=True)
    words = ["restore", tmp_path / "backup", "--data", former.members[0].data, "--id", "n1", "--json"]
    tree = releases.tree(release)
    made = subprocess.run([sys.executable, "-m", "raftkv", *words], cwd=tree, capture_output=True, check=True)
    releases.start(former, 0, release, "--cluster-id", json.loads(made.stdout)["cluster_id"])
    former.wait_ready()
    assert client(former, 0).get("k") == b"v"


@pytest.mark.soak
def test_restore_and_recover_keep_the_version(make_cluster, tmp_path):
    """Both new clusters are capped at 1, so that only their data can give them a higher version."""
    cluster, restored = make_cluster(1), make_cluster(1, start=False)
    wait_for_version(cluster, LATEST)
    assert FORKS.run("backup", "--output", str(tmp_path / "backup"), "-p", str(cluster.ports[0])).returncode == 0
    cluster.stop(0)
    restored.members[0].directory.mkdir(parents=True, exist_ok=True)
    for item, words in (
        (restored, ("restore", str(tmp_path / "backup"), "--id", "n1")),
        (cluster, ("recover", "--force-new-cluster", "--yes-i-accept-data-loss")),
    ):
        made = FORKS.run(*words, "--data", str(item.members[0].data), "--json")
        assert made.returncode == 0, made.stderr
        item.extra_args[0] = ["--cluster-id", json.loads(made.stdout)["cluster_id"], "--max-cluster-version", "1"]
        item.start(0)
        item.wait_ready()
        assert version(item, 0) == LATEST
