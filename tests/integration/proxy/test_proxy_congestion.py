"""Clients whose batches the proxy joins still get their own replies."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import redis

from chaos.patches import Patch
from tests.injected.proxy import JOINED, join_batches
from tests.integration.proxy.test_proxy_resending import two_shards
from tests.integration.wire import Wire, resp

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


@pytest.mark.parametrize("change", ["SELECT 1", "AUTH reader any", "HELLO 3"])
def test_a_batch_that_waits_ignores_what_a_client_of_another_shard_does_next(tmp_path, change):
    with two_shards(tmp_path, 1, {0: Patch.of(join_batches)}) as (sharded, _), ExitStack() as stack:
        near, far = sharded.key_in(1), sharded.key_in(0)
        first, *others = (stack.enter_context(Wire(sharded.proxy_ports[1][0])) for _ in range(3))
        first.do("ACL", "SETUSER", "reader", "on", "nopass", "~*", "+@read")
        for done in range(0, 2 * ROUNDS, 2):
            for wire in (first, *others):
                wire.do("RESET")
                wire.do("DEL", near)
            others[0].send(resp("ZINCRBY", far, 1, "member"))
            first.do("DEL", near)
            sharded[1].pause(0)  # so that it reads the next two commands together
            first.send(resp("DEL", near))
            others[1].send(resp("ZINCRBY", far, 1, "member"))
            sharded[1].resume(0)
            first.read()
            first.do(*change.split())
            assert {wire.read() for wire in others} == {("bulk", b"%d" % (done + step)) for step in (1, 2)}
