"""MIGRATE replies as Redis does, and never deletes a key that may not have reached the target."""

from __future__ import annotations

import socket
from contextlib import contextmanager

import pytest

from tests.differential.harness import redis_server
from tests.differential.resp import read
from tests.integration.wire import OK, Wire, resp
from tests.ports import free_ports

CASES = (
    "a 0 9000",
    "a 3 9000 COPY",
    "missing 0 9000",
    "taken 0 9000",
    "taken 0 9000 REPLACE",
    "- 0 9000 KEYS a l missing",
    "- 0 9000 KEYS a taken l",
    "- 0 9000 KEYS",
    "a 0 9000 KEYS l",
    "a x 9000",
    "a 0 x",
    "a 0 9000 AUTH",
    "a 0 9000 FOO",
    "a 0 9000 AUTH2 default any",
)


def test_migrate_matches_redis(shared_cluster, tmp_path):
    def outcome(port, case):
        with Wire(port) as source, Wire(target_port) as target:
            for words in ("FLUSHALL", "SET a 1 EX 1000", "RPUSH l x y", "SET taken new"):
                source.do(*words.split())
            target.do("FLUSHALL")
            target.do("SET", "taken", "old")
            reply = source.do("MIGRATE", "127.0.0.1", target_port, *(word.strip("-") for word in case.split()))
            looks = ("MGET a taken", "PERSIST a", "LRANGE l 0 -1", "SELECT 3", "GET a")
            return reply, [wire.do(*look.split()) for wire in (source, target) for look in looks]

    with redis_server(tmp_path) as redis_port, redis_server(tmp_path) as target_port:
        for case in CASES:
            expected = outcome(redis_port, case)
            assert [outcome(port, case) for port in shared_cluster.ports] == 3 * [expected], case


@contextmanager
def migrating(source):
    """Yield the socket of a fake target that has received the key k and has not yet replied."""
    with socket.create_server(("127.0.0.1", *free_ports(1))) as server:
        source.do("SET", "k", 1)
        source.send(resp("MIGRATE", *server.getsockname(), "k", 0, 60_000))
        server.settimeout(20)
        with server.accept()[0] as target, target.makefile("rb") as asked:
            read(asked)
            target.sendall(b"+OK\r\n")
            assert read(asked)[1][0] == ("bulk", b"RESTORE")
            yield target


@pytest.mark.parametrize("trouble", ["changed", "hangs up", "nonsense"])
def test_key_is_kept_unless_it_definitely_arrived(shared_cluster, trouble):
    with Wire(shared_cluster.ports[0]) as source, Wire(shared_cluster.ports[0]) as other:
        with migrating(source) as target:
            if trouble == "changed":
                assert other.do("SET", "k", 2) == OK
            target.sendall({"changed": b"+OK\r\n", "hangs up": b"", "nonsense": b"HTTP/1.1 400\r\n"}[trouble])
        assert source.read()[1].startswith("IOERR")
        assert source.do("EXISTS", "k") == ("integer", 1)


def test_error_after_the_copy_is_not_reported_as_definite(cluster):
    with Wire(cluster.ports[0]) as source, Wire(cluster.ports[0]) as other:
        with migrating(source) as target:
            cluster.kill(1, 2)
            cluster.wait_until(lambda: other.do("SET", "x", 1)[1].startswith("CLUSTERDOWN"), "writes are refused")
            target.sendall(b"+OK\r\n")
        assert source.read()[1].startswith("IOERR the keys were copied")


def test_monitor_redacts_the_migrate_password(shared_cluster):
    with Wire(shared_cluster.ports[0]) as monitor, Wire(shared_cluster.ports[0]) as client:
        monitor.do("MONITOR")
        client.do("MIGRATE", "127.0.0.1", shared_cluster.ports[0], "auth", 0, 1, "AUTH2", "ada", "secret", "COPY")
        assert monitor.read()[1].endswith('"auth" "0" "1" "AUTH2" "(redacted)" "(redacted)" "COPY"')
