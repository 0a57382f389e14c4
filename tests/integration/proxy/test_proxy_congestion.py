"""Clients whose batches the proxy joins still get their own replies."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from chaos.patches import Patch
from tests.injected.proxy import JOINED, join_batches
from tests.integration.proxy.test_proxy_resending import two_shards

CLIENTS, ROUNDS = 16, 20


def test_joined_batches_of_every_kind_of_row(tmp_path):
    with two_shards(tmp_path, 1, {0: Patch.of(join_batches)}) as (sharded, _):

        def work(number):
            own, other = (sharded.key_in(shard, f"{number}:") for shard in (number % 2, 1 - number % 2))
            with redis.Redis(port=sharded.proxy_ports[1][0], socket_timeout=30) as client:
                for done in range(0, 3 * ROUNDS, 3):
                    assert client.incr(own) == done + 1
                    assert client.pipeline().incr(own).get(own).execute() == [done + 2, b"%d" % (done + 2)]
                    assert client.pipeline(transaction=False).set(other, done).incr(own).execute() == [True, done + 3]
                    assert client.mget(other, own) == [b"%d" % done, b"%d" % (done + 3)]
                    with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
                        client.lpush(own, 1)
                    assert client.get(other) == b"%d" % done

        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(work, range(CLIENTS)))
        assert JOINED in sharded[1].log(0)
