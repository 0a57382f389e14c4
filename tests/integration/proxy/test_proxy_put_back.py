"""An element that a shard has sent to the proxy returns to its key if the client no longer waits for it."""

from __future__ import annotations

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import product

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from raftkv.admin.resp import encode
from tests.injected.proxy import hold_replies_across_slots, hold_replies_with, shorten_sessions_of_writes
from tests.integration.conftest import SHORT_SEGMENTS, assert_no_internal_errors
from tests.integration.proxy.test_proxy_blocking_slots import transactions
from tests.integration.proxy.test_proxy_resending import exchange
from tests.ports import free_ports
from tests.unit.hooks.hook_node import FUNCTIONS, library

JOB = b"job-in-flight"


@contextmanager
def started(directory, **settings):
    """Yield two shards, and a file that keeps JOB from the proxy of shard 0 while it exists."""
    gate = directory / "gate"
    settings |= SHORT_SEGMENTS | {"fsync": "no", "request_timeout_ms": 1000}
    with closing(ShardedCluster(directory, ports=free_ports, proxy=True, **settings)) as sharded:
        holding = Patch.of(hold_replies_with, JOB.decode(), str(gate)) + Patch.of(hold_replies_across_slots, str(gate))
        sharded.prepare().patches[0] = holding + Patch.of(shorten_sessions_of_writes, 1)
        sharded.start(2)
        with sharded.connect_proxy() as proxy:  # an empty shard is never full
            proxy.request("MSET", sharded.key_in(0), "ballast", sharded.key_in(1), "ballast")
        yield sharded, gate
        for shard in sharded.shards:
            assert_no_internal_errors(shard)


@pytest.fixture(scope="module")
def rig(tmp_path_factory):
    with started(tmp_path_factory.mktemp("put-back")) as running:
        yield running


@pytest.fixture(params=[0, 1], ids=["local", "remote"])
def owner(rig, request):
    """A connection to a shard, and a new key in it."""
    with rig[0].connect(request.param) as connection:
        yield connection, rig[0].key_in(request.param, request.node.name).encode()


@contextmanager
def popped(rig, *command, user=()):
    """Yield a client whose pop has left the shard, and has not reached the proxy."""
    sharded, gate = rig
    gate.touch()
    try:
        with sharded.connect_proxy() as worker:
            if user:
                worker.request("AUTH", *user)
            worker.send(b"".join(map(encode, command if isinstance(command[0], tuple) else [command])))
            wait_until(gate.read_text, "the reply is on its way")
            yield worker
    finally:
        gate.unlink()


def put_backs(connection):
    found = re.search(rb"cmdstat_raft.putback:calls=(\d+)", connection.request("INFO", "commandstats"))
    return int(found[1]) if found else 0


def wait_for_job(connection, key):
    wait_until(lambda: connection.call("LRANGE", key, 0, -1) == [JOB], "the element is back", 20)


@contextmanager
def full_memory(connection):
    connection.request("CONFIG", "SET", "maxmemory", 1)
    try:
        wait_until(lambda: str(connection.call("EVAL", "#!lua\nreturn 1", 0)).startswith("OOM"), "memory is full")
        yield
    finally:
        connection.request("CONFIG", "SET", "maxmemory", 0)


@contextmanager
def full_disk(connection):
    connection.request("CONFIG", "SET", "disk_high_bytes", 2**40, "disk_low_bytes", 2**40)
    try:
        wait_until(lambda: connection.request("RAFT.ALARM", "LIST"), "the disk counts as full")
        yield
    finally:
        connection.request("CONFIG", "SET", "disk_low_bytes", 0, "disk_high_bytes", 0)
        wait_until(lambda: not connection.request("RAFT.ALARM", "LIST"), "the alarm ends")


