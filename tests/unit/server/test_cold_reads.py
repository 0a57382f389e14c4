"""Reads that wait for cold values, with fetches that the test completes."""

from __future__ import annotations

import threading
from queue import SimpleQueue
from random import Random
from types import SimpleNamespace

import pytest

from chaos.tier import MemoryEngine
from raftkv.errors import InternalError, NoLeaderError
from raftkv.machine.batch import TXN, Group
from raftkv.machine.results import EncodedReplies
from raftkv.protocol.encoder import encode
from raftkv.server.client_state.consistency import LINEARIZABLE, LOCAL
from raftkv.server.reads import cold_reads
from raftkv.server.reads.cold_reads import ColdReads
from raftkv.server.reads.reader import Reader
from raftkv.server.telemetry import containment
from raftkv.server.tier import ROUNDS_MAX, Prefetcher, ReaderThreads, fetcher
from raftkv.store.cold import ColdStore
from tests.unit.server.test_reader import START_MS, Connection, RecordingRequest, World

BYTES = 1000


def value_of(key):
    return key.ljust(BYTES, b".")


class Client:
    user, deselected, assumes_unsharded = "default", "", False


class Request(RecordingRequest):
    __slots__ = ("client",)

    group = Group(TXN, 0, 0, b"")

    def __init__(self, *lines, client=None):
        super().__init__(*(line.encode().split() for line in lines))
        self.client = client


class Pipeline(Request):
    __slots__ = ("max_reply_bytes",)

    group = None
    proto = 2

    def __init__(self, *lines, room=1 << 20):
        super().__init__(*lines)
        self.max_reply_bytes = room

    def complete(self, results):
        (result,) = results
        self.got.append(EncodedReplies(result, len(result)) if type(result) is bytes else result)


class TieredWorld(World):
    def __init__(self, execute=None):
        self.jobs = []
        self.store = ColdStore(MemoryEngine())
        self.error = None
        self._execute = execute or (lambda work, done: self.jobs.append((work, done)))
        super().__init__()

    def reader_of(self, consistency):
        if consistency is LINEARIZABLE:
            self.prefetcher = Prefetcher(self.machine, self._execute, self.monotonic)
            self.prefetcher.store = self.store
            self.cold = ColdReads(self.prefetcher, self.machine, self.gates)
        return Reader(consistency, self.gates, self.machine, Random(1), self.callbacks.append, self, self.cold)

    def await_applied(self, index, done):
        done(self.error) if self.error else super().await_applied(index, done)

    @property
    def db(self):
        return self.machine.keyspace.databases[0]

    def add_cold(self, *keys):
        self.write(*([b"SET", key, value_of(key)] for key in keys))
        self.spill(*keys)

    def spill(self, *keys):
        self.db.spill(self.store, keys)

    def read(self, *requests, at_ms=0):
        self.call(*requests)
        self.confirm(at_ms)

    def finish_job(self):
        work, done = self.jobs.pop(0)
        work()
        done()

    def finish_jobs(self):
        while self.jobs:
            self.finish_job()


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(cold_reads, "MAKE_ROOM_BYTES", BYTES)
    world = TieredWorld()
    world.write([b"SET", b"hot", b"1"])
    world.add_cold(b"a", b"b", b"c")
    return world


def test_a_cold_read_waits_while_other_clients_are_served(world):
    cold, hot, exists = Request("GET a"), Request("GET hot"), Request("EXISTS b")
    world.read(cold, hot, exists)
    assert (cold.got, hot.got, exists.got) == ([], [[b"1"]], [[1]])
    world.finish_jobs()
    assert cold.got == [[value_of(b"a")]]
    assert (world.store.loads_begun, world.store.reads) == (0, 1)
    assert (world.prefetcher.hits, world.prefetcher.misses, world.prefetcher.latency.count) == (2, 1, 1)
    assert sum(count for count, _ in world.counted) == 3


def test_the_hot_rows_of_a_shared_batch_do_not_wait_for_its_cold_rows(world):
    lines = ["GET hot", "GET a", "STRLEN hot", "GETRANGE hot 0 0", "GETRANGE b 0 0", "GET a", "GET hot"]
    clients = [Connection() for _ in lines]
    world.read_shared(*zip(clients, [line.encode().split() for line in lines], strict=True))
    world.read()
    one, a = [b"$1\r\n1\r\n"], [encode(value_of(b"a"), 2)]
    assert [client.got for client in clients] == [one, [], [b":1\r\n"], one, [], [], one]
    world.finish_jobs()
    assert [client.got for client in clients] == [one, a, [b":1\r\n"], one, [b"$1\r\nb\r\n"], a, one]
    assert (world.store.loads_begun, world.store.reads) == (0, 2)
    assert sum(count for count, _ in world.counted) == len(lines)


