"""A value that is too large to move through the RAM gets pages, or else stays in memory and stops growing at maxmemory."""

from __future__ import annotations

from random import Random

import pytest
import redis

from chaos.fuzz import resources
from tests.forks import NEW_INTERPRETER
from tests.integration.conftest import wait_for_version


def test_a_growing_string_is_refused_but_a_hash_and_a_queue_go_on(make_cluster):
    cluster = make_cluster(nodes=1, start=False, **resources.SETTINGS)
    cluster.start_patched(0, NEW_INTERPRETER + resources.AS_IF_CAPPED)
    cluster.wait_ready()
    wait_for_version(cluster)
    jobs = [Random(number).randbytes(10_000) for number in range(100)]
    with redis.Redis(port=cluster.ports[0]) as client:
        with pytest.raises(redis.OutOfMemoryError):
            [client.append("string", b"".join(jobs)) for _ in range(40)]
        assert client.info("tiering")["tier_cold_keys"] == 0
        assert client.getrange("string", -10_000, -1) == jobs[-1]
        client.delete("string")
        batches = [{100 * batch + at: job for at, job in enumerate(jobs)} for batch in range(40)]
        assert sum([client.hset("hash", mapping=batch) for batch in batches]) == 4000
        assert all(client.hmget("hash", [*batch]) == jobs for batch in batches)
        assert [client.rpush("queue", *jobs) for _ in range(40)][-1] == 4000
        assert all(client.lpop("queue", 100) == jobs for _ in range(40))
