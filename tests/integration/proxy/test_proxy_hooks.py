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


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("channels", ["allchannels", "resetchannels"], ids=["unrestricted", "restricted"])
def test_the_hook_of_a_deleted_user_refuses_writes_on_every_shard(make_sharded, shards, channels):
    cluster = make_sharded(shards, proxy=True, fsync="no")
    writes = [("SET", "a", 1), ("SET", "b", 1), ("MSET", "a", 1, "b", 1)]
    with cluster.connect_proxy() as admin, cluster.connect_proxy() as ada:
        admin.request(*library("audited", audit="redis.call('INCR', 'audit')"))
        admin.request("ACL", "SETUSER", "ada", "on", ">secret", "~*", channels, "+@all")
        ada.request("AUTH", "ada", "secret")
        ada.request("HOOK.ADD", "audit", "?", "AFTER", "audit")
        assert field(admin.request("HOOK.LIST"), b"user") == [b"ada"]
        for change, cause in [("SETUSER ada -incr", "command 'incr'"), ("DELUSER ada", "'ada' was deleted")]:
            admin.request("ACL", *change.split())
            for write in writes:
                assert cause in admin.call(*write)
        assert admin.request("DBSIZE") == 0
        admin.request("HOOK.ADD", "audit", "?", "AFTER", "audit", "REPLACE")
        for write in writes:
            admin.request(*write)
        assert admin.request("GET", "audit") == b"4"
