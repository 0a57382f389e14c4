"""What reads wait for at each consistency level, and which time they see."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.errors import BusyError, CommandError, NoLeaderError
from raftkv.machine.batch import header, plain
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state.consistency import LINEARIZABLE, LOCAL, Consistency, parse_consistency
from raftkv.server.client_state.requests import PendingRequest
from raftkv.server.reads.gates import Gates
from raftkv.server.reads.reader import Readers
from tests.unit.fake_requests import values_of


class Node:
    """A fake replica whose barriers and entries the test completes."""

    def __init__(self):
        self.now = 100.0
        self.barriers = []
        self.applied = 5
        self.waiting = []
        self.ticks = []
        self.gates = Gates(self, lambda: self.now, self.ticks.append)
        self.got = []

    def read_barrier(self, done):
        self.barriers.append(done)

    def await_applied(self, index, done):
        if index <= self.applied:
            done(None)
        else:
            self.waiting.append(done)

    def read(self, consistency, name="read"):
        self.gates.gate(consistency)(lambda now_ms, error: self.got.append((name, now_ms, error)))

    def barrier(self, *, took_s, now_ms):
        """Start a barrier now and complete it ``took_s`` later."""
        self.read(LINEARIZABLE)
        self.now += took_s
        self.barriers.pop()(now_ms, None)
        self.got.clear()


def bounded(ms):
    return Consistency("bounded", ms)


# ------------------------------------------------------------------ parsing
@pytest.mark.parametrize(
    ("words", "wanted"),
    [
        ("LINEARIZABLE", LINEARIZABLE),
        ("local", LOCAL),
        ("Bounded 0", bounded(0)),
        ("BOUNDED 1500", bounded(1500)),
        ("at least 17", Consistency("at least", 17)),
    ],
)
def test_valid_read_arguments_are_parsed(words, wanted):
    assert parse_consistency(words.encode().split()) == wanted


@pytest.mark.parametrize(
    "words",
    [
        "FRESH",
        "LOCAL 1",
        "BOUNDED",
        "BOUNDED x",
        "BOUNDED -1",
        "BOUNDED 99999999999",
        "AT",
        "AT LEAST",
        "AT MOST 3",
        "AT LEAST -1",
        "AT LEAST 1 2",
    ],
)
def test_invalid_read_arguments_are_rejected(words):
    with pytest.raises(CommandError):
        parse_consistency(words.encode().split())


@given(st.integers(0, 2**31 - 1), st.sampled_from(["bounded", "at least"]))
def test_a_level_round_trips_through_its_string_form(number, mode):
    consistency = Consistency(mode, number)
    assert parse_consistency(str(consistency).encode().split()) == consistency


# ------------------------------------------------------------------ gates
def test_a_local_read_waits_for_nothing():
    node = Node()
    node.read(LOCAL)
    assert node.got == [("read", 0, None)]


def test_a_bounded_read_needs_a_barrier_until_one_was_completed():
    node = Node()
    node.read(bounded(1000))
    assert node.got == []
    node.barriers.pop()(42, None)
    assert node.got == [("read", 42, None)]


def test_a_bound_counts_from_when_the_barrier_began():
    node = Node()
    node.barrier(took_s=0.25, now_ms=42)
    node.now += 0.25
    node.read(bounded(500))
    assert node.got == [("read", 42, None)]
    node.read(bounded(499))
    assert len(node.barriers) == 1
    node.now += 0.001
    node.read(bounded(500))
    assert len(node.barriers) == 2


def test_an_older_barrier_that_completes_later_does_not_reduce_freshness():
    node = Node()
    node.read(LINEARIZABLE, "early")
    node.now += 1.0
    node.barrier(took_s=0.0, now_ms=50)
    node.barriers.pop()(40, None)
    node.got.clear()
    node.read(bounded(0))
    assert node.got == [("read", 50, None)]


def test_a_barrier_that_failed_proves_nothing():
    node = Node()
    node.read(bounded(1000))
    node.barriers.pop()(0, NoLeaderError("none"))
    node.read(bounded(1000))
    assert len(node.barriers) == 1
    assert [type(error) for _, _, error in node.got] == [NoLeaderError]


def test_a_read_waits_only_for_a_token_that_is_not_applied():
    node = Node()
    node.read(Consistency("at least", 5), "there")
    node.read(Consistency("at least", 6), "ahead")
    assert [name for name, _, _ in node.got] == ["there"]
    node.waiting.pop()(None)
    assert [name for name, _, _ in node.got] == ["there", "ahead"]


@given(st.lists(st.tuples(st.floats(0, 1), st.integers(0, 100)), max_size=8), st.integers(0, 2000))
def test_no_read_sees_an_earlier_time_than_a_barrier_completed_before(barriers, bound):
    node = Node()
    for took_s, now_ms in barriers:
        node.barrier(took_s=took_s, now_ms=now_ms)
    latest = max((now_ms for _, now_ms in barriers), default=0)
    for consistency in (LOCAL, bounded(bound), Consistency("at least", 1)):
        node.read(consistency)
    assert len(node.got) + len(node.barriers) == 3, "each read is served or waits for a barrier"
    assert len(node.barriers) <= 1, "only the bounded read may wait"
    assert all(now_ms == latest for _, now_ms, _ in node.got)


# ------------------------------------------------------------------ readers
class RecordingRequest(PendingRequest):
    __slots__ = ("received",)

    max_reply_bytes = 1 << 30

    def __init__(self, received, args):
        super().__init__([list(args)], None, 0)
        self.received = received

    def complete(self, results):
        self.received += values_of(results)

    def fail(self, error):
        self.received.append(error)


class World(Node):
    """Readers of a state machine."""

    def __init__(self):
        super().__init__()
        self.machine = StateMachine()
        self.callbacks = []
        account = SimpleNamespace(
            monotonic=lambda: self.now,
            hits=0,
            misses=0,
            record_requests=lambda *_: None,
        )
        self.readers = Readers(self, self.machine, Random(1), self.callbacks.append, account, self.ticks.append)
        self.replies = []

    def call(self, consistency, *args):
        self.readers.of(consistency).add(RecordingRequest(self.replies, args))

    def run_loop(self):
        while self.callbacks:
            self.callbacks.pop(0)()

    def write(self, index, stamp_ms, *args):
        group = b"".join([header(stamp_ms), *plain(0, 1, [encode_commands([list(args)])])])
        self.machine.apply(index, group)


def test_a_key_seen_as_expired_by_a_linearizable_read_does_not_reappear():
    world = World()
    world.write(2, 1000, b"SET", b"k", b"v", b"PX", b"500")
    world.call(LOCAL, b"GET", b"k")
    world.run_loop()
    world.call(LINEARIZABLE, b"GET", b"k")
    world.run_loop()
    world.barriers.pop()(1600, None)
    world.call(LOCAL, b"GET", b"k")
    world.run_loop()
    assert world.replies == [b"v", b"v"], "no reply has shown the key as expired yet"
    world.write(3, 1600, b"SET", b"other", b"v")
    world.ticks.pop()(3, None)
    world.call(LOCAL, b"GET", b"k")
    world.run_loop()
    assert world.replies == [b"v", b"v", None, None]


def test_connections_at_one_level_share_a_reader_that_is_freed_with_them():
    world = World()
    mode = bounded(50)
    assert world.readers.of(mode) is not world.readers.of(bounded(60))
    reader = world.readers.of(mode)
    assert world.readers.of(bounded(50)) is reader
    del reader
    assert len(world.readers._others) == 0


def test_a_gate_error_fails_every_read():
    world = World()
    for _ in range(2):
        world.call(Consistency("at least", 9), b"GET", b"k")
    world.run_loop()
    (done,) = world.waiting
    done(BusyError("later"))
    assert [type(reply) for reply in world.replies] == [BusyError, BusyError]
