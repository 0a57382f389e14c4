"""With one writer at a time, an eventual database replies like Redis, both on the written node and on a peer."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from random import Random

import pytest

from chaos.cluster import Cluster
from tests.differential.grammar import Group
from tests.differential.groups import GROUPS
from tests.differential.harness import redis_server, replies_match, report
from tests.differential.resp import Connection, WireReply
from tests.ports import free_layout
from tests.repetition import scaled

SEEDS = {2: range(1), 3: range(1, 2)}
"""By protocol: the seeds for CI."""
SOAK_SEEDS = range(scaled(6))
COMMANDS = 400
UNSUPPORTED = frozenset(
    b"MOVE SWAPDB SELECT EVALSHA SCRIPT BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH BZMPOP BZPOPMAX BZPOPMIN".split()
)
COMPARED = [group for group in GROUPS if group.name != "streams"]
READS = (b"TYPE", b"GET", b"LRANGE 0 -1", b"SMEMBERS", b"HGETALL", b"ZRANGE 0 -1 WITHSCORES", b"TTL")

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, int, int]]:
    """Yield the ports of Redis, of the node that receives writes, and of its peer."""
    cluster = Cluster(free_layout(2, tmp_path_factory.mktemp("nodes")), eventual="1", eventual_strict="no")
    try:
        cluster.start_all()
        cluster.wait_ready()
        with redis_server(tmp_path_factory.mktemp("redis")) as port:
            yield port, cluster.ports[0], cluster.ports[1]
    finally:
        cluster.close()


def _is_supported(argv: list[bytes]) -> bool:
    return argv[0].upper() not in UNSUPPORTED and not (
        argv[0].upper() == b"COPY" and b"DB" in map(bytes.upper, argv[3:])
    )


def _compare(commands: list[list[bytes]], redis_replies: list[WireReply], ours: list[WireReply], label: str) -> None:
    for number, (argv, expected, found) in enumerate(zip(commands, redis_replies, ours, strict=True)):
        if not replies_match(argv, found, expected):
            raise AssertionError(report(commands, number, found, expected, label))


def _run(group: Group, ports: tuple[int, int, int], seeds: range, proto: int) -> None:
    redis, written, other = (Connection(port) for port in ports)
    hello = [[b"HELLO", b"%d" % proto], [b"SELECT", b"1"]]
    for connection in (redis, written, other):
        connection.request(hello)
    for seed in seeds:
        for connection in (redis, written):
            connection.request([[b"FLUSHDB"]])
        random = Random(f"{group.name}/{seed}")
        commands = [argv for argv in group.generate(random, COMMANDS) if _is_supported(argv)]
        label = f"{group.name}, RESP{proto}, seed {seed}"
        redis_replies, ours = redis.request(commands), written.request(commands)
        _compare(commands, redis_replies, ours, label)
        assert written.request([[b"WAIT", b"1", b"10000"]]) == [("integer", 1)]
        (found,) = redis.request([[b"KEYS", b"*"]])
        reads = [[name, key, *more] for _, key in found[1] for name, *more in map(bytes.split, READS)]
        _compare(reads, redis.request(reads), other.request(reads), f"{label}, on the other node")
    for connection in (redis, written, other):
        connection.close()


@pytest.mark.parametrize("proto", [2, 3])
@pytest.mark.parametrize("group", COMPARED, ids=lambda group: group.name)
def test_replies_match_redis(group: Group, ports: tuple[int, int, int], proto: int) -> None:
    _run(group, ports, SEEDS[proto], proto)


@pytest.mark.soak
@pytest.mark.parametrize("proto", [2, 3])
@pytest.mark.parametrize("group", COMPARED, ids=lambda group: group.name)
def test_replies_match_redis_soak(group: Group, ports: tuple[int, int, int], proto: int) -> None:
    _run(group, ports, SOAK_SEEDS, proto)
