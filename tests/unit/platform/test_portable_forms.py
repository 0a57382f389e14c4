"""The portable forms behave like Linux's own calls."""

from __future__ import annotations

import asyncio
import errno
import os
import resource
import select
import socket
import struct
import subprocess
import sys
import threading
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import uvloop

from raftkv.platform import files, memory, processes, sockets
from raftkv.platform.polling import EpollPoller, PortablePoller
from raftkv.platform.sockets import HangUp

ROOT = Path(__file__).resolve().parents[3]
WAIT_S = 30


@pytest.fixture(params=["linux", "portable"])
def either_form(request, monkeypatch):
    if request.param == "portable":
        monkeypatch.setattr(sockets, "IS_LINUX", False)
        monkeypatch.delattr(select, "POLLRDHUP")
        monkeypatch.delattr(os, "memfd_create")
    return request.param


@pytest.fixture
def connection():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as peer,
        server.accept()[0] as own,
    ):
        yield own, peer


# ---------------------------------------------------------------- polling
@pytest.mark.parametrize("kind", [EpollPoller, PortablePoller])
def test_a_poller_reports_registered_sockets_in_turns_and_keeps_none_open(kind):
    async def check(stack):
        pairs = [[*map(stack.enter_context, socket.socketpair())] for _ in range(5)]
        numbers, called = [own.fileno() for own, _ in pairs], asyncio.Event()
        with closing(kind(asyncio.get_running_loop(), called.set)) as poller:
            for number in numbers:
                poller.register(number)
            assert poller.ready(9) == []
            for _, peer in pairs:
                peer.send(b"x")
            for _ in range(2):  # again while the data is unread
                await asyncio.wait_for(called.wait(), WAIT_S)
                called.clear()
            poller.unregister(numbers[0])
            with pytest.raises(FileNotFoundError):
                poller.unregister(numbers[0])
            assert sorted(number for _ in range(2) for number, _ in poller.ready(2)) == sorted(numbers[1:])
        for own, peer in pairs:
            own.recv(1)
            own.close()
            assert peer.recv(1, socket.MSG_DONTWAIT) == b""

    with ExitStack() as stack:
        uvloop.run(check(stack))


# ---------------------------------------------------------------- sockets
def test_a_half_closed_connection_is_told_from_an_open_one(either_form, connection):
    own, peer = connection
    assert sockets.hang_up_of(own) is HangUp.NONE
    peer.send(b"x")
    select.select([own], [], [], WAIT_S)
    assert (sockets.hang_up_of(own), own.recv(1)) == (HangUp.NONE, b"x")
    peer.shutdown(socket.SHUT_WR)
    select.select([own], [], [], WAIT_S)
    assert sockets.hang_up_of(own) is HangUp.FINISHED


def test_a_reset_connection_stays_gone(either_form, connection):
    async def check(own, peer):
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(asyncio.Protocol, own)
        with closing(transport):
            raw = transport.get_extra_info("socket")
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            peer.close()
            select.select([raw], [], [], WAIT_S)
            assert [sockets.hang_up_of(raw) for _ in range(2)] == [HangUp.GONE] * 2

    uvloop.run(check(*connection))


def test_waiting_for_the_other_end_ignores_its_data(either_form):
    own, peer = socket.socketpair()
    with own, peer:
        peer.send(b"x")
        waiter = threading.Thread(target=sockets.wait_until_closed, args=(own,), daemon=True)
        waiter.start()
        waiter.join(0.05)
        assert waiter.is_alive()
        peer.close()
        waiter.join(WAIT_S)
        assert (waiter.is_alive(), own.recv(1)) == (False, b"x")


def test_a_send_to_a_full_socket_does_not_wait(either_form):
    own, peer = socket.socketpair()
    with own, peer:
        with pytest.raises(BlockingIOError):
            while True:
                sockets.send_without_waiting(own, memoryview(bytes(1 << 20)))
        assert os.get_blocking(own.fileno())


