"""Data that uses every feature of the last two releases, through a downgrade, an upgrade and restores."""

from __future__ import annotations

import json
from random import Random

import pytest

from chaos.cluster import wait_until
from raftkv.versions import LATEST
from tests.forks import FORKS
from tests.integration.conftest import wait_for_version
from tests.integration.consensus.test_upgrades import lead, version
from tests.integration.eventual.nodes import wait_served
from tests.integration.load_checks import check_load
from tests.integration.releases import BEFORE_AUTOPILOT, CURRENT, PREVIOUS, SUPPORTS
from tests.repetition import in_soak

SETTINGS = {"eventual": "1", "databases": "shop=2", "maxmemory": "4mb", "maxmemory_policy": "tier", "fsync": "no"}
BOTH = pytest.mark.parametrize("old", [BEFORE_AUTOPILOT, PREVIOUS])
COLD = [f"cold:{number}" for number in range(120)]
LIBRARY = """#!lua name=lib
redis.register_function('count', function(keys) redis.call('INCR', keys[1]:sub(1, 2) .. 'count') end)
redis.register_function('trespass', function() redis.call('INCR', 'secret') end)
"""
WRITES = r"""
SELECT 1
SET %:text value EX 9000
HSET %:hash f 1
EXPIRE %:hash 9000
HINCRBY a:hash f 2
INCR hits
EXPIRE hits 9000
SELECT shop
ACL SETUSER user-% on nopass ~%:* +@all
AUTH user-% any
HOOK.ADD count-% %:book:* AFTER count
HOOK.ADD trespass-% %:book:* AFTER trespass
AUTH default any
SCHEMA.SET schema-% %:user:* {"properties":{"name":{"pattern":"^\\w+$"}}}
HSET %:book:1 title Dune
HISTORY.KEEP %:book: BYTES 65536
FT.CREATE books-% PREFIX 1 %:book: SCHEMA title TEXT
JSON.INDEX ADD users-% $.name PREFIX %:user:
JSON.SET %:user:1 $ {"name":"Ada"}
HSET a:book:1 edition %
HEXPIRE %:book:1 9000 FIELDS 1 title
TS.ADD %:series 1 2
SET %:text value EX 9000
BRANCH.CREATE branch-% DB #
SELECT #
SET %:merged 1 EX 8000
SET %:brief 1 PX 1
SELECT shop
BRANCH.MERGE branch-%
SELECT #
EXPIRE %:text 7000
"""
"""One round of writes. ``%`` stands for the round's letter, and ``#`` for the database of its branch."""
READS = """
SELECT 1
MGET %:text hits
HGETALL %:hash
PEXPIRETIME %:hash
PEXPIRETIME hits
SELECT shop
ACL GETUSER user-%
HOOK.LIST
HOOK.ERRORS
SCHEMA.GET schema-%
HISTORY.LIST %:book:1
FT.SEARCH books-% Dune
JSON.GET %:user:1
HPEXPIRETIME %:book:1 FIELDS 1 title
TS.GET %:series
MGET %:text %:count %:merged secret
BRANCH.DIFF branch-%
SELECT #
PEXPIRETIME %:text
"""


def send(connection, script, letter):
    lines = script.replace("%", letter).replace("#", str(int(letter, 16))).strip().splitlines()
    return [(line, connection.request(*line.split())) for line in lines]


def write(cluster, place, letter):
    with cluster.connect(place) as connection:
        send(connection, WRITES, letter)
        connection.request("SELECT", "shop")
        assert connection.call("JSON.SET", "a:user:2", "$", '{"name":"?"}').startswith("REJECTED")
        assert connection.request("GET", "secret") is None


def read(cluster, place, letters):
    with cluster.connect(place) as connection:
        assert connection.request("EXISTS", *COLD) == len(COLD)
        assert all(connection.request("GET", key) == Random(key).randbytes(50_000) for key in COLD[::20])
        return [reply for letter in letters for reply in send(connection, READS, letter)]


def agreed(cluster, letters):
    """Return what all nodes read, once the eventual database has converged."""

    def same():
        first, *others = (read(cluster, place, letters) for place in cluster.running)
        return all(other == first for other in others) and first

    return wait_until(same, "all nodes read the same")


