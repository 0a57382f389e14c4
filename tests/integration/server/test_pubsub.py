"""Pub/sub on a real cluster: subscribers on every node receive messages in order, across restarts and broken links."""

from __future__ import annotations

import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from tests.integration.wire import OK, Wire

SECONDS = 20


def listener(cluster, place, **options):
    return redis.Redis(port=cluster.ports[place], socket_timeout=SECONDS, **options).pubsub(
        ignore_subscribe_messages=True
    )


def subscribed(cluster, place, *names, **options):
    """Return a subscriber whose subscriptions are confirmed, so it receives every later message from any node."""
    pubsub = listener(cluster, place, **options)
    pubsub.subscribe(*names)
    for _ in names:
        pubsub.get_message(timeout=SECONDS)
    return pubsub


def receive(pubsub, count):
    found = []
    while len(found) < count:
        message = pubsub.get_message(timeout=SECONDS)
        assert message is not None, f"{len(found)} of {count} messages came: {found[-3:]}"
        found.append(message["data"])
    return found


def test_subscribers_on_every_node_receive_messages_in_order(shared_cluster):
    listeners = [subscribed(shared_cluster, place, "news", protocol=2 + place % 2) for place in range(3)]
    for publisher in range(3):
        with redis.Redis(port=shared_cluster.ports[publisher]) as client:
            pipe = client.pipeline(transaction=False)
            for number in range(500):
                pipe.publish("news", f"{publisher}:{number}")
            assert pipe.execute() == [3] * 500
    expected = [b"%d:%d" % (publisher, number) for publisher in range(3) for number in range(500)]
    for listener in listeners:
        found = receive(listener, len(expected))
        for publisher in range(3):  # one publisher's messages are in order; those of different ones need not be
            mark = b"%d:" % publisher
            assert [item for item in found if item.startswith(mark)] == [
                item for item in expected if item.startswith(mark)
            ]
        listener.close()


def test_restarted_node_receives_and_publishes_again(cluster, wait_until):
    stays, leaves = subscribed(cluster, 0, "news"), subscribed(cluster, 1, "news")
    cluster.kill(1)
    with contextlib.suppress(redis.ConnectionError):
        leaves.get_message(timeout=SECONDS)
    with redis.Redis(port=cluster.ports[2]) as client:
        wait_until(lambda: client.publish("news", "alone") == 1, "the lost subscriber is forgotten")
        cluster.start(1)
        cluster.wait_ready()
        again = subscribed(cluster, 1, "news")
        wait_until(lambda: client.publish("news", "both") == 2, "the restarted node receives messages")
        assert b"both" in receive(again, 1)
    with redis.Redis(port=cluster.ports[1]) as client:
        wait_until(lambda: client.publish("news", "from it") == 2, "its messages reach the peers")
    while receive(stays, 1) != [b"from it"]:
        pass


def test_a_partition_disconnects_only_the_subscribers_that_missed_a_message(make_cluster, wait_until):
    cluster = make_cluster(faults="yes")
    with cluster.connect(0) as misses, cluster.connect(0) as stays, cluster.connect(1) as publisher:
        misses.request("SUBSCRIBE", "news")
        stays.request("SUBSCRIBE", "quiet")
        publisher.request("FAULT", "CUT", "*")
        publisher.request("PUBLISH", "news", "lost")
        publisher.request("FAULT", "HEAL")
        with pytest.raises(ConnectionError):
            misses.read()
        wait_until(lambda: publisher.request("PUBSUB", "NUMSUB", "quiet")[1], "the subscription is known again")
        publisher.request("PUBLISH", "quiet", "m")
        assert stays.read() == [b"message", b"quiet", b"m"]


def test_sentinel_clients_are_notified_of_a_new_leader(cluster, wait_until):
    old = cluster.leader()
    watcher = subscribed(cluster, (old + 1) % 3, "+switch-master")
    with Wire(cluster.ports[old]) as wire:
        wire.do("RAFT.TRANSFER")
    new = wait_until(lambda: (found := cluster.leader()) != old and found, "another one leads") or 0
    events = [item.decode().split() for item in receive(watcher, 2)]
    assert [event[0] for event in events] == ["raftkv", "mymaster"]
    assert {tuple(event[1:]) for event in events} == {
        ("127.0.0.1", str(cluster.ports[old]), "127.0.0.1", str(cluster.ports[new]))
    }


