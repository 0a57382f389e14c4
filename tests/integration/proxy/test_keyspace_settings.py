"""What an application sets with CONFIG SET holds on every shard, and its subscribers hear of every key."""

from __future__ import annotations

import pytest
import redis

from chaos.cluster import wait_until
from raftkv.client import RaftKV

EVENTS, POLICY = "notify-keyspace-events", "maxmemory-policy"
CHANNEL = "__keyevent@0__:set"


def application(sharded, kind, shard=0, node=0):
    if kind == "proxy":
        return redis.Redis(port=sharded.proxy_ports[shard][node], socket_timeout=30)
    return RaftKV(sharded[shard].addresses)


def values(sharded, name):
    """Return the setting on the leader of each shard."""
    found = []
    for number in range(len(sharded.shards)):
        with sharded.connect(number) as connection:
            found.append(connection.request("CONFIG", "GET", name)[1].decode())
    return found


def wait_for_event(db, subscriber, key):
    """Write until the event arrives, because events are lost while a subscription is on its way to a shard."""

    def arrived():
        db.set(key, 1)
        message = subscriber.get_message(timeout=0.2)
        while message is not None and message["data"] != key.encode():
            message = subscriber.get_message(timeout=0.2)
        return message is not None

    wait_until(arrived, f"the event of {key}")


@pytest.mark.parametrize("kind", ["proxy", "client"])
def test_notifications_reach_a_shard_that_is_added_later(make_sharded, kind):
    sharded = make_sharded(1, spares=1, proxy=True, fsync="no")
    with application(sharded, kind) as db, db.pubsub() as subscriber:
        db.config_set(EVENTS, "E$")
        subscriber.subscribe(CHANNEL)
        sharded.add(1)
        assert values(sharded, EVENTS) == ["E$", "E$"]
        for shard in (0, 1):
            wait_for_event(db, subscriber, sharded.key_in(shard))


def test_notifications_survive_a_failover(make_sharded):
    sharded = make_sharded(2, nodes=3, proxy=True, fsync="no")
    key = sharded.key_in(1)
    with (
        application(sharded, "proxy") as proxy,
        application(sharded, "client") as db,
        proxy.pubsub() as proxied,
        db.pubsub() as direct,
    ):
        proxy.config_set(EVENTS, "E$")
        for subscriber in (proxied, direct):
            subscriber.psubscribe("__keyevent@*")
            wait_for_event(db, subscriber, key)
        later = sharded.key_in(1, "later")
        sharded[1].kill(sharded[1].leader())
        for subscriber in (proxied, direct):
            wait_for_event(db, subscriber, later)


def test_the_client_gets_each_event_once_and_leaves_no_subscription_behind(sharded, other):
    def subscribers():
        with sharded.connect(1) as connection:
            return connection.request("CLIENT", "LIST").count(b" sub=1 ")

    other.request("CONFIG", "SET", EVENTS, "E$")
    try:
        with application(sharded, "client") as db, db.pubsub(ignore_subscribe_messages=True) as subscriber:
            for leave in (subscriber.unsubscribe, subscriber.close):
                subscriber.subscribe(CHANNEL)
                wait_until(subscribers, "the node subscribes on the other shard")
                for key in [sharded.key_in(shard) for shard in (0, 1, 0, 1)]:
                    db.set(key, 1)
                    assert wait_until(lambda: subscriber.get_message(timeout=1), "an event")["data"] == key.encode()
                leave()
                wait_until(lambda: not subscribers(), "the node unsubscribes there")
    finally:
        other.request("CONFIG", "SET", EVENTS, "default")


def test_the_client_can_subscribe_while_another_shard_hangs(sharded):
    with application(sharded, "client") as db, db.pubsub() as subscriber:
        db.ping()
        sharded[1].pause(0)
        try:
            subscriber.psubscribe("*")
        finally:
            sharded[1].resume(0)
        assert subscriber.patterns == {b"*": None}


@pytest.mark.parametrize("kind", ["proxy", "client"])
def test_the_policy_covers_all_shards_and_the_limit_one(make_sharded, kind):
    sharded = make_sharded(2, proxy=True, fsync="no")
    with application(sharded, kind, shard=1) as db, sharded.connect(0) as operator:
        db.execute_command("CONFIG", "SET", POLICY, "allkeys-lru", "maxmemory", "50000000")
        assert (values(sharded, POLICY), values(sharded, "maxmemory")) == (["allkeys-lru"] * 2, ["0", "50000000"])
        operator.request("CONFIG", "SET", POLICY, "volatile-ttl")
        assert values(sharded, POLICY) == ["volatile-ttl", "allkeys-lru"]
        db.config_set(POLICY, "default")
        assert values(sharded, POLICY) == ["noeviction"] * 2


def test_a_transaction_changes_one_node_unless_that_would_have_no_effect(make_sharded):
    sharded = make_sharded(1, fsync="no")
    with redis.Redis(port=sharded[0].ports[0]) as db:
        assert db.pipeline().config_set(EVENTS, "Ex").execute() == [True]
        db.config_set(EVENTS, "KA")
        with pytest.raises(redis.ResponseError, match="cannot run inside a transaction"):
            db.pipeline().config_set(EVENTS, "Eg").execute()
        with pytest.raises(redis.ResponseError, match="CONFIG SET failed"):
            db.config_set(EVENTS, "?")
        assert values(sharded, EVENTS) == ["KA"]
        db.config_set(EVENTS, "default")
        assert values(sharded, EVENTS) == ["Ex"]


@pytest.mark.parametrize("old", [0, 1])
def test_a_shard_of_version_10_keeps_the_setting_on_one_node(make_sharded, old):
    sharded = make_sharded(0, proxy=True, fsync="no")
    for shard in (0, 1):
        sharded.prepare().env |= {"RAFTKV_MAX_CLUSTER_VERSION": "10"} if shard == old else {}
    sharded.start(1, spares=1)
    sharded.add(1, "FORCE")
    with sharded.connect_proxy(1 - old) as connection:
        connection.request("CONFIG", "SET", EVENTS, "Ex")
        connection.request("ACL", "SETUSER", "ada")  # the catalog still reaches both shards
    assert values(sharded, EVENTS) == ["" if shard == old else "Ex" for shard in (0, 1)]