def test_later_reads_of_the_same_client_do_not_see_an_older_state(world):
    client = Client()
    first, second, third = (Request(line, client=client) for line in ("MGET a hot", "MGET b hot", "GET hot"))
    world.read(first, second)
    world.read(third)
    world.write([b"SET", b"hot", b"2"])
    world.finish_job()
    assert (first.got, second.got, third.got) == ([[[value_of(b"a"), b"2"]]], [], [])
    world.write([b"SET", b"hot", b"3"])
    world.finish_job()
    assert (second.got, third.got) == ([[[value_of(b"b"), b"3"]]], [[b"3"]])


def test_concurrent_reads_at_any_level_share_one_fetch(world):
    linearizable, local = Request("GET a"), Request("STRLEN a", "GET a")
    world.read(linearizable)
    world.reader_of(LOCAL).add(local)
    world.run_loop()
    world.finish_jobs()
    assert (linearizable.got, local.got, world.store.reads) == ([[value_of(b"a")]], [[BYTES, value_of(b"a")]], 1)


@pytest.mark.parametrize(("change", "expected"), [("SET a new", b"new"), ("DEL a", None), ("FLUSHALL", None)])
@pytest.mark.parametrize("is_shared", [True, False])
def test_a_fetched_value_never_replaces_a_newer_one(world, change, expected, is_shared):
    client, request = Connection(), Request("GET a")
    if is_shared:
        world.read_shared((client, [b"GET", b"a"]))
    world.read(*([] if is_shared else [request]))
    world.write(change.encode().split())
    world.store.collect(100)
    world.finish_jobs()
    assert client.got + request.got == [encode(expected, 2) if is_shared else [expected]]
    assert world.db.get(b"a") == expected


def test_a_read_is_answered_although_its_key_is_rewritten_and_spilled_during_every_fetch(world):
    request = Request("GET a")
    world.read(request)
    for _ in range(ROUNDS_MAX):
        assert not request.got
        world.add_cold(b"a")
        world.finish_job()
    assert request.got == [[value_of(b"a")]]


def test_values_spilled_during_a_fetch_are_fetched_too_and_the_first_ones_are_kept(world):
    world.db.get(b"b")
    request = Request("MGET a b")
    world.prefetcher.make_room = lambda: world.spill(b"a", b"b")
    world.read(request)
    world.spill(b"b")
    world.finish_jobs()
    assert request.got == [[[value_of(b"a"), value_of(b"b")]]]
    assert (world.store.loads_begun, world.store.reads) == (1, 3)


def test_a_long_pipeline_runs_in_slices_with_memory_freed_between_them(world, monkeypatch):
    monkeypatch.setattr(cold_reads, "SLICE_BYTES", 4 * BYTES)
    keys = [b"k%d" % number for number in range(50)]
    world.add_cold(*keys)
    resident = []

    def make_room():
        resident.append(sum(type(world.db.stored(key)) is bytes for key in keys))
        world.spill(*keys)

    world.prefetcher.make_room = make_room
    request = Pipeline(*(f"GET {key.decode()}" for key in keys), "GET none", "HGET a field")
    world.read(request)
    world.finish_jobs()
    [result] = request.got
    assert result.replies.startswith(b"".join(encode(value_of(key), 2) for key in keys) + b"$-1\r\n-WRONGTYPE")
    assert (result.size, result.misses, len(result.errors)) == (len(result.replies), 1, 1)
    assert (max(resident), world.store.loads_begun) == (4, 0)


@pytest.mark.parametrize(("lines", "reads"), [(["MGET a b c"], 0), (["GET a", "GET b", "GET c"], 2)])
def test_values_beyond_the_reply_limit_are_not_read(world, monkeypatch, lines, reads):
    monkeypatch.setattr(cold_reads, "SLICE_BYTES", BYTES)
    request = Pipeline(*lines, room=2 * BYTES)
    world.read(request)
    world.finish_jobs()
    [result] = request.got
    assert (result.replies, result.size > 2 * BYTES, world.store.reads) == (b"", True, reads)


def test_an_expiry_found_after_a_fetch_waits_for_the_log_and_keeps_the_order(world):
    world.write([b"PEXPIREAT", b"hot", b"%d" % (START_MS + 10)])
    client = Client()
    first, second = Request("MGET a hot", client=client), Request("GET b", client=client)
    first.behind = [second]
    world.read(first, second, at_ms=20)
    world.finish_jobs()
    assert (first.got, second.got) == ([], [])
    world.tick(20)
    world.finish_jobs()
    assert (first.got, second.got) == ([[[value_of(b"a"), None]]], [[value_of(b"b")]])
    assert world.store.loads_begun == 0