@contextmanager
def refusing_hook(connection, kind="CHECK", function="refuse"):
    connection.request(*library("refusing", **FUNCTIONS))
    connection.request("HOOK.ADD", "no", "*", kind, function)
    try:
        yield
    finally:
        connection.request("HOOK.DEL", "no")
        connection.request("FUNCTION", "DELETE", "refusing")


def hook_that_leaves_the_slot(connection):
    return refusing_hook(connection, "AFTER", "log")


@pytest.mark.parametrize("obstacle", [full_memory, full_disk, refusing_hook, hook_that_leaves_the_slot])
def test_a_shard_that_refuses_pushes_takes_the_element_back(rig, owner, obstacle):
    connection, key = owner
    connection.request("RPUSH", key, JOB)
    with ExitStack() as stack:
        with popped(rig, "BLPOP", key, 0):
            stack.enter_context(obstacle(connection))
            assert isinstance(connection.call("LPUSH", key, "other"), str)
        wait_for_job(connection, key)


def test_a_move_is_undone_in_full_memory(rig, owner):
    connection, key = owner
    connection.request("RPUSH", key, JOB)
    with ExitStack() as stack:
        with popped(rig, "BLMOVE", key, b"{%b}taken" % key, "LEFT", "RIGHT", 0):
            stack.enter_context(full_memory(connection))
        wait_for_job(connection, key)
    assert connection.request("LLEN", b"{%b}taken" % key) == 0


@pytest.mark.parametrize("obstacle", [full_memory, refusing_hook])
def test_a_move_between_slots_is_undone_although_pushes_are_refused(rig, owner, obstacle):
    (connection, key), taken = owner, rig[0].key_in(1, f"taken-{obstacle.__name__}")
    connection.request("RPUSH", key, JOB)
    with ExitStack() as stack:
        with popped(rig, "BLMOVE", key, taken, "LEFT", "RIGHT", 0):
            stack.enter_context(obstacle(connection))
        wait_for_job(connection, key)
    with rig[0].connect_proxy() as proxy:
        assert proxy.request("LLEN", taken) == 0


def test_a_move_between_shards_is_not_undone_once_its_element_has_been_taken(rig):
    source, taken = (rig[0].key_in(shard, "stolen") for shard in (0, 1))
    with rig[0].connect_proxy() as proxy:
        proxy.request("RPUSH", source, JOB)
        proxy.request("RPUSH", taken, "other")
        with popped(rig, "BLMOVE", source, taken, "LEFT", "RIGHT", 0):
            proxy.request("LTRIM", taken, 0, 0)
            before = transactions(proxy)
        wait_until(lambda: transactions(proxy) != before, "the proxy has tried to undo the move")
        assert [proxy.request("LRANGE", key, 0, -1) for key in (source, taken)] == [[], [b"other"]]


def test_a_pop_is_undone_while_a_move_waits_for_it(rig):
    sharded, key = rig[0], rig[0].key_in(1, "moving")
    with sharded.connect_proxy() as proxy, ThreadPoolExecutor(1) as pool:
        proxy.request("RPUSH", key, JOB)
        with popped(rig, "BLPOP", key, 0):
            moved = pool.submit(sharded.move_key, key, 0)
            wait_until(lambda: json.loads(proxy.request("RAFT.SHARDS", "STATUS"))["moves"], "the slot is frozen")
        moved.result()
        wait_for_job(proxy, key)


def test_a_member_returns_with_its_score_in_full_memory(rig, owner):
    connection, key = owner
    connection.request("ZADD", key, "1.5", JOB)
    with full_memory(connection):
        with popped(rig, "BZPOPMIN", key, 0):
            assert not connection.request("EXISTS", key)
        wait_until(lambda: connection.request("ZSCORE", key, JOB) == b"1.5", "the member is back")


