"""Batched reads: which reads share a barrier, and what each of them returns."""

from __future__ import annotations

from collections import Counter
from random import Random
from types import SimpleNamespace

import raftkv.server.commands  # noqa: F401 -- adds the server commands to the table
from raftkv.errors import DroppedBranchError, NoLeaderError, WrongTypeError
from raftkv.fast import ClientSocket
from raftkv.machine.batch import encode_group, header, plain, tick_group
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.server.client_state.consistency import LINEARIZABLE, LOCAL
from raftkv.server.client_state.requests import PendingRequest
from raftkv.server.client_state.shared_batch import SharedBatch
from raftkv.server.reads.gates import Gates
from raftkv.server.reads.reader import Reader
from raftkv.server.telemetry import Metrics
from tests.unit.fake_requests import values_of

START_MS = 1_700_000_000_000


class RecordingRequest(PendingRequest):
    __slots__ = ("behind", "got")

    proto = 3
    max_reply_bytes = 1 << 30

    def __init__(self, *commands, database=0):
        super().__init__([list(command) for command in commands], None, database)
        self.got = []
        self.behind = []

    def successors(self):
        return self.behind

    def complete(self, results):
        self.got.append(values_of(results))

    def fail(self, error):
        self.got.append(error)


class Connection:
    """A connection that reads one command at a time."""

    def __init__(self, database=0):
        self.socket_state = ClientSocket()
        self.socket_state.owner = self
        self.database = database
        self.client = SimpleNamespace(user="default", tracking=None, deselected="", assumes_unsharded=False)
        self.got = []
        self.errors = []

    def check_replies(self, result):
        self.errors += [str(error) for _, error in result.errors]
        return result.replies

    def finish_reply(self, rest):
        self.got.append(rest)


class World:
    """A reader and a state machine, with barriers that the test completes."""

    def __init__(self):
        self.machine = StateMachine()
        self.barriers = []
        self.callbacks = []
        self.hits = self.misses = 0
        self.counted = []
        self.ticks = []
        self.behind = []
        self.gates = Gates(self, self.monotonic, self.ticks.append)
        self.reader = self.reader_of(LINEARIZABLE)

    def reader_of(self, consistency):
        return Reader(consistency, self.gates, self.machine, Random(1), self.callbacks.append, self, dropped={15})

    def read_barrier(self, done):
        self.barriers.append(done)

    def await_applied(self, index, done):
        if index <= self.machine.index:
            done(None)
        else:
            self.behind.append((index, done))

    def monotonic(self):
        return 7.0

    def record_requests(self, requests, started):
        self.counted.append((sum(request.count for request in requests), started))

    def write(self, *commands, database=0, at_ms=0):
        entry = header(START_MS + at_ms) + b"".join(plain(database, len(commands), [encode_commands(commands)]))
        return self.machine.apply(self.machine.index + 1, entry)[0]

    def tick(self, at_ms):
        """Apply the requested tick entry, with the given leader timestamp."""
        asked, self.ticks[:] = list(self.ticks), []
        [index] = self.machine.apply(self.machine.index + 1, header(START_MS + at_ms) + encode_group(tick_group()))
        for done in asked:
            done(index, None)

    def call(self, *requests):
        for request in requests:
            self.reader.add(request)
        self.run_loop()

    def confirm(self, at_ms):
        self.barriers.pop(0)(START_MS + at_ms, None)

    def run_loop(self):
        turns, self.callbacks[:] = list(self.callbacks), []
        for work in turns:
            work()

    def read_shared(self, *asked):
        """Queue a shared batch of (connection, command) pairs on one database, as the batch reader would."""
        connections, commands = zip(*asked, strict=True)
        lane = self.reader.lane(connections[0].database, 2)
        rows = [encode_commands([argv]) for argv in commands]
        counts = Counter(argv[0] for argv in commands)
        sockets = [connection.socket_state for connection in connections]
        self.reader.add(SharedBatch((lane, sockets, rows, [1] * len(rows), False, dict(counts)), 1 << 20, Metrics()))