def test_a_sliced_pipeline_that_meets_an_expiry_runs_again_from_its_start(world, monkeypatch):
    monkeypatch.setattr(cold_reads, "SLICE_BYTES", BYTES)
    world.write([b"PEXPIREAT", b"hot", b"%d" % (START_MS + 10)])
    world.read(Request("GET none"), at_ms=20)  # tells the node the leader's time
    request = Pipeline("GET a", "GET hot", "GET b", "GET c")
    world.reader_of(LOCAL).add(request)
    world.run_loop()
    world.finish_jobs()
    values = value_of(b"a"), b"1", value_of(b"b"), value_of(b"c")
    assert [result.replies for result in request.got] == [b"".join(encode(value, 2) for value in values)]


def test_a_read_does_not_overtake_one_that_waits_for_the_log_while_an_earlier_one_waits_for_the_disk(world):
    world.write([b"PEXPIREAT", b"hot", b"%d" % (START_MS + 10)])
    client = Client()
    first, second, third = (Request(line, client=client) for line in ("MGET a hot", "MGET b n", "GET n"))
    first.behind, second.behind = [second, third], [third]
    world.read(first, at_ms=20)
    world.finish_jobs()
    world.spill(b"a")
    world.read(second)
    second_tick = world.ticks.pop()
    world.tick(20)  # the first read needs the disk again
    world.read(third)
    world.ticks.insert(0, second_tick)
    world.tick(20)
    world.finish_job()
    world.write([b"SET", b"n", b"new"], at_ms=20)
    world.finish_jobs()
    assert (second.got, third.got) == ([[[value_of(b"b"), b"new"]]], [[b"new"]])


def test_a_tracking_client_gets_no_reply_that_is_older_than_an_invalidation(world, monkeypatch):
    monkeypatch.setattr(cold_reads, "SLICE_BYTES", BYTES)
    monkeypatch.setattr(fetcher, "BATCH_RECORDS_MIN", 1)  # so that the two values arrive one after the other
    request = Pipeline("GET hot", "GET a", "GET b")
    request.client = SimpleNamespace(tracking=object(), user="default", deselected="", assumes_unsharded=False)
    world.read(request)
    world.finish_job()
    world.write([b"SET", b"hot", b"2"])  # with BCAST, its invalidation is sent at once
    world.finish_jobs()
    assert request.got[0].replies.startswith(encode(b"2", 2))


def test_reads_fail_if_the_state_became_unusable_during_the_fetch(world):
    client = Client()
    first, second = Request("GET a", client=client), Request("GET hot", client=client)
    world.read(first, second)
    world.error = NoLeaderError("being repaired")
    world.finish_jobs()
    assert first.got == second.got == [world.error]


def test_a_damaged_record_is_reported_and_never_returned(world, monkeypatch):
    monkeypatch.setattr(containment, "handle", lambda _where, _error: None)
    failures = []
    world.store.on_failure = failures.append
    world.store.engine.records[world.db.stored(b"a").record] = value_of(b"wrong")
    request = Request("GET a")
    world.read(request)
    world.finish_jobs()
    assert failures
    assert [type(error) for error in request.got] == [InternalError]


def test_bytes_in_flight_are_bounded_and_a_large_fetch_takes_turns(world, monkeypatch):
    monkeypatch.setattr(fetcher, "TURN_BYTES", 2 * BYTES)
    monkeypatch.setattr(fetcher, "IN_FLIGHT_BYTES_MAX", 2 * BYTES)
    keys = [b"k%d" % number for number in range(20)]
    world.add_cold(*keys)
    large, small = Request("MGET " + b" ".join(keys).decode()), Request("GET a")
    world.read(large, small)
    while not small.got:
        assert world.prefetcher.fetcher.bytes_in_flight <= 4 * BYTES
        world.finish_job()
    assert world.store.reads <= 3
    world.finish_jobs()
    assert large.got == [[[*map(value_of, keys)]]]


def test_a_read_that_is_stuck_on_one_thread_delays_no_other_cold_read():
    loop, released = SimpleQueue(), threading.Event()
    threads = ReaderThreads(loop.put)
    world = TieredWorld(threads.execute)
    world.add_cold(b"a", b"b")
    stuck_record, read = world.db.stored(b"a").record, world.store.engine.read

    def read_slowly(ids):
        assert stuck_record not in ids or released.wait(10)
        return read(ids)

    world.store.engine.read = read_slowly
    stuck, other = Request("GET a"), Request("GET b")
    world.read(stuck, other)
    loop.get(timeout=10)()
    assert (stuck.got, other.got) == ([], [[value_of(b"b")]])
    released.set()
    loop.get(timeout=10)()
    assert stuck.got == [[value_of(b"a")]]
    threads.close()


