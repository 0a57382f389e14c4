"""The two lanes of a link: urgent frames overtake, bulk frames keep their order, and queues are bounded."""

from __future__ import annotations

import asyncio
import math
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.consensus.transport import lanes as lanes_module
from raftkv.consensus.transport.lanes import FRAGMENTS_PER_ITERATION, Outbound
from raftkv.consensus.transport.messages import (
    FRAGMENT_BYTES,
    AppendEntries,
    Application,
    FrameReader,
    Heartbeat,
    SnapshotChunk,
    Vote,
)
from tests.unit.examples import examples

SMALL = b"x" * 100
LARGE = b"x" * (5 * FRAGMENT_BYTES)
TURNS_MAX = 10_000


class Pipe:
    """A transport that takes ``room`` bytes and pauses its protocol above the high-water mark, as asyncio's does."""

    def __init__(self, room):
        self.room = room
        self.taken = bytearray()
        self.buffer = bytearray()
        self.writes = 0
        self.closing = False

    def set_protocol(self, protocol):
        self.protocol = protocol

    def set_write_buffer_limits(self, high, low):
        self.high, self.low, self.paused = high, low, False

    def get_write_buffer_size(self):
        return len(self.buffer)

    def is_closing(self):
        return self.closing

    def write(self, data):
        assert not self.closing
        self.writes += 1
        self.buffer += data
        self._take()
        if len(self.buffer) > self.high and not self.paused:
            self.paused = True
            self.protocol.pause_writing()

    def writelines(self, parts):
        self.write(b"".join(parts))

    def _take(self):
        size = min(self.room, len(self.buffer))
        self.taken += self.buffer[:size]
        del self.buffer[:size]
        self.room -= size

    def drain(self, size):
        """Simulate the peer reading ``size`` bytes."""
        self.room += size
        self._take()
        if self.paused and len(self.buffer) <= self.low:
            self.paused = False
            self.protocol.resume_writing()


class Loop:
    """A fake event loop that runs scheduled callbacks on demand."""

    def __init__(self):
        self.soon = []
        self.now = 0.0

    def time(self):
        return self.now

    def call_soon(self, work):
        self.soon.append(work)

    def create_future(self):
        return SimpleNamespace(done=lambda: False, set_result=lambda _result: None)

    def turn(self):
        ready, self.soon = self.soon, []
        for work in ready:
            work()
        return bool(ready)


@pytest.fixture
def loop(monkeypatch):
    loop = Loop()
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
    return loop


def outbound(room=0):
    pipe = Pipe(room)
    reader = SimpleNamespace(at_eof=lambda: False)
    writer = SimpleNamespace(transport=pipe, get_extra_info=lambda _name: None, close=lambda: None)
    return Outbound(reader, writer), pipe


def arrived(pipe):
    """Return the messages that reached the peer, in order."""
    return FrameReader().feed(bytes(pipe.taken))


def drain(pipe, loop, step=FRAGMENT_BYTES):
    for _ in range(TURNS_MAX):
        if not (loop.turn() or pipe.buffer or not pipe.protocol.direct):
            return
        pipe.drain(step)
    pytest.fail("what is queued never leaves")


def is_application(message):
    return type(message) is Application


def append(*payloads):
    entries = [(payload, 8 + at, 3) for at, payload in enumerate(payloads)]
    return AppendEntries(3, 1, 7, 7, 3, entries)


# ------------------------------------------------------------------ the two lanes
def test_on_an_idle_link_small_frames_are_written_at_once_each_with_one_write(loop):
    link, pipe = outbound(room=1 << 20)
    sent = [Vote(1), Application(SMALL), append(SMALL, SMALL), append(), Heartbeat(1, 2, 3)]
    assert all(link.send(message) for message in sent)
    assert arrived(pipe) == sent
    assert pipe.writes == len(sent)
    assert loop.soon == []