def test_only_the_slow_subscriber_is_disconnected(make_cluster):
    cluster = make_cluster(nodes=1, pubsub_output_buffer_limit="1mb")
    reader = subscribed(cluster, 0, "news")
    with (
        socket.create_connection(("127.0.0.1", cluster.ports[0])) as lazy,
        redis.Redis(port=cluster.ports[0]) as client,
    ):
        lazy.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        lazy.sendall(b"SUBSCRIBE news\r\n")
        assert lazy.recv(100).startswith(b"*3")
        sent = 0
        while client.publish("news", b"x" * 100_000) == 2:
            receive(reader, 1)
            sent += 1
            assert sent < 1000
        receive(reader, 1)
        assert client.ping()
    cluster.wait_until(lambda: "pubsub_output_buffer_limit" in cluster.log(0), "the log's thread writes the reason")


def test_resp2_subscriber_may_not_run_other_commands(shared_cluster):
    with Wire(shared_cluster.ports[0]) as wire:
        wire.do("SUBSCRIBE", "a")
        kind, text = wire.do("GET", "k")
        assert kind == "error"
        assert "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed" in str(text)
        assert wire.do("PING") == ("array", [("bulk", b"pong"), ("bulk", b"")])
        wire.do("UNSUBSCRIBE")
        assert wire.do("GET", "k")[0] != "error"


def test_monitor_shows_commands_but_no_password(shared_cluster):
    port = shared_cluster.ports[shared_cluster.follower()]
    with Wire(port) as wire, redis.Redis(port=port, db=2) as client:
        client.ping()
        assert wire.do("MONITOR") == OK
        client.set('a"b', b"\x00\n")
        client.get("a")
        client.pipeline(transaction=True).incr("n").execute()
        client.execute_command("AUTH", "default", "secret")
        address = client.client_info()["addr"].encode()
        lines: list[bytes] = []
        while not lines or b"INFO" not in lines[-1]:
            lines.append(str(wire.read()[1]).encode())
    shown = [line.split(b"] ", 1)[1] for line in lines if address in line]
    assert shown[:5] == [rb'"SET" "a\"b" "\x00\n"', b'"GET" "a"', b'"MULTI"', b'"INCRBY" "n" "1"', b'"EXEC"']
    assert not any(b"secret" in line for line in lines)


def test_every_node_sends_keyspace_notifications(shared_cluster):
    for place, port in enumerate(shared_cluster.ports):
        with Wire(port) as settings, redis.Redis(port=shared_cluster.ports[(place + 1) % 3]) as client:
            settings.do("GET", "k")  # this node has applied the last round's write
            settings.do("CONFIG", "SET", "notify-keyspace-events", "Exg$")
            subscription = listener(shared_cluster, place)
            subscription.psubscribe("__keyevent@0__:*")
            subscription.get_message(timeout=SECONDS)
            client.lpush("l", 1)
            client.delete("l")
            client.set("k", 1, px=200)  # last, so that its expiry cannot overtake the other events
            events = []
            while "expired" not in "".join(events):
                message = subscription.get_message(timeout=SECONDS)
                events.append(f"{message['channel'].decode().partition(':')[2]} {message['data'].decode()}")
            settings.do("CONFIG", "SET", "notify-keyspace-events", "")
            assert events == ["del l", "set k", "expire k", "expired k"]
            client.set("k", 2)
            assert subscription.get_message(timeout=0.05) is None


def test_what_a_script_publishes_reaches_every_node_once(shared_cluster):
    subscription = [subscribed(shared_cluster, place, "jobs") for place in range(3)]
    with redis.Redis(port=shared_cluster.ports[0]) as client:
        for number in range(20):
            assert client.eval("return redis.call('PUBLISH', 'jobs', ARGV[1])", 0, number) == 0
    for item in subscription:
        assert receive(item, 20) == [b"%d" % number for number in range(20)]


