"""The log's sync thread and the event loop write to the same connection without interleaving frames."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from unittest import mock

import pytest
import uvloop

from raftkv.consensus.transport.lanes import Outbound
from raftkv.consensus.transport.messages import FRAGMENT_BYTES, AppendEntries, AppendReply, FrameReader, Heartbeat
from raftkv.tls.authority import Authority
from tests.certificates import node_tls

LOOPS = pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
BULK = 400
"""The number of frames that the event loop sends. Every eighth is larger than a fragment."""


class SlowPeer:
    """The receiving peer. Reads in small pieces with pauses, so that the connection fills up repeatedly."""

    def __init__(self, *, reads: bool = True, tls=None):
        self.tls = tls
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.reads = reads
        self.messages, self.closed = [], threading.Event()
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self):
        self.connection, _ = self.listener.accept()
        if self.tls:
            self.connection = self.tls.context("peers").wrap_socket(self.connection, server_side=True)
        if not self.reads:
            return
        frames, pieces = FrameReader(), 0
        while data := self.connection.recv(50_000):
            self.messages += frames.feed(data)
            pieces += 1
            if pieces % 16 == 0:
                time.sleep(0.001)
        self.closed.set()

    def close(self):
        self.thread.join(10)
        self.listener.close()
        self.connection.close()


async def dial(far):
    if far.tls:
        return Outbound(*await far.tls.peer_connector().dial("127.0.0.1", far.port))
    return Outbound(*await asyncio.open_connection("127.0.0.1", far.port))


def reply(number):
    return AppendReply(1, number, number, reset=False, success=True)


@LOOPS
@pytest.mark.parametrize("tls", [False, True])
def test_frames_of_two_threads_arrive_whole_and_each_threads_in_order(new_loop, tls, tmp_path):
    far, left, stop = SlowPeer(tls=node_tls(Authority(tmp_path)) if tls else None), [], threading.Event()

    def beside(link):
        number = 0
        while not stop.is_set():
            number += 1
            if link.send_threadsafe(reply(number)):
                left.append(number)

    async def run():
        link = await dial(far)
        thread = threading.Thread(target=beside, args=(link,))
        thread.start()
        for number in range(1, BULK + 1):
            size = 3 * FRAGMENT_BYTES if number % 8 == 0 else 3000
            bulk = AppendEntries(1, number, 0, 0, 0, [(os.urandom(size), 1, 1)])
            assert link.send(bulk)
            assert link.send(Heartbeat(1, number, 0))
            await asyncio.sleep(0)
        stop.set()
        thread.join()
        for _ in range(10_000):
            if not (link.queued_bytes or link.transport.get_write_buffer_size()):
                break
            await asyncio.sleep(0.001)
        link.close()
        await link.closed

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())
    assert far.closed.wait(20)
    far.close()
    assert [entries.sequence for entries in far.messages if type(entries) is AppendEntries] == [*range(1, BULK + 1)]
    assert [heartbeat.sequence for heartbeat in far.messages if type(heartbeat) is Heartbeat] == [*range(1, BULK + 1)]
    assert [reply.sequence for reply in far.messages if type(reply) is AppendReply] == left
    assert left


@LOOPS
def test_a_thread_write_to_a_full_or_closed_connection_is_left_to_the_event_loop(new_loop):
    far = SlowPeer(reads=False)

    async def run():
        link = await dial(far)
        link.send(AppendEntries(1, 1, 0, 0, 0, [(bytes(32 << 20), 1, 1)]))
        full = [link.send_threadsafe(reply(1)) for _ in range(3)]
        link.close()
        closed = link.send_threadsafe(reply(2))
        link.transport.abort()
        await link.closed
        return full, closed

    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(run()) == ([False] * 3, False)
    far.close()


@LOOPS
def test_the_event_loop_writes_the_rest_of_a_partially_sent_frame(new_loop):
    far = SlowPeer()

    class Narrow:
        def __init__(self, real):
            self.real = real

        def send(self, frame, flags):
            return self.real.send(frame[:9], flags)

        def __getattr__(self, name):
            return getattr(self.real, name)

    async def run():
        link = await dial(far)
        link.send(Heartbeat(1, 1, 0))
        link._thread_socket = Narrow(link._thread_socket)
        assert link.send_threadsafe(reply(1))
        assert not link.send_threadsafe(reply(2)), "the rest comes first"
        link.send(Heartbeat(1, 2, 0))
        link.send_threadsafe(reply(3))
        await asyncio.sleep(0)
        link.close()
        await link.closed

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())
    assert far.closed.wait(20)
    far.close()
    assert far.messages == [Heartbeat(1, 1, 0), reply(1), Heartbeat(1, 2, 0), reply(3)]


@LOOPS
def test_a_record_that_the_kernel_refuses_is_sent_by_the_loop(new_loop, tmp_path):
    far = SlowPeer(tls=node_tls(Authority(tmp_path)))

    async def run():
        link = await dial(far)
        with mock.patch.object(link, "_thread_socket", mock.Mock(send=mock.Mock(side_effect=BlockingIOError))):
            assert link.send_threadsafe(reply(1))
            assert not link.send_threadsafe(reply(2))
        link.send(reply(2))
        link.close()
        await link.closed

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())
    far.close()
    assert far.messages == [reply(1), reply(2)]
