"""A hook that is added through one shard runs on all of them, with the rights of its user."""

from __future__ import annotations

import pytest

from tests.unit.hooks.hook_node import FUNCTIONS, library


def field(rows, name):
    return [row[row.index(name) + 1] for row in rows]


def test_hooks_run_on_every_shard(sharded, proxy, other):
    count = "local counter = '{' .. keys[1] .. '}:writes' redis.call('INCR', counter) redis.call('DECR', counter)"
    keys = [sharded.key_in(number).encode() for number in (0, 1)]
    proxy.request(*library("hooked", **FUNCTIONS, count=count))
    proxy.request("ACL", "SETUSER", "ada", "on", ">secret", "~*", "+@all", "-decr")
    try:
        other.request("AUTH", "ada", "secret")
        other.request("HOOK.ADD", "count", "*", "AFTER", "count", "ON", "SET")
        other.request("HOOK.ADD", "short", "*", "CHECK", "short")
        for key in keys:
            assert proxy.call("SET", key, "long").startswith("REJECTED")
            proxy.request("SET", key, "ok")
            assert proxy.request("GET", b"{%b}:writes" % key) == b"1"
        assert field(proxy.request("HOOK.LIST"), b"failures") == [2, 0]
        assert sorted(field(proxy.request("HOOK.ERRORS"), b"key")) == sorted(keys)
        assert len(proxy.request("HOOK.ERRORS", "COUNT", 1)) == 1
        assert "cannot be changed or deleted" in proxy.call("FUNCTION", "DELETE", "hooked")
    finally:
        for command in ("HOOK.DEL short", "HOOK.DEL count", "ACL DELUSER ada", "FUNCTION DELETE hooked"):
            proxy.request(*command.split())
    assert [proxy.request("SET", key, "long") for key in keys] == ["OK", "OK"]


@pytest.mark.parametrize("shards", [1, 2])
def test_hooks_see_a_read_of_a_group_once_although_it_waits(make_sharded, shards):
    cluster = make_sharded(shards, proxy=True, fsync="no")
    with cluster.connect_proxy() as client:
        client.request(*library("audited", audit="redis.call('INCR', 'audit')"))
        client.request("XGROUP", "CREATE", "jobs", "workers", 0, "MKSTREAM")
        client.request("HOOK.ADD", "audit", "jobs", "AFTER", "audit", "ON", "XREADGROUP")
        for _ in range(3):
            client.request("XADD", "jobs", "*", "field", "value")
            read = ["XREADGROUP", "GROUP", "workers", "one", "BLOCK", "10", "STREAMS", "jobs", ">"]
            assert [bool(client.request(*read)) for _ in range(2)] == [True, False]
        assert client.request("GET", "audit") == b"6"