def test_one_barrier_serves_a_loop_iteration_and_nothing_is_read_before_it():
    world = World()
    world.write([b"SET", b"k", b"old"])
    first, second, alone = (
        RecordingRequest([b"GET", b"k"], [b"GET", b"none"]),
        RecordingRequest([b"STRLEN", b"k"]),
        Connection(),
    )
    world.reader.add(first)
    world.read_shared((alone, [b"GET", b"k"]))
    world.reader.add(second)
    assert len(world.callbacks) == 1
    world.run_loop()
    assert len(world.barriers) == 1
    world.write([b"SET", b"k", b"newer"])
    assert first.got == second.got == alone.got == []
    world.barriers[0](START_MS, None)
    assert first.got == [[b"newer", None]]
    assert second.got == [[5]]
    assert alone.got == [b"$5\r\nnewer\r\n"]
    assert (world.hits, world.misses) == (3, 1)
    assert world.counted == [(4, 7.0)]


def test_a_later_read_never_shares_an_earlier_barrier():
    world = World()
    first, second = RecordingRequest([b"GET", b"k"]), RecordingRequest([b"GET", b"k"])
    world.reader.add(first)
    world.run_loop()
    world.reader.add(second)
    world.run_loop()
    assert len(world.barriers) == 2
    world.barriers[0](START_MS, None)
    assert first.got == [[None]]
    assert second.got == []
    world.write([b"SET", b"k", b"v"])
    world.barriers[1](START_MS, None)
    assert second.got == [[b"v"]]


def test_a_barrier_error_fails_every_read():
    world = World()
    world.write([b"SET", b"k", b"v"])
    request, alone = RecordingRequest([b"GET", b"k"], [b"GET", b"k"]), Connection()
    world.reader.add(request)
    world.read_shared((alone, [b"GET", b"k"]))
    world.run_loop()
    error = NoLeaderError("no leader confirmed the read in time")
    world.barriers[0](0, error)
    assert request.got == [error]
    assert alone.got == [encode(error, 2)]
    assert alone.errors == [str(error)]
    assert (world.hits, world.misses) == (0, 0)
    after = RecordingRequest([b"GET", b"k"])
    world.reader.add(after)
    world.run_loop()
    world.barriers[1](START_MS, None)
    assert after.got == [[b"v"]]


def test_each_request_reads_its_own_database_at_the_leaders_time():
    world = World()
    world.write([b"SET", b"k", b"zero", b"PX", b"100"])
    world.write([b"SET", b"k", b"three"], database=3)
    zero, three = RecordingRequest([b"GET", b"k"]), RecordingRequest([b"GET", b"k"], database=3)
    world.call(three, zero)
    world.confirm(100)
    assert (zero.got, three.got) == ([], [[b"three"]])
    world.tick(100)
    assert (zero.got, three.got) == ([[None]], [[b"three"]])
    assert (world.hits, world.misses) == (1, 1)
    assert world.counted == [(1, 7.0), (1, 7.0)]


def test_requests_and_batches_each_read_their_own_database_at_the_leaders_time():
    world = World()
    world.write([b"SET", b"k", b"zero", b"PX", b"100"])
    world.write([b"SET", b"k", b"three"], database=3)
    zero, three = RecordingRequest([b"GET", b"k"]), RecordingRequest([b"GET", b"k"], database=3)
    alone = [Connection(3), Connection(0)]
    for request in (three, zero):
        world.reader.add(request)
    for connection in alone:
        world.read_shared((connection, [b"GET", b"k"]))
    world.run_loop()
    world.barriers[0](START_MS + 100, None)
    assert (zero.got, three.got) == ([], [[b"three"]])
    assert [connection.got for connection in alone] == [[b"$5\r\nthree\r\n"], []]
    world.tick(100)
    assert (zero.got, three.got) == ([[None]], [[b"three"]])
    assert [connection.got for connection in alone] == [[b"$5\r\nthree\r\n"], [b"$-1\r\n"]]
    assert (world.hits, world.misses) == (2, 2)
    assert world.counted == [(2, 7.0), (2, 7.0)]


