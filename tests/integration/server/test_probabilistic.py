"""The probabilistic types on real nodes: the Python client, WATCH, ACLs, eventual databases and restarts."""

from __future__ import annotations

import math

import pytest
import redis

from raftkv.client import RaftKV
from tests.integration.conftest import wait_for_version


@pytest.fixture
def client(shared_cluster):
    with RaftKV(shared_cluster.addresses, decode_responses=True) as opened:
        yield opened


def copy_in_chunks(commands, key, target):
    iterator = 0
    while (reply := commands.scandump(key, iterator))[0]:
        iterator = reply[0]
        assert commands.loadchunk(target, *reply)


def test_filters_in_the_python_client(client):
    bf, cf = client.bf(), client.cf()
    assert bf.reserve("p:bloom", 0.01, 2, expansion=4)
    assert (bf.add("p:bloom", "a"), bf.madd("p:bloom", "a", "b")) == (True, [False, True])
    assert bf.insert("p:fixed", ["a"], capacity=7, error=0.1, noScale=True) == [True]
    assert (bf.info("p:fixed")["Capacity"], bf.info("p:fixed")["Expansion rate"]) == (7, None)
    copy_in_chunks(bf, "p:bloom", "p:bloom2")
    assert (bf.card("p:bloom2"), bf.mexists("p:bloom2", "a", "c")) == (2, [True, False])

    assert cf.reserve("p:cuckoo", 100, expansion=2, bucket_size=4, max_iterations=9)
    assert (cf.add("p:cuckoo", "a"), cf.addnx("p:cuckoo", "a")) == (True, False)
    assert (cf.insert("p:cuckoo", ["a"], nocreate=True), cf.insertnx("p:cuckoo", "ab", capacity=9)) == ([True], [0, 1])
    copy_in_chunks(cf, "p:cuckoo", "p:cuckoo2")
    assert (cf.delete("p:cuckoo2", "a"), cf.count("p:cuckoo2", "a")) == (True, 1)
    assert client.pipeline().cf().exists("p:cuckoo", "b").bf().exists("p:bloom", "c").execute() == [True, False]


def test_sketches_in_the_python_client(client):
    cms, topk, tdigest = client.cms(), client.topk(), client.tdigest()
    assert (cms.initbydim("p:a", 20, 2), cms.initbyprob("p:b", 0.1, 0.3)) == (True, True)
    assert cms.incrby("p:a", ["x", "y"], [5, 1]) == [5, 1]
    assert cms.merge("p:b", 1, ["p:a"], [3])
    assert (cms.query("p:b", "x"), cms.info("p:b")) == ([15], {"width": 20, "depth": 2, "count": 18})

    assert topk.reserve("p:top", 1, 50, 3, 0.9)
    assert (topk.add("p:top", "x"), topk.incrby("p:top", ["y"], [4])) == ([None], ["x"])
    assert (topk.query("p:top", "x", "y"), topk.count("p:top", "x")) == ([False, True], [1])
    assert topk.list("p:top", withcount=True) == ["y", 4]

    assert tdigest.create("p:t", 50)
    assert tdigest.add("p:t", range(1, 11))
    assert tdigest.merge("p:u", 1, "p:t", compression=80, override=True)
    assert (tdigest.min("p:u"), tdigest.max("p:u"), tdigest.trimmed_mean("p:u", 0, 0.5)) == (1, 10, 3)
    assert (tdigest.quantile("p:u", 0.5, 1), tdigest.cdf("p:u", 2.5)) == ([6, 10], [0.2])
    assert (tdigest.rank("p:u", 3), tdigest.revrank("p:u", 3)) == ([2], [7])
    assert (tdigest.byrank("p:u", 2, 10), tdigest.byrevrank("p:u", 2)) == ([3, math.inf], [8])
    assert tdigest.reset("p:u")
    assert math.isnan(tdigest.min("p:u"))


def test_watch_acls_eventual_databases_and_a_restart(make_cluster):
    cluster = make_cluster(1, eventual="15")
    wait_for_version(cluster)
    with redis.Redis(port=cluster.ports[0], protocol=2) as client:
        client.bf().add("mine:seen", "a")
        client.tdigest().create("secret")
        with client.pipeline() as transaction:
            transaction.watch("mine:seen")
            client.bf().add("mine:seen", "b")
            transaction.multi()
            transaction.set("other", 1)
            with pytest.raises(redis.WatchError):
                transaction.execute()

        client.execute_command("ACL SETUSER", "ada", "on", ">pw", "~mine:*", "+@bloom", "+@tdigest", "+@connection")
        with redis.Redis(port=cluster.ports[0], username="ada", password="pw") as ada:
            assert ada.bf().exists("mine:seen", "a")
            for call in (lambda: ada.cf().add("mine:c", "a"), lambda: ada.tdigest().merge("mine:t", 1, "secret")):
                with pytest.raises(redis.exceptions.NoPermissionError):
                    call()
        with redis.Redis(port=cluster.ports[0], db=15) as eventual:
            for call in (lambda: eventual.bf().add("k", "a"), lambda: eventual.restore("k", 0, client.dump("secret"))):
                with pytest.raises(redis.ResponseError, match="eventual"):
                    call()

        client.save()
        client.bf().add("mine:seen", "c")
        cluster.kill(0)
        cluster.start(0)
    with RaftKV(cluster.addresses) as restarted:
        assert restarted.bf().mexists("mine:seen", "a", "b", "c", "d") == [True, True, True, False]