@pytest.mark.parametrize(("record_s", "batches"), [(0.00001, 1), (0.00025, fetcher.READERS)])
def test_a_fetch_is_spread_over_the_readers_only_while_the_disk_is_slow(world, record_s, batches):
    keys = [b"k%d" % number for number in range(80)]
    world.add_cold(*keys)
    stubs = [*map(world.db.stored, keys)]
    timed = fetcher.Fetcher(world._execute, lambda: world.store.reads * record_s, world.prefetcher.latency)
    for _ in range(10):
        world.finish_jobs()
        timed.fetch(stubs, len)
    assert len(world.jobs) == batches


def test_large_fetches_take_turns(world, monkeypatch):
    monkeypatch.setattr(cold_reads, "SLICE_BYTES", BYTES // 4)
    world.store.request_bytes_max = 3 * BYTES
    world.read(*(requests := [Request(f"GET {key}") for key in "abc"]))
    assert len(world.jobs) == 1
    world.finish_jobs()
    assert [request.got for request in requests] == [[[value_of(key)]] for key in (b"a", b"b", b"c")]


# ------------------------------------------------------------------ pages
@pytest.fixture
def paged(world):
    """The list ``k`` has 100 pages of one element."""
    world.write([b"RPUSH", b"k", *[value_of(b"%d" % at) for at in range(100)]])
    world.store.pager.page_bytes = BYTES
    while world.db.page_out(world.store, b"k", 1 << 20):
        world.store.pager.flush()
    return world


def read_rows(world, lines):
    clients = [Connection() for _ in lines]
    world.read_shared(*zip(clients, [line.encode().split() for line in lines], strict=True))
    world.read()
    return clients


def test_rows_wait_for_their_pages_while_the_others_are_answered(paged):
    lines = ["LLEN k", "LINDEX k 7", "GET hot", "GET a", "LRANGE k 7 8", *[f"LINDEX k {at}" for at in range(20, 90)]]
    clients = read_rows(paged, lines)
    assert [client.got for client in clients] == [[b":100\r\n"], [], [b"$1\r\n1\r\n"]] + [[]] * 72
    assert paged.store.reads == 0
    paged.finish_jobs()
    expected = [value_of(b"7"), b"1", value_of(b"a"), [value_of(b"7"), value_of(b"8")]]
    expected += [value_of(b"%d" % at) for at in range(20, 90)]
    assert [client.got for client in clients[1:]] == [[encode(reply, 2)] for reply in expected]
    assert (paged.store.reads, paged.prefetcher.hits, paged.prefetcher.misses) == (73, 2, 74)
    assert sum(count for count, _ in paged.counted) == len(lines)
    assert (paged.store.pager.defers, paged.store.pager.fetched) == (False, {})


def test_a_lookup_by_name_reads_neither_of_its_pages_on_the_event_loop(world):
    for at in range(100):
        world.write([b"HSET", b"k", b"%d" % at, value_of(b"%d" % at)])
    world.store.pager.page_bytes = 16
    while world.db.page_out(world.store, b"k", 1 << 20):
        world.store.pager.flush()
    world.store.reads = world.prefetcher.misses = 0
    clients = read_rows(world, [f"HGET k {at}" for at in range(0, 100, 2)])
    world.finish_jobs()
    assert [client.got for client in clients] == [[encode(value_of(b"%d" % at), 2)] for at in range(0, 100, 2)]
    assert world.store.reads == world.prefetcher.misses == 100


@pytest.mark.parametrize(
    ("change", "expected"), [("LSET k 7 new", b"new"), ("DEL k", None), ("LPOP k", value_of(b"8"))]
)
def test_a_row_that_has_waited_for_a_page_sees_the_writes_since(paged, change, expected):
    (client,) = read_rows(paged, ["LINDEX k 7"])
    paged.write(change.encode().split())
    paged.store.collect(100)
    paged.finish_jobs()
    assert client.got == [encode(expected, 2)]


def test_a_damaged_page_is_never_returned(paged, monkeypatch):
    failures = []
    monkeypatch.setattr(containment, "handle", lambda _, error: failures.append(error))
    paged.store.engine.records = {number: record[:-1] + b"!" for number, record in paged.store.engine.records.items()}
    (client,) = read_rows(paged, ["LINDEX k 7"])
    paged.finish_jobs()
    assert [reply[:1] for reply in client.got] == [b"-"]
    assert len(failures) == 1
