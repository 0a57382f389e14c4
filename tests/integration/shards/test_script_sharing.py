"""Scripts reach the shards that need them, also while another shard is down."""

from __future__ import annotations

from hashlib import sha1

import pytest
import redis

from chaos.cluster import wait_until
from raftkv.admin.resp import encode
from raftkv.client import RaftKV


def script(tag):
    text = f"return redis.call('INCR', KEYS[1]) -- {tag}"
    return text, sha1(text.encode(), usedforsecurity=False).hexdigest()


def test_a_script_that_one_shard_has_cached_runs_on_the_others(make_sharded):
    sharded = make_sharded(3, proxy=True, fsync="no")
    here, there = sharded.key_in(1), sharded.key_in(2)
    with sharded.connect_proxy(0) as proxy, sharded.connect_proxy(2) as other, RaftKV(sharded.addresses) as client:
        text, sha = script("another proxy")
        proxy.request("EVAL", text, 1, here)
        assert other.request("EVALSHA", sha.upper(), 1, there) == 1

        text, sha = script("pipeline")
        commands = [["EVAL", text, 1, here], ["EVALSHA", sha, 1, there], ["GET", there]]
        proxy.send(b"".join(map(encode, commands)))
        assert [proxy.read() for _ in commands] == [2, 2, b"2"]

        text, sha = script("transaction")
        proxy.request("EVAL", text, 1, here)
        assert [proxy.request(*argv) for argv in (["MULTI"], ["EVALSHA", sha, 1, there], ["EXEC"])][-1] == [3]

        text, sha = script("exists")
        proxy.request("EVAL", text, 1, here)
        assert proxy.request("SCRIPT", "EXISTS", sha, "0" * 40, "short") == [1, 0, 0]
        with sharded.connect(2) as node:
            assert node.request("SCRIPT", "EXISTS", sha) == [1]

        text, sha = script("client")
        client.eval(text, 1, here)
        assert client.evalsha(sha, 1, there) == 4

        text, sha = script("pipeline")
        proxy.request("SCRIPT", "FLUSH")
        assert proxy.call("EVALSHA", sha, 1, there).startswith("NOSCRIPT")
        proxy.request("EVAL", text, 1, here)
        assert proxy.request("EVALSHA", sha, 1, there) == 5


@pytest.mark.parametrize(
    ("down", "fault"), [(0, "kill"), (2, "pause"), pytest.param(0, "pause", marks=pytest.mark.soak)]
)
def test_scripts_load_while_a_shard_is_down(make_sharded, down, fault):
    sharded = make_sharded(3, proxy=True, fsync="no")
    key, far = sharded.key_in(1), sharded.key_in(down)
    with sharded.connect_proxy(1) as proxy, RaftKV(sharded[down].addresses) as client:
        assert client.incr(key) == 1
        getattr(sharded[down], fault)(0)
        with redis.Redis(port=proxy.stream.getpeername()[1]) as stock:
            assert stock.register_script(script("proxy")[0])(keys=[key]) == 2
        assert client.evalsha(client.script_load(script("client")[0]), 1, key) == 3
        assert "Error compiling" in proxy.call("SCRIPT", "LOAD", "not lua")
        sharded.heal()
        wait_until(lambda: proxy.call("EXISTS", far) == 0, "the shard is back")
        text, sha = script("proxy")
        assert proxy.request("SCRIPT", "LOAD", text) == sha.encode()
        assert proxy.request("EVALSHA", sha, 1, far) == 1


def test_a_proxy_whose_shard_has_no_quorum_loads_scripts(make_sharded):
    sharded = make_sharded(2, nodes=2, proxy=True, fsync="no")
    key, (text, sha) = sharded.key_in(1), script("no quorum")
    with sharded.connect_proxy(0, 0) as proxy:
        sharded[0].kill(1)
        wait_until(lambda: not sharded[0].status(0, "leader")["leader"], "the node has noticed")
        assert proxy.request("SCRIPT", "LOAD", text) == sha.encode()
        assert proxy.request("SCRIPT", "EXISTS", sha) == [1]
        assert proxy.request("EVALSHA", sha, 1, key) == 1
