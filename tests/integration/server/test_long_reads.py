"""A long read finishes in a child, on the state at its start, while the node serves other clients."""

from __future__ import annotations

import json
import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from threading import Event

import pytest

from benchmarks.complexity import argv_of
from benchmarks.complexity_rows import DATA_SETS, WORDS
from benchmarks.stalls import heavy_rows
from chaos.cluster import wait_until
from chaos.patches import Patch
from raftkv.admin.connection import ReplyError
from raftkv.admin.resp import encode
from raftkv.server.reads.long_reads import CHILDREN_MAX
from tests.injected.long_reads import fork_at_once, hold_children, limit_allowance

READ = ("JSON.GET", "doc", "$.n")
PACED = {"maxmemory_clients": "32mb"}


def counted(connection, mode):
    text = connection.request("RAFT.METRICS")
    return int(re.search(rf'raftkv_long_reads_total{{mode="{mode}"}} (\d+)', str(text))[1])


def send(connection, *commands):
    connection.send(b"".join(map(encode, commands)))


class Children:
    def __init__(self, directory):
        self.directory, self.patch = directory, Patch.of(fork_at_once) + Patch.of(hold_children, str(directory))
        directory.mkdir()

    def held(self, count=1):
        wait_until(lambda: len([*self.directory.iterdir()]) >= count, "the children have started")
        return [int(mark.name) for mark in self.directory.iterdir()]

    def release(self):
        self.directory.rename(self.directory.with_name("released"))


@pytest.fixture
def children(tmp_path):
    return Children(tmp_path / "children")


@pytest.fixture
def start(make_cluster):
    with ExitStack() as stack:

        def start(patch, **settings):
            cluster = make_cluster(1, start=False, fsync="no", **settings)
            cluster.start_patched(0, patch)
            cluster.wait_founded()
            connections = [stack.enter_context(cluster.connect(0, 60)) for _ in range(2 + 2 * CHILDREN_MAX)]
            connections[0].request("JSON.SET", "doc", "$", '{"n":1}')
            return connections

        yield start


@pytest.mark.quick
@pytest.mark.parametrize(
    "settings", [{}, {"maxmemory": "64mb", "maxmemory_policy": "tier"}, PACED], ids=["memory", "tier", "paced"]
)
def test_others_go_on_and_later_commands_of_the_client_wait(start, children, settings):
    other, reader, *_ = start(children.patch, **settings)
    send(reader, READ, ("MGET", "k", "eval"), ("GET", "doc"))
    children.held()
    send(reader, ("INCR", "k"))
    other.request("JSON.SET", "doc", "$.n", 2)
    assert (other.request("INCR", "k"), other.request("GET", "k")) == (1, b"1")
    children.release()
    assert [reader.read(), reader.read(), str(reader.read())[:9], reader.read()] == [
        b"[1]",
        [None, None],
        "WRONGTYPE",
        2,
    ]
    assert (counted(other, "forked"), counted(other, "blocking")) == (1, 0)


@pytest.mark.parametrize("commands", [[READ], [("MULTI",), READ, ("EXEC",)]], ids=["alone", "transaction"])
def test_a_key_that_changes_meanwhile_is_invalidated_after_the_reply(start, children, commands):
    other, reader, *_ = start(children.patch)
    reader.request("HELLO", 3)
    reader.request("CLIENT", "TRACKING", "ON")
    send(reader, *commands)
    children.held()
    other.request("JSON.SET", "doc", "$.n", 2)
    children.release()
    assert [reader.read() for _ in commands][-1] == (b"[1]" if len(commands) == 1 else [b"[1]"])
    assert reader.read() == [b"invalidate", [b"doc"]]


def test_further_reads_wait_for_a_child(start, children):
    other, *readers = start(children.patch)
    for reader in readers:
        send(reader, READ)
    children.held(CHILDREN_MAX)
    other.request("JSON.SET", "doc", "$.n", 2)
    children.release()
    assert sorted(reader.read() for reader in readers) == [b"[1]"] * CHILDREN_MAX + [b"[2]"] * (CHILDREN_MAX + 1)


def test_a_paced_pipeline_goes_on_after_each_slice_of_a_child(start):
    db, *_ = start(Patch.of(fork_at_once), **PACED)
    values = [bytes([number]) * 200_000 for number in range(3)]
    db.request("RPUSH", "list", *values)
    send(db, *(command for at in range(3) for command in (READ, ("LINDEX", "list", at))))
    assert [(db.read(), db.read()) for _ in values] == [(b"[1]", value) for value in values]
    assert counted(db, "forked") == 3