def test_a_failing_command_gets_an_error_and_the_next_runs():
    world = World()
    world.write([b"LPUSH", b"list", b"x"], [b"SET", b"k", b"v"])
    request, alone = RecordingRequest([b"GET", b"list"], [b"GET", b"k"]), [Connection(), Connection()]
    world.reader.add(request)
    world.read_shared((alone[0], [b"GET", b"list"]))
    world.read_shared((alone[1], [b"GET", b"k"]))
    world.run_loop()
    world.barriers[0](START_MS, None)
    assert isinstance(request.got[0][0], WrongTypeError)
    assert request.got[0][1] == b"v"
    assert alone[0].got == [encode(WrongTypeError(), 2)]
    assert alone[1].got == [b"$1\r\nv\r\n"]


def test_shared_batches_of_one_loop_iteration_share_a_barrier():
    world = World()
    connection, other = Connection(), Connection()
    world.read_shared((connection, [b"GET", b"k"]))
    world.read_shared((other, [b"EXISTS", b"k"]))
    assert len(world.callbacks) == 1
    world.run_loop()
    world.barriers[0](START_MS, None)
    assert connection.got == [b"$-1\r\n"]
    assert other.got == [b":0\r\n"]
    assert (world.hits, world.misses) == (1, 1)


# ------------------------------------------------------------------ time revealed by a reply is in the log
def test_a_key_is_not_seen_as_expired_before_a_write_that_persists_it():
    """The write is timestamped before the deadline, but is applied after a read that was sent after the deadline."""
    world = World()
    world.write([b"SET", b"k", b"v", b"PX", b"100"])
    early, late = RecordingRequest([b"GET", b"k"]), RecordingRequest([b"GET", b"k"])
    world.call(early)
    world.confirm(101)
    assert early.got == []
    assert world.write([b"PERSIST", b"k"], at_ms=99) == [1]
    world.tick(102)
    world.call(late)
    world.confirm(103)
    assert early.got == late.got == [[b"v"]]


def test_reads_that_meet_no_deadline_wait_for_no_entry():
    world = World()
    world.write([b"SET", b"due", b"v", b"PX", b"100"], [b"SET", b"later", b"v", b"PX", b"300"], [b"SET", b"k", b"v"])
    due, other = RecordingRequest([b"EXISTS", b"due"]), RecordingRequest([b"GET", b"k"], [b"PTTL", b"later"])
    world.call(due, other)
    world.confirm(200)
    assert other.got == [[b"v", 100]]
    assert due.got == []
    world.tick(200)
    assert due.got == [[0]]
    world.call(again := RecordingRequest([b"EXISTS", b"due"]))
    world.confirm(201)
    assert again.got == [[0]]
    assert not world.ticks


def test_any_read_that_reveals_an_expiry_waits_for_the_log():
    """KEYS, SCAN and the like find keys in ways of their own."""
    asked = [
        b"GET k",
        b"MGET x k",
        b"EXISTS k",
        b"TTL k",
        b"PEXPIRETIME k",
        b"TYPE k",
        b"KEYS *",
        b"SCAN 0",
        b"RANDOMKEY",
        b"STRLEN k",
        b"LLEN k",
        b"CLUSTER COUNTKEYSINSLOT 7629",
    ]
    for line in asked:
        world = World()
        world.write([b"SET", b"k", b"v", b"PX", b"100"])
        request, once = RecordingRequest(line.split()), RecordingRequest(line.split())
        world.call(request)
        world.confirm(100)
        assert request.got == [], line
        world.tick(100)
        world.call(once)
        world.confirm(100)
        assert len(request.got) == 1, line
        assert request.got == once.got, line


def test_only_the_expiring_read_of_a_batch_is_deferred():
    world = World()
    world.write([b"SET", b"due", b"v", b"PX", b"100"], [b"SET", b"k", b"v"])
    connections = [Connection() for _ in range(6)]
    world.read_shared(
        *((connection, [b"GET", b"due" if number == 2 else b"k"]) for number, connection in enumerate(connections))
    )
    world.run_loop()
    world.confirm(100)
    assert [len(connection.got) for connection in connections] == [1, 1, 0, 1, 1, 1]
    world.tick(100)
    assert connections[2].got == [b"$-1\r\n"]