def save(cluster, place):
    with cluster.connect(place) as connection:
        wait_until(lambda: connection.call("SAVE") == "OK", "a snapshot")


def run(forks, *words):
    done = forks.run(*map(str, words))
    assert done.returncode == 0, done.stderr
    return done.stdout


def held_back(release):
    return "--max-cluster-version", str(SUPPORTS[release])


def populated(cluster, releases, old):
    """Start the release ``old``, with round ``a`` in the snapshots and round ``b`` in the logs."""
    releases.found(cluster, old)
    wait_until(lambda: version(cluster, 0) == SUPPORTS[old], "the release's cluster version")
    wait_served(cluster)
    with cluster.connect(0) as connection:
        connection.request("FUNCTION", "LOAD", LIBRARY)
        for key in COLD:
            connection.request("SET", key, Random(key).randbytes(50_000))
        wait_until(lambda: b"tier_cold_keys:0" not in connection.request("INFO", "tiering"), "cold values")
    write(cluster, 0, "a")
    for place in cluster.running:
        save(cluster, place)
    write(cluster, 0, "b")
    return cluster


@pytest.mark.soak
@BOTH
def test_every_feature_survives_a_downgrade_and_an_upgrade_under_load(make_cluster, releases, load_on, old):
    cluster = populated(make_cluster(start=False, digest_interval=50, **SETTINGS), releases, old)
    expected = agreed(cluster, "ab")
    load = load_on(cluster, clients=4, idle_pause_s=0.2)
    releases.restart(cluster, 0, CURRENT, *held_back(old))
    assert read(cluster, 0, "ab") == expected
    lead(cluster, 1)
    write(cluster, 0, "c")  # a new follower and an old leader
    lead(cluster, 0)
    write(cluster, 1, "d")  # the reverse
    for place in (1, 2):
        releases.restart(cluster, place, CURRENT, *held_back(old))
    write(cluster, 2, "e")
    expected = agreed(cluster, "abcde")
    save(cluster, 0)
    for release in (old, CURRENT):
        for place in range(3):
            load.wait_acknowledged(50)
            releases.restart(cluster, place, release)
            assert read(cluster, place, "abcde") == expected
    wait_for_version(cluster)
    assert agreed(cluster, "abcde") == expected
    write(cluster, 0, "f")
    check_load(cluster, load)


@pytest.mark.parametrize("old", [in_soak(BEFORE_AUTOPILOT), PREVIOUS])
def test_backups_open_in_both_releases_until_the_version_rises(make_cluster, releases, tmp_path, old):
    tools = {old: releases.forks(old), CURRENT: FORKS}
    cluster = populated(make_cluster(1, start=False, **SETTINGS), releases, old)
    expected = read(cluster, 0, "ab")
    for source, target in ((old, CURRENT), (CURRENT, old)):
        run(tools[source], "backup", "-p", cluster.ports[0], "-o", tmp_path / source)
        cluster.kill(0)
        cluster = make_cluster(1, start=False, **SETTINGS)
        cluster.members[0].directory.mkdir(parents=True)
        restored = run(tools[target], "restore", tmp_path / source, "--data", cluster.members[0].data, "--json")
        cluster.env["RAFTKV_CLUSTER_ID"] = json.loads(restored)["cluster_id"]
        releases.start(cluster, 0, target, *held_back(old))
        cluster.wait_ready()
        assert read(cluster, 0, "ab") == expected

    releases.restart(cluster, 0, CURRENT)
    wait_for_version(cluster)
    write(cluster, 0, "c")
    expected, data = read(cluster, 0, "abc"), cluster.members[0].data
    run(FORKS, "backup", "-p", cluster.ports[0], "-o", tmp_path / "new")
    save(cluster, 0)
    assert cluster.stop(0) == 0
    for words in (("restore", tmp_path / "new", "--data", tmp_path / "refused"), ("snapshot", "dump", data)):
        refused = tools[old].run(*map(str, words))
        assert refused.returncode
        assert f"cluster version {LATEST}" in refused.stderr
    releases.start(cluster, 0, old)
    assert cluster.processes[0].wait(30)
    assert "upgrade it" in cluster.log(0, 5)
    cluster.heal()
    assert read(cluster, 0, "abc") == expected