def test_random_replies_of_children_differ(start):
    db, *_ = start(Patch.of(fork_at_once))
    for number in range(2):
        db.request("VADD", "v", "VALUES", 1, 1, number)
    assert db.request("VRANDMEMBER", "v", -100) != db.request("VRANDMEMBER", "v", -100)
    assert counted(db, "forked") == 2


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_waiting_read_does_not_run_once_its_branch_or_client_has_gone(start, children, is_killed):
    other, reader, *busy = start(children.patch)
    other.request("BRANCH.CREATE", "first")
    reader.request("SELECT", "branch:first")
    number = reader.request("CLIENT", "ID")
    for connection in (busy := busy[:CHILDREN_MAX]):
        send(connection, READ)
    children.held(CHILDREN_MAX)
    send(reader, READ)
    wait_until(lambda: b"json.get" in other.request("CLIENT", "LIST", "ID", number), "the read has arrived")
    other.request(*(("CLIENT", "KILL", "ID", number) if is_killed else ("BRANCH.DROP", "first")))
    other.request("BRANCH.CREATE", "second")
    children.release()
    assert [connection.read() for connection in busy] == [b"[1]"] * CHILDREN_MAX
    assert is_killed or "was dropped" in reader.read()
    assert (other.request(*READ), counted(other, "forked")) == (b"[1]", CHILDREN_MAX + 1)


def test_the_node_repeats_a_read_whose_child_is_killed(start, children):
    other, reader, *_ = start(children.patch)
    send(reader, READ)
    os.kill(*children.held(), signal.SIGKILL)
    assert (reader.read(), counted(other, "blocking")) == (b"[1]", 1)


@pytest.mark.parametrize("least", [0, 2], ids=["exceeded", "too small"])
def test_the_node_runs_a_read_itself_without_the_memory_for_a_child(start, children, least):
    reader, *_ = start(children.patch + Patch.of(limit_allowance, 1, least))
    assert (reader.request(*READ), counted(reader, "blocking")) == (b"[1]", 1)


def test_a_child_is_killed_once_writes_have_used_up_its_memory(start, children):
    other, reader, *_ = start(children.patch + Patch.of(limit_allowance, 32 << 20, 0))
    send(reader, READ)
    children.held()
    for number in range(800):
        other.request("SET", number, bytes(60_000))
    assert (reader.read(), counted(other, "blocking")) == (b"[1]", 1)


def test_scripts_and_server_commands_stay_in_the_node(start, children):
    reader, *_ = start(children.patch)
    assert reader.request("EVAL_RO", "return redis.call(unpack(ARGV))", 0, *READ) == b"[1]"
    send(reader, ("MULTI",), READ, ("PING",), ("EXEC",))
    assert [reader.read() for _ in range(4)][-1] == [b"[1]", "PONG"]


def test_the_node_keeps_the_cursor_that_a_child_has_opened(start):
    db, *_ = start(Patch.of(fork_at_once))
    db.request("FT.CREATE", "i", "SCHEMA", "n", "NUMERIC", "SORTABLE")
    for number in range(2):
        db.request("HSET", number, "n", number)
    db.request("FT.SEARCH", "i", "*")  # waits for the index
    before = counted(db, "forked")
    first, cursor = db.request("FT.AGGREGATE", "i", "*", "SORTBY", 1, "@n", "WITHCURSOR", "COUNT", 1)
    assert (first[1:], counted(db, "forked")) == ([[b"n", b"0"]], before + 1)
    assert db.request("FT.CURSOR", "READ", "i", cursor)[0][1:] == [[b"n", b"1"]]


ITEMS = [b"%020d" % number for number in range(20_000)]
RANGE = ("LRANGE", "list", 0, -1)


@pytest.fixture(params=[{}, {"maxmemory": "64mb", **PACED}], ids=["unlimited", "maxmemory"])
def start_eventual(start, request):
    def start_eventual(patch):
        connections = start(patch, eventual="1", **request.param)
        for connection in connections:
            connection.request("SELECT", 1)
        connections[0].request("RPUSH", "list", *ITEMS)
        return connections

    return start_eventual


@pytest.mark.parametrize(
    "commands",
    [[RANGE], [("lRange", *RANGE[1:])], [("MULTI",), RANGE, ("EXEC",)]],
    ids=["alone", "mixed case", "multi"],
)
def test_an_eventual_database_takes_writes_during_a_long_read(start_eventual, children, commands):
    other, reader, *_ = start_eventual(children.patch)
    send(reader, *commands)
    children.held()
    send(reader, ("LLEN", "list"))
    assert other.request("LPOP", "list") == ITEMS[0]
    children.release()
    assert [reader.read() for _ in commands][-1] == (ITEMS if len(commands) == 1 else [ITEMS])
    assert (reader.read(), counted(other, "forked"), counted(other, "blocking")) == (len(ITEMS) - 1, 1, 0)


def test_an_eventual_read_that_runs_again_precedes_the_later_reads_of_its_client(start_eventual, children):
    other, reader, *_ = start_eventual(children.patch)
    number = reader.request("CLIENT", "ID")
    reader.send(b"LRANGE list 0 -1\r\n")  # in a shared batch, the node would not read further input
    (child,) = children.held()
    send(reader, ("LLEN", "list"))
    wait_until(lambda: b"cmd=llen" in other.request("CLIENT", "LIST", "ID", number), "the second read has arrived")
    other.request("LPOP", "list")
    os.kill(child, signal.SIGKILL)
    assert (reader.read(), reader.read()) == (ITEMS[1:], len(ITEMS) - 1)