def test_a_move_whose_source_has_become_a_string_keeps_its_element(rig, owner):
    connection, key = owner
    connection.request("RPUSH", key, JOB)
    with popped(rig, "BLMOVE", key, b"{%b}taken" % key, "LEFT", "RIGHT", 0):
        connection.request("SET", key, "string")
        before = put_backs(connection)
    wait_until(lambda: put_backs(connection) > before, "the proxy has tried to undo the move")
    wait_for_job(connection, b"{%b}taken" % key)


def test_a_client_that_has_closed_before_its_pipelined_pop_starts(rig):
    sharded, key = rig[0], rig[0].key_in(1, "pipelined")
    with sharded.connect(1) as connection:
        connection.request("RPUSH", key, JOB)
        before = put_backs(connection)
        with popped(rig, ("LRANGE", key, 0, 0), ("BLPOP", key, 0)):
            pass
        wait_until(lambda: put_backs(connection) > before, "the proxy has undone the pop")
        wait_for_job(connection, key)


def test_the_element_of_a_deleted_user(rig, owner):
    connection, key = owner
    connection.request("RPUSH", key, JOB)
    connection.request("ACL", "SETUSER", "worker", "on", ">secret", "~*", "+blpop")
    with popped(rig, "BLPOP", key, 0, user=("worker", "secret")):
        connection.request("ACL", "DELUSER", "worker")
    wait_for_job(connection, key)


@pytest.mark.parametrize("timeout", ["0", "0.5"], ids=["disconnects", "gets nil"])
def test_an_outage_may_outlast_the_sessions_of_other_writes(rig, timeout):
    sharded, key = rig[0], rig[0].key_in(1, f"outage-{timeout}")
    with sharded.connect_proxy() as proxy:
        proxy.request("RPUSH", key, JOB)
        with popped(rig, "BLPOP", key, timeout) as worker:
            sharded[1].kill(0)
            if timeout == "0":
                worker.close()
            else:
                assert worker.read() is None
            assert proxy.request("BLPOP", sharded.key_in(0, "idle"), "2.5") is None  # the length of the outage
        sharded.heal()
        wait_for_job(proxy, key)


def test_no_client_can_use_the_command_that_passes_hooks_and_limits(rig, owner):
    direct, key = owner
    command = "RAFT.PUTBACK", "LPUSH", key, JOB
    session = "RAFT.SESSION", "RUN", direct.request("RAFT.SESSION", "OPEN"), 1, 0
    script = "EVAL", "return redis.call(unpack(ARGV))", 1, key
    routes = [command], [("DEL", key), command], [["MULTI"], command, ["EXEC"]], [session + command], [script + command]
    with rig[0].connect_proxy() as proxy:
        for connection, commands in product((direct, proxy), routes):
            assert str(exchange(connection, *commands)[-1]).startswith(("ERR", "EXECABORT")), commands
    assert not direct.request("EXISTS", key)


def test_shards_of_cluster_version_10_take_the_element_once_they_have_room(tmp_path):
    with started(tmp_path, max_cluster_version=10) as rig, rig[0].connect(1) as connection:
        key = rig[0].key_in(1, "queue")
        connection.request("RPUSH", key, JOB)
        with full_memory(connection):
            with popped(rig, "BLPOP", key, 0):
                refused = connection.request("INFO", "errorstats")
            wait_until(lambda: connection.request("INFO", "errorstats") != refused, "the push is refused")
        wait_for_job(connection, key)


def test_a_client_is_evicted_instead_of_being_sent_the_element(rig, owner):
    (connection, key), job = owner, bytes(2 << 20)
    connection.request("RPUSH", key, job)
    with rig[0].connect_proxy() as admin, rig[0].connect_proxy() as worker:
        admin.request("CONFIG", "SET", "maxmemory-clients", "1mb")
        try:
            with pytest.raises(ConnectionError):
                worker.request("BLPOP", key, 0)
        finally:
            admin.request("CONFIG", "SET", "maxmemory-clients", "auto")
    wait_until(lambda: connection.call("LRANGE", key, 0, -1) == [job], "the element is back", 20)