@pytest.mark.parametrize("urgent", [Heartbeat(1, 2, 3), Vote(1), append()], ids=lambda item: type(item).__name__)
def test_an_urgent_frame_waits_for_two_fragments_at_most(loop, urgent):
    link, pipe = outbound()
    assert link.send(Application(LARGE))
    assert link.send(urgent)
    assert len(pipe.buffer) < 2 * FRAGMENT_BYTES
    pipe.drain(2 * FRAGMENT_BYTES)
    assert arrived(pipe) == [urgent]
    drain(pipe, loop)
    assert arrived(pipe) == [urgent, Application(LARGE)]


def test_an_urgent_frame_does_not_wait_for_small_bulk_frames_either(loop):
    link, pipe = outbound()
    bulk = [Application(b"%9d" % at + SMALL) for at in range(5000)]
    assert all(link.send(application) for application in bulk)
    assert link.send(Vote(1))
    assert len(pipe.buffer) < 2 * FRAGMENT_BYTES
    drain(pipe, loop)
    got = arrived(pipe)
    assert got.index(Vote(1)) < len(bulk) / 2
    assert [item for item in got if item != Vote(1)] == bulk


def test_a_small_bulk_frame_never_overtakes_a_large_one_of_its_queue(loop):
    link, pipe = outbound(room=1 << 20)
    sent = [
        append(LARGE),
        Application(SMALL),
        SnapshotChunk(1, 2, 3, 4 + len(LARGE), bytes(20), 4, LARGE),
        append(SMALL),
        Application(LARGE),
        Application(SMALL * 2),
    ]
    assert all(link.send(message) for message in sent)
    drain(pipe, loop)
    assert sorted(arrived(pipe), key=is_application) == sorted(sent, key=is_application)
    assert link.direct
    assert link.queued_bytes == 0


def test_the_servers_small_messages_pass_between_the_fragments_of_an_entry(loop):
    link, pipe = outbound()
    small = [Application(b"%d" % at) for at in range(1000)]
    assert all(link.send(message) for message in (append(LARGE), *small))
    pipe.drain(3 * FRAGMENT_BYTES)
    while loop.turn():
        pass
    assert arrived(pipe) == small
    drain(pipe, loop)
    assert arrived(pipe) == [*small, append(LARGE)]