def test_reads_after_a_deferred_read_on_the_same_connection_are_deferred():
    """A later read on a connection must not see an older state than an earlier read."""
    world = World()
    world.write([b"SET", b"due", b"v", b"PX", b"100"], [b"SET", b"k", b"old"])
    first, second, third = (
        RecordingRequest([b"GET", b"due"], [b"GET", b"k"]),
        RecordingRequest([b"GET", b"k"]),
        RecordingRequest([b"GET", b"k"]),
    )
    first.behind, second.behind = [second, third], [third]
    world.call(first, second)
    world.confirm(100)
    world.call(third)
    world.confirm(100)
    assert first.got == second.got == third.got == []
    world.write([b"SET", b"k", b"new"], at_ms=100)
    world.tick(101)
    assert first.got == [[None, b"new"]]
    assert second.got == third.got == [[b"new"]]


def test_a_due_key_stays_visible_when_no_tick_can_be_committed():
    world = World()
    world.write([b"SET", b"k", b"v", b"PX", b"100"])
    request = RecordingRequest([b"GET", b"k"])
    world.call(request)
    world.confirm(100)
    world.ticks.pop()(None, NoLeaderError("none"))
    assert request.got == [[b"v"]]


def test_a_follower_waits_until_it_has_the_entry_itself():
    world = World()
    world.write([b"SET", b"k", b"v", b"PX", b"100"])
    request = RecordingRequest([b"GET", b"k"])
    world.call(request)
    world.confirm(100)
    world.ticks.pop()(world.machine.index + 1, None)
    assert request.got == []
    world.write([b"SET", b"other", b"v"], at_ms=100)
    [(_, done)] = world.behind
    done(None)
    assert request.got == [[None]]


def test_a_read_without_a_barrier_reveals_no_time_beyond_the_log():
    world = World()
    world.write([b"SET", b"k", b"v", b"PX", b"100"], [b"SET", b"longer", b"v", b"PX", b"1000"])
    world.call(RecordingRequest([b"GET", b"none"]))
    world.confirm(200)
    world.reader = world.reader_of(LOCAL)
    world.call(request := RecordingRequest([b"GET", b"k"]), left := RecordingRequest([b"PTTL", b"longer"]))
    assert request.got == [[b"v"]]
    assert left.got == [[800]]
    assert not world.ticks


def test_rows_outside_the_fast_path_are_answered_and_counted_as_one_batch(monkeypatch):
    world = World()
    world.write([b"ZADD", b"z", b"1", b"m"], [b"SET", b"k", b"v"])
    asked = [[b"ZRANK", b"z", b"m"], [b"GET", b"k"], [b"ZRANK", b"z", b"x"], [b"ZRANK", b"k", b"m"]]
    connections = [Connection() for _ in asked]
    world.read_shared(*zip(connections, asked, strict=True))
    monkeypatch.setattr(SharedBatch, "split", None)
    world.run_loop()
    world.confirm(0)
    assert [item.got for item in connections] == [[encode(reply, 2)] for reply in (0, b"v", None, WrongTypeError())]
    assert (world.hits, world.misses, world.counted) == (3, 1, [(4, 7.0)])


def test_a_general_row_that_sees_an_expiry_ahead_of_the_log_waits_alone():
    world = World()
    world.write([b"SET", b"brief", b"v", b"PX", b"5"], [b"SET", b"k", b"v"])
    first, waiting, last = connections = [Connection() for _ in range(3)]
    asked = [[b"GETRANGE", key, b"0", b"1"] for key in (b"k", b"brief", b"k")]
    world.read_shared(*zip(connections, asked, strict=True))
    world.run_loop()
    world.confirm(10)
    assert (first.got, waiting.got, last.got) == ([b"$1\r\nv\r\n"], [], [b"$1\r\nv\r\n"])
    world.tick(10)
    assert waiting.got == [b"$0\r\n\r\n"]


def test_a_shared_read_for_a_dropped_branch_does_not_see_the_next_one():
    world, old, new = World(), Connection(15), Connection(15)
    world.read_shared((old, [b"GET", b"k"]), (new, [b"GET", b"k"]))
    world.run_loop()
    old.client.deselected, old.client.no_database_error = "dropped", DroppedBranchError
    world.write([b"SET", b"k", b"v"], database=15)
    world.confirm(0)
    assert (old.errors, new.got) == ([str(DroppedBranchError())], [b"$1\r\nv\r\n"])
