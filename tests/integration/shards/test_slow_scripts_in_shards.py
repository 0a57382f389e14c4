"""SCRIPT KILL and the time limit in a sharded cluster."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from chaos.patches import Patch
from raftkv.client import RaftKV
from tests.injected.limits import leave_scripts_to_the_watchdog
from tests.integration.consensus.test_slow_scripts import ABORTED, wait_for_loop

ENDLESS = "redis.call('SET', KEYS[1], 1) redis.log(redis.LOG_WARNING, 'looping') while true do end"


@pytest.fixture
def watched(make_sharded):
    def make(first_attempt_s=0.0, **settings):
        sharded = make_sharded(0, proxy=True, **settings)
        for _ in range(2):
            sharded.prepare().patches = {0: Patch.of(leave_scripts_to_the_watchdog, first_attempt_s=first_attempt_s)}
        sharded.start(2)
        return sharded

    return make


def client(port):
    return redis.Redis(port=port, socket_timeout=30, retry=Retry(NoBackoff(), 0), protocol=2)


def test_a_kill_reaches_the_blocked_shard(watched):
    sharded = watched(request_timeout_ms=20_000)
    proxy = client(sharded.proxy_ports[0][0])
    with pytest.raises(redis.ResponseError, match=r"^NOTBUSY"):
        proxy.script_kill()
    queued = proxy.pipeline().set(sharded.key_in(0), 1).set(sharded.key_in(1), 1).script_kill()
    assert "NOTBUSY" in str(queued.execute(raise_on_error=False)[2])
    with RaftKV(sharded[0].addresses) as db, ThreadPoolExecutor() as pool:
        kills = [(1, proxy.script_kill), (1, db.function_kill), (0, db.script_kill)]
        for number, (shard, kill) in enumerate(kills):
            key, line = sharded.key_in(shard, "slow"), f"looping {number}"
            reply = pool.submit(client(sharded[shard].ports[0]).eval, ENDLESS.replace("looping", line), 1, key)
            wait_for_loop(sharded[shard], 0, line)
            assert kill()
            assert ABORTED in str(reply.exception())
            assert proxy.get(key) is None


def test_a_kill_waits_for_a_shard_that_is_silent_beyond_the_request_timeout(watched):
    sharded = watched(first_attempt_s=3.0, request_timeout_ms=500)
    with ThreadPoolExecutor() as pool:
        pool.submit(client(sharded[1].ports[0]).eval, ENDLESS, 1, sharded.key_in(1))
        wait_for_loop(sharded[1], 0)
        assert client(sharded.proxy_ports[0][0]).script_kill()


@pytest.mark.parametrize("slow", [0, 1], ids=["trial", "decision"])
def test_a_slow_script_aborts_its_transaction_once(watched, slow):
    sharded = watched(script_time_limit_s=2)
    proxy, keys = client(sharded.proxy_ports[1 - slow][0]), [sharded.key_in(0), sharded.key_in(1)]
    transaction = proxy.pipeline().set(keys[1 - slow], 1).eval(ENDLESS, 1, keys[slow])
    with pytest.raises(redis.ResponseError, match=ABORTED):
        transaction.execute()
    assert proxy.mget(keys) == [None, None]
    assert proxy.mset(dict.fromkeys(keys, 2))
    assert sharded[slow].members[0].log.read_text().count("was aborted") == 1
