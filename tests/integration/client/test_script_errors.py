"""A script's own error is final, even with a code by which a node asks for a retry."""

from __future__ import annotations

import pytest
import redis

from raftkv.client import RaftKV, ResponseError
from raftkv.errors import RESENT
from tests.integration.conftest import wait_for_version

WRITES = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end return redis.error_reply(ARGV[1])"
READS = "return redis.error_reply(ARGV[1])"


def check_every_code(db, keys):
    for runs, code in enumerate(sorted(RESENT), 1):
        text = f"{code} 7 job"
        pipeline = db.pipeline(transaction=False)
        pipeline.eval(WRITES, len(keys), *keys, text).eval_ro(READS, len(keys), *keys, text).mget(keys)
        *errors, counts = pipeline.execute(raise_on_error=False)
        assert [str(error) for error in errors] == [f"ERR {text}"] * 2
        assert [*map(int, counts)] == [runs] * len(keys)
        assert not errors[0].definite
        with pytest.raises(ResponseError, match=f"^ERR {text}$"):
            db.eval_ro(READS, len(keys), *keys, text)


def test_the_python_client_runs_the_script_once_and_redis_clients_get_its_code(make_cluster):
    cluster = make_cluster(1, eventual="1")
    wait_for_version(cluster)
    host, _, port = cluster.addresses[0].rpartition(":")
    for database in (0, 1):
        with RaftKV(cluster.addresses, db=database) as db:
            check_every_code(db, ["runs"])
        with redis.Redis(host, int(port), db=database) as plain:
            for script in (plain.eval, plain.eval_ro):
                with pytest.raises(redis.exceptions.TryAgainError):
                    script(READS, 0, "TRYAGAIN later")


@pytest.mark.parametrize(("database", "shards"), [(0, [1]), (0, [0, 2]), (1, [0])])
def test_on_shards(sharded, database, shards):
    with RaftKV(sharded.addresses, db=database) as db:
        check_every_code(db, [sharded.key_in(shard) for shard in shards])
