"""CLIENT TRACKING covers the reads of scripts, transactions and blocking commands. Redis 8 runs the same scenarios."""

from __future__ import annotations

import pytest

from chaos.cluster import wait_until
from tests.differential.harness import redis_server
from tests.differential.oracles import REDIS_8
from tests.integration import cached_reads
from tests.integration.cached_reads import READ, play
from tests.integration.proxy.listener import Listener


def a_served_pop_replies_before_its_invalidation(scene):
    scene.own.do("LLEN", scene.b)
    scene.own.send(("BLMOVE", scene.a, scene.b, "LEFT", "LEFT", 0))
    wait_until(lambda: b"blocked_clients:1" in scene.other.do("INFO", "clients"), "the client has blocked")
    scene.other.do("RPUSH", scene.a, "job")
    assert [scene.own.read(), scene.own.read()] == [b"job", [b"invalidate", [scene.b]]]


def the_reads_of_a_hook_are_not_tracked(scene):
    code = "#!lua name=peek\nredis.register_function('peek', function() redis.call('GET', '%s') end)"
    scene.other.do("FUNCTION", "LOAD", "REPLACE", code % scene.c.decode())
    assert not isinstance(scene.other.do("HOOK.ADD", "peek", scene.a, "AFTER", "peek"), Exception)
    try:
        scene.own.do("EVAL", f"redis.call('SET', KEYS[1], 1) {READ}", 1, scene.a, scene.b)
        assert scene.tracked() == [scene.b]
    finally:
        scene.other.do("HOOK.DEL", "peek")
        scene.other.do("FUNCTION", "DELETE", "peek")


AS_IN_REDIS = [*cached_reads.EVERYWHERE, cached_reads.the_choice_of_caching_is_made_in_a_transaction]


@pytest.mark.parametrize("place", ["leader", "follower"])
def test_the_keys_that_were_read_are_tracked(shared_cluster, place):
    own = [
        cached_reads.too_many_keys_flush_the_cache,
        cached_reads.a_restricted_user_stays_restricted,
        the_reads_of_a_hook_are_not_tracked,
    ]
    play(shared_cluster.ports[getattr(shared_cluster, place)()], [*AS_IN_REDIS, *own])
    shared_cluster.wait_converged()


def test_a_served_pop_replies_before_its_invalidation(shared_cluster):
    play(shared_cluster.ports[shared_cluster.leader()], [a_served_pop_replies_before_its_invalidation])


def test_what_a_script_reads_in_an_eventual_database_is_invalidated_at_once(make_cluster):
    with Listener(make_cluster(1, eventual="1").ports[0]) as own:
        own.do("SELECT", 1)
        own.do("SET", "k", 1)
        own.do("CLIENT", "TRACKING", "ON")
        assert own.do("EVAL", READ, 0, "k") == b"1"
        assert own.read() == [b"invalidate", [b"k"]]


@REDIS_8.required
def test_redis_agrees(tmp_path):
    with redis_server(tmp_path, REDIS_8) as port:
        play(port, [*AS_IN_REDIS, a_served_pop_replies_before_its_invalidation])