@pytest.mark.parametrize(
    "short", [("LINDEX", "list", 1), ("EVAL_RO", "return ARGV[1]", 0, ITEMS[1])], ids=["read", "script"]
)
def test_clients_that_share_a_batch_with_long_eventual_reads_get_their_own_replies(start_eventual, short):
    connections = start_eventual(Patch.of(fork_at_once))
    pid = int(re.search(r"process_id:(\d+)", str(connections[0].request("INFO", "server")))[1])
    os.kill(pid, signal.SIGSTOP)  # so that the requests arrive together
    for at, connection in enumerate(connections):
        send(connection, ("LRANGE", "list", at, -1) if at % 2 else short)
    os.kill(pid, signal.SIGCONT)
    for at, connection in enumerate(connections):
        assert connection.read() == (ITEMS[at:] if at % 2 else ITEMS[1])
    assert (counted(connections[0], "forked"), counted(connections[0], "blocking")) == (len(connections) // 2, 0)


def test_a_slow_eventual_transaction_may_have_no_data_command(start):
    db, *_ = start(Patch(), eventual="1")
    db.request("CONFIG", "SET", "slowlog-log-slower-than", 0)
    send(db, ("SELECT", 1), ("MULTI",), ("ECHO", "e"), ("EXEC",))
    assert [db.read() for _ in range(4)][-1] == [b"e"]
    assert 'raftkv_internal_errors_total{where="listener"} 0' in str(db.request("RAFT.METRICS"))


def test_every_heavy_read_has_the_same_reply_from_a_child(start):
    nodes = start(Patch.of(fork_at_once))[0], start(Patch())[0]
    for data in DATA_SETS:
        for node in nodes:
            for call in [["FLUSHALL"], *data.fill(20)]:
                node.request(*argv_of(call))
        for row in heavy_rows(data):
            if not (row.command.write or re.search(r"<-|RAND|CURSOR|PROFILE|HYBRID| read\b", row.text)):  # these vary
                argv = [WORDS.get(word, word) for word in row.text.replace("#", "10").split()]
                assert nodes[0].request(*argv) == nodes[1].request(*argv), row.text
    assert counted(nodes[0], "forked") > 15


@pytest.fixture
def patched_shards(make_sharded):
    def make(patch, nodes):
        sharded = make_sharded(0, nodes, proxy=True, fsync="no")
        for _ in range(2):
            sharded.prepare().patches.update(dict.fromkeys(range(nodes), patch))
        sharded.start(2)
        return sharded

    return make


def test_a_query_of_all_shards_finds_a_key_once_although_it_moves_meanwhile(patched_shards, children):
    sharded = patched_shards(children.patch, 1)
    keys = [sharded.key_in(shard, "c:").encode() for shard in range(2)]
    with sharded.connect_proxy() as db:
        db.request("JSON.INDEX", "ADD", "c", "$.n")
        for key in keys:
            db.request("JSON.SET", key, "$", '{"n":1}')
        send(db, ("JSON.FIND", "c", "$.n==1", "NOCONTENT"))
        children.held(2)
        sharded.move_key(keys[0], 1)
        children.release()
        assert db.read() == sorted(keys)


@pytest.mark.parametrize("rounds", [1, pytest.param(8, marks=pytest.mark.soak)])
def test_long_reads_are_linearizable_during_slot_moves_and_failovers(patched_shards, rounds):
    """Every write increments all elements, so a read must find one number, between those of the writes around it."""
    sharded, stop, size = patched_shards(Patch.of(fork_at_once), 3), Event(), 500
    sent, seen, history = [], [0], []
    with sharded.connect_proxy() as db:
        db.request("JSON.SET", "doc", "$", str([0] * size))

    def write(db):
        sent.append(None)
        seen.append(json.loads(db.request("JSON.NUMINCRBY", "doc", "$[*]", 1))[0])

    def read(db):
        least, found = max(seen), json.loads(db.request("JSON.GET", "doc", "$[*]"))
        history.append((least, found, len(sent)))
        seen.append(found[0])

    def repeat(operation, shard, node):
        while not stop.wait(0.05):
            with suppress(OSError, ReplyError), sharded.connect_proxy(shard, node) as db:
                while not stop.is_set():
                    operation(db)

    def await_progress():
        reads, number = len(history), max(seen)
        wait_until(lambda: len(history) > reads + 10 and max(seen) > number + 3, "reads and writes succeed", 60)

    with ThreadPoolExecutor(4) as threads:
        clients = [threads.submit(repeat, work, at, node) for node, work in enumerate((read, write)) for at in (0, 1)]
        try:
            for _ in range(rounds):
                await_progress()
                sharded.move_key("doc", owner := 1 - sharded.owner("doc"))
                await_progress()
                sharded[owner].kill(sharded[owner].leader())
                await_progress()
                sharded.heal()
        finally:
            stop.set()
    for client in clients:
        client.result()
    assert [item for item in history if item[1] != item[1][:1] * size or not item[0] <= item[1][0] <= item[2]] == []
    with ExitStack() as stack:
        assert sum(counted(stack.enter_context(sharded[owner].connect(node)), "forked") for node in range(3))
