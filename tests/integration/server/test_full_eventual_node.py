"""A node with the RAM that the capacity page asks for survives any shape of eventual data, under a real memory cap."""

from __future__ import annotations

from itertools import count
from random import Random

import pytest

from chaos.cluster import wait_until
from chaos.fuzz.resources import MIB, check_peaks
from chaos.fuzz.resources_target import TIMEOUT_S
from raftkv.offline.eventual import LOG
from raftkv.protocol.typed import ErrorText
from raftkv.server.memory.budget import RAM_BYTES_MIN
from tests.forks import NEW_INTERPRETER
from tests.integration.conftest import wait_for_version
from tests.integration.server import test_resources
from tests.integration.server.test_resources import capped, needs_root

make_target = test_resources.make_target
pytestmark = [pytest.mark.soak, needs_root]
SHORT_LOG = {"snapshot_log_bytes": 2 * MIB, "segment_bytes": MIB}
SETTINGS = {"maxmemory": 128 * MIB, "maxmemory_policy": "noeviction", "eventual": "1", **SHORT_LOG}
BATCH = 500


def pairs(prefix, numbers, size):
    rng = Random(numbers[0])
    return [word for number in numbers for word in (f"{prefix}{number}", rng.randbytes(size))]


SHAPES = {
    "short fields": (["HLEN", "k"], lambda numbers: ["HSET", "k", *pairs("field:", numbers, 16)]),
    "long fields": (["HLEN", "k"], lambda numbers: ["HSET", "k", *pairs("field:", numbers, 1000)]),
    "list": (["LLEN", "k"], lambda numbers: ["RPUSH", "k", *pairs("", numbers, 200)[1::2]]),
    "hash tag": (["DBSIZE"], lambda numbers: ["MSET", *pairs("{k}", numbers, 16)]),
}
"""The command that returns the length, and the one that adds elements."""


def connect(cluster, node):
    connection = cluster.connect(node, TIMEOUT_S)
    connection.request("SELECT", 1)
    return connection


def fill(connection, add):
    replies = (connection.call(*add(range(first, first + BATCH))) for first in count(0, BATCH))
    refusal = next(reply for reply in replies if isinstance(reply, ErrorText))
    assert refusal.startswith("OOM"), refusal


def await_snapshot(cluster, node):
    """Wait until a snapshot has replaced all but the end of the log."""
    log = cluster.members[node].directory / "data" / LOG
    wait_until(lambda: len(list(log.glob("*.wal"))) <= 4, "a snapshot of the full database", TIMEOUT_S)


def report(target, step):
    """Check the peaks, and print them for ``pytest -s``."""
    print(f"{step}: {[peak // MIB for peak in check_peaks(target, step, RAM_BYTES_MIN)]} MiB")


@pytest.mark.parametrize("shape", SHAPES)
def test_a_full_node_takes_a_snapshot_and_restarts(make_target, monkeypatch, shape):
    target, (measure, add) = make_target(1, 1, NEW_INTERPRETER, **SETTINGS), SHAPES[shape]
    cluster = target.cluster[0]
    with capped(target, monkeypatch, RAM_BYTES_MIN):
        target.start()
        wait_for_version(cluster)
        with connect(cluster, 0) as connection:
            fill(connection, add)
            length = connection.request(*measure)
        await_snapshot(cluster, 0)
        assert "snapshot of eventual databases failed" not in cluster.log(0, 1000)
        report(target, "snapshot")
        target.restart()
        with connect(cluster, 0) as connection:
            assert connection.request(*measure) == length
        report(target, "restart")


@pytest.mark.parametrize("shape", ["long fields", "list"])
def test_a_full_node_receives_a_full_sync_from_two_members(make_target, monkeypatch, shape):
    target, (measure, add) = make_target(1, 3, NEW_INTERPRETER, **SETTINGS), SHAPES[shape]
    cluster = target.cluster[0]

    def has(node, command, expected):
        cluster.assert_alive()
        with connect(cluster, node) as connection:
            return connection.request(*command) == expected

    with capped(target, monkeypatch, RAM_BYTES_MIN):
        target.start()
        wait_for_version(cluster)
        with connect(cluster, 0) as connection:
            connection.request("SET", "{k}missed", 1)
            fill(connection, add)
            length = connection.request(*measure)
            wait_until(lambda: has(1, measure, length) and has(2, measure, length), "replication", TIMEOUT_S)
            report(target, "fill")
            cluster.kill(2)
            connection.request("DEL", "{k}missed")
        wait_until(lambda: has(1, ["EXISTS", "{k}missed"], 0), "replication", TIMEOUT_S)
        target.restart()  # this empties the backlogs
        wait_until(lambda: has(2, ["EXISTS", "{k}missed"], 0), "the full sync", TIMEOUT_S)
        report(target, "full sync")


def edits_of_long_strings(connection):
    for size in range(4, 130, 2):
        yield connection.call("SETRANGE", "k", size * MIB, "x")
        yield connection.call("APPEND", "k", "x")


def renames(shape):
    def run(connection):
        for first in count(0, 4 * BATCH):
            for at in range(first, first + 4 * BATCH, BATCH):
                connection.call(*SHAPES[shape][1](range(at, at + BATCH)))
            if (first // (4 * BATCH)).bit_count() == 1:
                yield from (connection.call("RENAME", "k", "other"), connection.call("RENAME", "other", "k"))

    return run


def large_scripts(connection):
    script = "for at = 1, ARGV[1] do redis.call('HSET', KEYS[1], at, string.rep(at % 10, 50000)) end"
    for fields in range(100, 6000, 100):
        yield connection.call("EVAL", script, 1, "k", fields)
        connection.request("DEL", "k")


@pytest.mark.parametrize(
    "writes", [edits_of_long_strings, renames("short fields"), renames("long fields"), large_scripts]
)
def test_a_write_that_is_too_large_to_replicate_is_refused(make_target, monkeypatch, writes):
    target = make_target(1, 3, NEW_INTERPRETER, **SETTINGS)
    cluster = target.cluster[0]
    with capped(target, monkeypatch, RAM_BYTES_MIN):
        target.start()
        wait_for_version(cluster)
        with connect(cluster, 0) as connection:
            accepted, refusal = next(
                (at, item) for at, item in enumerate(writes(connection)) if isinstance(item, ErrorText)
            )
            assert accepted > 1
            assert refusal.startswith("OOM this request needs more"), refusal
            connection.request("SET", "last", 1)
        for node in (1, 2):
            with connect(cluster, node) as other:
                wait_until(lambda other=other: other.request("EXISTS", "last"), "replication", TIMEOUT_S)
        report(target, f"{accepted} writes")