def test_a_server_can_listen_on_a_reserved_port(either_form):
    with ExitStack() as stack:
        ports = sockets.reserve_ports(stack, "127.0.0.1", 3)
        assert len(set(ports)) == 3
        if either_form == "linux":
            with socket.socket() as other, pytest.raises(OSError, match="in use"):
                other.bind(("127.0.0.1", ports[0]))
            socket.create_server(("127.0.0.1", ports[0])).close()
        else:
            assert not stack._exit_callbacks


def test_keepalive_is_timed_with_the_options_that_exist(connection, monkeypatch):
    own, idle = connection[0], socket.TCP_KEEPIDLE
    sockets.set_keepalive(own, 2, 1, 3)
    assert [own.getsockopt(socket.IPPROTO_TCP, option) for option in (idle, socket.TCP_USER_TIMEOUT)] == [2, 5000]
    monkeypatch.delattr(socket, "TCP_KEEPIDLE")
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", idle, raising=False)
    monkeypatch.setattr(socket, "TCP_USER_TIMEOUT", 9999)  # the kernel does not know it
    sockets.set_keepalive(own, 7, 1, 3)
    assert own.getsockopt(socket.IPPROTO_TCP, idle) == 7
    with pytest.raises(OSError, match="closed"):
        sockets.set_low_latency(Mock(**{"setsockopt.side_effect": OSError(errno.EBADF, "closed")}))


# ---------------------------------------------------------------- files and memory
def test_an_anonymous_file_has_no_name(either_form):
    with os.fdopen(files.anonymous_file("test"), "r+b", buffering=0) as file:
        file.write(b"log")
        assert (os.pread(file.fileno(), 9, 0), os.fstat(file.fileno()).st_nlink) == (b"log", 0)


def test_memory_is_read_from_proc(tmp_path):
    (tmp_path / "self").mkdir()
    (tmp_path / "self/status").write_text("Name:\tpython\nVmHWM:\t   2048 kB\nVmRSS:\t   1024 kB\n", encoding="ascii")
    (tmp_path / "meminfo").write_text("MemTotal:       4096 kB\n", encoding="ascii")
    assert memory.usage(tmp_path) == (1 << 20, 2 << 20, 4 << 20)


def test_memory_is_asked_for_without_proc(tmp_path, monkeypatch):
    def proc_pidinfo(_pid, _flavor, _argument, info, size):
        info[1] = 1234
        assert size == 96

    monkeypatch.setattr(Path, "read_bytes", Mock(side_effect=FileNotFoundError))
    assert memory.read_resident_bytes() == 0
    monkeypatch.setattr(memory, "_LIBC", SimpleNamespace(proc_pidinfo=proc_pidinfo))
    monkeypatch.setattr(memory, "IS_LINUX", False)
    monkeypatch.setattr(resource, "getrusage", lambda _who: SimpleNamespace(ru_maxrss=5678))
    assert memory.usage(tmp_path) == (1234, 5678, memory.physical_bytes())


# ---------------------------------------------------------------- processes
def test_the_file_limit_rises_as_far_as_the_system_allows(monkeypatch):
    accepted = []

    def setrlimit(_kind, limits):
        if limits[0] > 10240:
            raise ValueError("current limit exceeds maximum limit")
        accepted.append(limits[0])

    monkeypatch.setattr(resource, "getrlimit", lambda _kind: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    assert processes.raise_file_limit(200) == 200
    assert [processes.raise_file_limit(30000)] == accepted
    assert 8000 < accepted[0] <= 10240


ORPHAN = """
import os, sys, time
if sys.argv[1] == "portable":
    from tests.injected.systems import become_like_macos
    become_like_macos()
from raftkv.util import forked

def work():
    print(os.getpid(), flush=True)
    time.sleep(120)

forked.start("work", work)
time.sleep(120)
"""


def test_a_forked_child_dies_with_its_parent(either_form):
    with subprocess.Popen([sys.executable, "-c", ORPHAN, either_form], cwd=ROOT, stdout=subprocess.PIPE) as parent:
        try:
            assert int(parent.stdout.readline())
        finally:
            parent.kill()
        assert select.select([parent.stdout], [], [], WAIT_S)[0], "the child still holds the pipe"
