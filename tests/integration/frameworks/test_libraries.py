"""Clients, caches and session stores: they work before the leader is killed and after it, and nothing is lost."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.integration.frameworks.driving import AppHost, Program
from tests.integration.frameworks.installing import command

pytestmark = pytest.mark.soak

LANGGRAPH_TURNS = 500
ALL_MODES = ("follower", "sentinel", "cluster")
MODES = {
    "with_django.py": ("follower", "sentinel"),
    "with_flask.py": ("follower", "sentinel"),
    "with_walrus.py": ("follower", "sentinel"),
    "with_redis_om.py": ("follower", "sentinel"),
    "with_redisvl.py": ("follower", "sentinel"),
    "with_aiocache.py": ("follower",),
    "with_hiredis.c": ("follower",),
    "with_go_redis.go": ("follower", "sentinel"),
    "with_node.js": ("follower",),
    "with_ruby.rb": ALL_MODES,
    "with_php.php": ("follower", "cluster"),
    "rust/with_redis_rs.rs": ("follower", "cluster"),
    "rust/with_fred.rs": ALL_MODES,
}


def _survives_a_failover(site: AppHost, program: Program) -> None:
    assert program.ask("tour", 1) == "ok"
    with program.putting() as wait_for_batch:
        wait_for_batch()
        assert program.errors == []
        site.fail_over()
        wait_for_batch()
    never_put = 1_000_000
    assert program.missing([*program.acknowledged, never_put]) == [never_put]
    assert program.ask("tour", 2) == "ok"
    site.cluster.wait_converged()


@pytest.mark.parametrize(("source", "door"), [(source, door) for source, doors in MODES.items() for door in doors])
def test_library(make_cluster, tmp_path, source, door):
    words = command(source)
    with closing(AppHost(make_cluster(), door, tmp_path)) as site:
        _survives_a_failover(site, Program(site, *words))


@pytest.mark.parametrize("protocol", ["2", "3"], ids=["RESP2", "RESP3"])
@pytest.mark.parametrize("door", ALL_MODES)
@pytest.mark.parametrize("major", [5, 6, 7, 8])
def test_redis_py(make_cluster, tmp_path, major, door, protocol):
    words = command("with_redis_py.py", major)
    with closing(AppHost(make_cluster(), door, tmp_path, PROTOCOL=protocol)) as site:
        _survives_a_failover(site, Program(site, *words))


@pytest.mark.timeout(1800)
def test_langgraph_keeps_a_long_conversation(make_cluster, tmp_path):
    """Each checkpoint holds the conversation so far, so 500 turns store and return hundreds of megabytes."""
    words = command("with_langgraph.py")
    with closing(AppHost(make_cluster(), "follower", tmp_path)) as site:
        program = Program(site, *words)
        while len(program.acknowledged) < LANGGRAPH_TURNS // 2:
            assert program.put()
        _survives_a_failover(site, program)
        while len(program.acknowledged) < LANGGRAPH_TURNS:
            assert program.put()
        assert program.ask("history", LANGGRAPH_TURNS) == "ok"


def test_redis_rs_rejects_a_node_as_a_sentinel(make_cluster, tmp_path):
    """A limitation listed in docs/reference/interfaces.md: redis-rs needs ROLE to be "sentinel" and "master" at separate
    addresses.
    """
    words = command("rust/with_redis_rs.rs")
    with closing(AppHost(make_cluster(), "sentinel", tmp_path)) as site:
        assert "does not point to a sentinel node" in Program(site, *words).ask("put", 1)


def test_redis_rs_accepts_a_node_as_a_sentinel_for_the_sentinel_user(make_cluster, tmp_path):
    """The setup that docs/reference/interfaces.md gives for the Sentinel client of redis-rs."""
    words, cluster = command("rust/with_redis_rs.rs"), make_cluster()
    with cluster.connect(cluster.leader()) as connection:
        connection.request("ACL", "SETUSER", "raftkv-sentinel", "on", ">password", "+role", "+sentinel")
    with closing(AppHost(cluster, "sentinel", tmp_path, SENTINEL_LOGIN="raftkv-sentinel:password@")) as site:
        _survives_a_failover(site, Program(site, *words))