@pytest.mark.parametrize("size", [FRAGMENT_BYTES // 8, 2 * FRAGMENT_BYTES])
def test_the_log_and_the_servers_messages_share_the_link_equally(loop, size):
    link, pipe = outbound()
    entries = [append(b"x" * (FRAGMENT_BYTES // 2))] * 80
    assert all(link.send(message) for message in [Application(b"x" * size)] * (40 * FRAGMENT_BYTES // size) + entries)
    for _ in range(40):
        pipe.drain(FRAGMENT_BYTES)
        loop.turn()
    assert 36 <= arrived(pipe).count(entries[0]) <= 44


def test_only_the_log_and_snapshots_count_as_a_backlog(loop):
    link, pipe = outbound()
    assert link.send(Application(LARGE))
    assert link.since_backlog_s == math.inf
    assert link.send(append(SMALL))
    loop.now += 1
    assert link.since_backlog_s == 0
    drain(pipe, loop)
    loop.now += 2
    assert link.since_backlog_s == 2


@settings(deadline=None, max_examples=examples(60))
@given(
    st.lists(st.sampled_from(["vote", "small", "large", "small entry", "large entry", "read", "turn"]), max_size=60),
    st.integers(1, 3 * FRAGMENT_BYTES),
)
def test_each_lane_keeps_its_order_whatever_happens(steps, read_bytes):
    loop = Loop()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "get_running_loop", lambda: loop)
        link, pipe = outbound()
    urgent, bulk = [], []
    for at, step in enumerate(steps):
        if step == "read":
            pipe.drain(read_bytes)
        elif step == "turn":
            loop.turn()
        else:
            data = b"%d" % at + (LARGE if "large" in step else SMALL)
            message = Vote(at) if step == "vote" else append(data) if "entry" in step else Application(data)
            (urgent if step == "vote" else bulk).append(message)
            assert link.send(message)
    drain(pipe, loop)
    got = arrived(pipe)
    assert [vote for vote in got if type(vote) is Vote] == urgent
    got_bulk = [message for message in got if type(message) is not Vote]
    assert sorted(got_bulk, key=is_application) == sorted(bulk, key=is_application)
    assert link.queued_bytes == 0
    assert link.direct


def test_a_very_fast_link_yields_to_the_event_loop(loop):
    link, pipe = outbound(room=1 << 30)
    assert link.send(Application(b"x" * (3 * FRAGMENTS_PER_ITERATION * FRAGMENT_BYTES)))
    assert pipe.writes == FRAGMENTS_PER_ITERATION
    assert link.send(Vote(1))
    drain(pipe, loop)
    assert arrived(pipe)[0] == Vote(1)


# ------------------------------------------------------------------ limits and closing
def test_bulk_above_the_limit_is_refused_and_urgent_frames_are_not(loop, monkeypatch):
    monkeypatch.setattr(lanes_module, "BUFFER_BYTES_MAX", 20 * FRAGMENT_BYTES)
    link, pipe = outbound()
    accepted = 0
    while link.send(Application(LARGE)):
        accepted += 1
    assert 4 <= accepted <= 5
    assert link.queued_bytes + len(pipe.buffer) <= (20 + 5 + 2) * FRAGMENT_BYTES
    assert not link.send(Application(SMALL))
    assert link.send(Vote(1))
    drain(pipe, loop)
    assert len(arrived(pipe)) == accepted + 1
    assert link.send(Application(SMALL))


def test_replies_have_a_higher_limit_than_other_bulk_frames(loop, monkeypatch):
    monkeypatch.setattr(lanes_module, "BUFFER_BYTES_MAX", 20 * FRAGMENT_BYTES)
    link, pipe = outbound()
    assert link.send(append(b"x" * (21 * FRAGMENT_BYTES)))
    assert not link.send(Application(SMALL))
    answers = 0
    while link.send(Application(LARGE, is_reply=True)):
        answers += 1
    assert 3 <= answers <= 5
    assert link.queued_bytes + len(pipe.buffer) <= (2 * 20 + 5 + 2) * FRAGMENT_BYTES
    drain(pipe, loop)
    assert len(arrived(pipe)) == 1 + answers


def test_urgent_frames_are_bounded_too(loop, monkeypatch):
    monkeypatch.setattr(lanes_module, "BUFFER_BYTES_MAX", 2 * lanes_module.HIGH_WATER_BYTES)
    link, pipe = outbound()
    while link.send(Vote(1)):
        assert len(pipe.buffer) < lanes_module.BUFFER_BYTES_MAX + 100
    pipe.drain(1 << 20)
    assert link.send(Vote(1))


def test_a_closed_link_drops_its_queue(loop):
    link, pipe = outbound()
    assert link.send(Application(LARGE))
    assert link.queued_bytes
    pipe.closing = True
    assert not link.send(Vote(1))
    link.connection_lost(None)
    assert link.queued_bytes == 0
    loop.turn()
    link.resume_writing()


def test_a_link_that_closes_between_two_iterations_writes_nothing_more(loop):
    link, pipe = outbound(room=1 << 30)
    assert link.send(Application(b"x" * (3 * FRAGMENTS_PER_ITERATION * FRAGMENT_BYTES)))
    pipe.closing = True
    assert loop.turn()
    assert link.queued_bytes == 0
    assert not loop.turn()


def test_a_closed_connection_is_not_taken_over(loop):
    writer = SimpleNamespace(transport=Pipe(0), get_extra_info=lambda _name: None)
    with pytest.raises(ConnectionResetError):
        Outbound(SimpleNamespace(at_eof=lambda: True), writer)
    writer.transport.closing = True
    with pytest.raises(ConnectionResetError):
        Outbound(SimpleNamespace(at_eof=lambda: False), writer)
