"""The asyncio client on shards that require TLS, as a user who may run few commands."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.admin import tls
from raftkv.client import AsyncRaftKV, AuthError, RaftKV
from raftkv.tls.authority import Authority
from tests.certificates import node_files


def test_a_restricted_user_keeps_its_lock_and_changes_while_the_cluster_becomes_sharded(make_sharded, tmp_path):
    authority = Authority(tmp_path)
    cluster = make_sharded(0, fsync="no", requirepass="secret")
    for shard in (cluster.prepare(), cluster.prepare()):
        files = node_files(authority, shard.members[0].node_id)
        shard.extra_env[0] = {f"RAFTKV_{name.upper()}": str(value) for name, value in files.items()}
    options = {"ssl": True, "ssl_ca_certs": str(authority.file)}

    async def use(client):
        lock = client.lock("app:job", timeout=60)
        async with client.changes("app:n") as changes:
            assert await lock.acquire()
            fences = [lock.fencing_token]
            await client.incr("app:n")
            cluster.add(1)
            for key in ("app:job", "app:n", "app:job"):
                cluster.move_key(key, 1 - cluster.owner(key))
                assert not await client.lock("app:job").acquire(blocking=False)
                await lock.release()
                assert await lock.acquire()
                fences.append(lock.fencing_token)
                await client.incr("app:n")
            assert [int((await anext(changes)).value) for _ in range(4)] == [1, 2, 3, 4]
        assert fences == sorted(set(fences))
        client.read_after(await client.token())
        assert await client.get("app:n") == b"4"
        for attempt in (client.set(cluster.key_in(1), 1), client.flushall()):
            with pytest.raises(AuthError, match="NOPERM"):
                await attempt

    async def connect():
        login = {"username": "app", "password": "word"}
        async with AsyncRaftKV(cluster[0].addresses, reads="token", **login, **options) as client:
            await use(client)

    with tls.override(cacert=authority.file):
        cluster.start(1, spares=1)
        with RaftKV(cluster[0].addresses, password="secret", **options) as admin:
            rules = "on >word ~app:* +@read +@write +@scripting +time -@dangerous"
            admin.execute("ACL", "SETUSER", "app", *rules.split())
        asyncio.run(connect())
