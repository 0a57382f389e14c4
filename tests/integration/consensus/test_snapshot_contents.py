"""A member that catches up from a snapshot gives the leader's replies for every type, with or without C."""

from __future__ import annotations

import re

import pytest

from benchmarks.complexity_rows import DATA_SETS
from chaos.cluster import wait_until
from tests.integration.consensus.test_membership import add

WITHOUT_C = {"RAFTKV_FAST_PATH": "python"}
FILL = """
for i = ARGV[1], ARGV[2] do
  local number = i * 7919 % 1000003
  local name = number .. string.rep('x', i % 7 * ARGV[3])
  redis.call('HSET', 'h', name, i)
  redis.call('HSET', 'e', name, i)
  redis.call('SADD', 's', name)
  redis.call('SADD', 'i', number)
  redis.call('ZADD', 'z', i % 9 == 0 and '-0' or i % 50 / 3, name)
  redis.call('LPUSH', 'l', name)
  redis.call('XADD', 'x', i, i % 11 == 0 and 'g' or 'f', name)
  if i % 3 == 0 then redis.call('HEXPIRE', 'e', 9000 + number, 'FIELDS', 1, name) end
end
"""
EDITS = """SPOP s 2 | SPOP i 2 | ZREMRANGEBYRANK z 1 2 | HDEL h 55433 | HSET h 55433 again | LTRIM l 1 -2 | XDEL x 3
    | XREADGROUP GROUP g c COUNT 150 STREAMS x > | XACK x g 2 | XAUTOCLAIM x g d 0 0 COUNT 2 | ZUNIONSTORE u 2 z s
    | SORT i BY nosort STORE sorted | EXPIRE l 9000"""
READS = """KEYS * | HGETALL h | HGETALL e | SMEMBERS s | SMEMBERS i | ZSCAN z 0 | ZSCAN u 0 | HSCAN h 0 | SSCAN s 0
    | XINFO STREAM x FULL | PEXPIRETIME l"""


def run(client, lines):
    return [client.request(*line.split()) for line in lines.split("|")]


def fill(client, sizes):
    for database, size in enumerate(sizes):
        client.request("SELECT", database)
        for first in range(1, size + 1, 1000):
            client.request("EVAL", FILL, 0, first, min(first + 999, size), 50 if size > 1000 else 1)
        run(client, f"XGROUP CREATE x g 0 | SETRANGE t {200 * size} x | {EDITS}")
    for database, data in enumerate(DATA_SETS, len(sizes)):
        client.request("SELECT", database)
        for call in data.fill(20):
            client.request(*call)


def contents(cluster, node, sizes):
    with cluster.connect(node, 60) as client:
        for database in range(len(sizes) + len(DATA_SETS)):
            client.request("SELECT", database)
            yield run(client, READS) if database < len(sizes) else None
            yield [client.call("DUMP", key) for key in client.request("KEYS", "*")]


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("leader_has_c", [True, False])
def test_every_type_keeps_its_contents_and_order(make_cluster, leader_has_c):
    cluster = make_cluster(
        1,
        2,
        start=False,
        databases=64,
        segment_bytes="1mb",
        log_retain_bytes=0,
        request_timeout_ms=60_000,
        election_timeout_ms=5000,
    )
    cluster.extra_env = {2: WITHOUT_C} | ({} if leader_has_c else {0: WITHOUT_C})
    cluster.start(0)
    cluster.wait_founded()
    sizes = [8, 130, 514, 40_000 if leader_has_c else 1500]
    with cluster.connect(0, 60) as client:

        def edit():
            for database in range(len(sizes)):
                run(client, f"SELECT {database} | {EDITS}")

        def compact():
            applied = cluster.applied(0)

            def is_compacted():
                client.request("SET", "padding", bytes(1 << 20))
                client.request("COMPACT")
                return int(re.search(rb"log_first_index:(\d+)", client.request("INFO", "everything"))[1]) > applied

            wait_until(is_compacted, "the log has lost the entries so far", 120)

        def check(installs):
            cluster.wait_converged(120)
            edit()
            for node in (1, 2):
                assert cluster.members[node].log.read_text().count("installed the leader's snapshot") >= installs
            for first, *others in zip(*(contents(cluster, node, sizes) for node in range(3)), strict=True):
                assert [other == first for other in others] == [True, True]
            cluster.wait_converged(120)

        fill(client, sizes)
        compact()
        for node in (1, 2):
            add(cluster, node)
        assert cluster.status(2, "fast_path")["fast_path"] == "python"
        check(1)
        for node in (1, 2):
            cluster.kill(node)
            edit()
            compact()
            cluster.start(node)
            cluster.wait_converged(120)
        check(2)