def test_messages_of_transactions_arrive_in_commit_order_at_every_node(shared_cluster):
    subscription = [subscribed(shared_cluster, place, "ordered") for place in range(3)]

    def publish(place):
        with redis.Redis(port=shared_cluster.ports[place], protocol=2 + place % 2) as client:
            for text in (f"{place}:{number}" for number in range(50)):
                assert client.pipeline().rpush("log", text).publish("ordered", text).execute()[1] == 3

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(publish, range(3)))
    with redis.Redis(port=shared_cluster.ports[0]) as client:
        committed = client.lrange("log", 0, -1)
    assert [receive(item, 150) for item in subscription] == [committed] * 3


@pytest.mark.parametrize("place", range(3))
def test_a_plain_message_does_not_overtake_its_publishers_transaction(shared_cluster, place):
    channel = f"mixed{place}"
    subscription = [subscribed(shared_cluster, other, channel) for other in range(3)]
    with redis.Redis(port=shared_cluster.ports[place]) as client:
        for number in range(0, 40, 2):
            assert client.pipeline().publish(channel, number).execute() == [3]
            assert client.publish(channel, number + 1) == 3
    assert [receive(item, 40) for item in subscription] == [[b"%d" % number for number in range(40)]] * 3


def test_an_aborted_transaction_publishes_nothing(shared_cluster):
    subscription = subscribed(shared_cluster, 1, "aborted")
    with redis.Redis(port=shared_cluster.ports[0]) as client, client.pipeline() as pipeline:
        pipeline.watch("k")
        client.set("k", 1)
        pipeline.multi()
        with pytest.raises(redis.WatchError):
            pipeline.publish("aborted", "no").execute()
        client.pipeline().publish("aborted", "yes").execute()
    assert receive(subscription, 1) == [b"yes"]


def test_a_node_that_joins_does_not_deliver_the_messages_of_the_old_log(make_cluster, wait_until):
    """The node accepts no subscriber until it has replayed the log."""
    cluster = make_cluster(1, spares=1)
    with redis.Redis(port=cluster.ports[0]) as client:
        client.set("raises the cluster version", 1)
        client.pipeline().publish("c", "old").execute()
        cluster.join(1)
        wait_until(lambda: cluster.status(1), "a node that waits to be added")
        with pytest.raises(redis.exceptions.ClusterDownError):
            subscribed(cluster, 1, "c")
        client.execute_command("RAFT.ADD", "n2", f"127.0.0.1:{cluster.members[1].peer_port}")
        wait_until(lambda: cluster.status(1)["leader_id"], "the leader has reached it")
        subscription = subscribed(cluster, 1, "c")
        client.pipeline().publish("c", "new").execute()
    assert receive(subscription, 1) == [b"new"]


def test_restart_does_not_redeliver_logged_messages(make_cluster, wait_until):
    cluster = make_cluster(notify_keyspace_events="KA")
    script = "redis.call('PUBLISH', 'c', KEYS[1]) redis.call('INCR', KEYS[1])"
    with cluster.connect(0) as client:
        client.request("EVAL", script, 1, "old")
    cluster.kill(0, 1, 2)
    cluster.start(0)
    wait_until(lambda: cluster.status(0), "a node without a leader")
    with cluster.connect(0) as subscriber:
        subscriber.request("PSUBSCRIBE", "*")
        cluster.heal()
        with cluster.connect(0) as client:
            client.request("EVAL", script, 1, "new")
        assert [subscriber.read()[2:] for _ in range(2)] == [[b"c", b"new"], [b"__keyspace@0__:new", b"incrby"]]


def test_below_cluster_version_4_a_transaction_still_publishes(make_cluster):
    cluster = make_cluster(1, max_cluster_version=3)
    subscription = subscribed(cluster, 0, "c")
    with redis.Redis(port=cluster.ports[0]) as client:
        assert client.pipeline().incr("n").publish("c", "m").execute() == [1, 1]
    assert receive(subscription, 1) == [b"m"]
