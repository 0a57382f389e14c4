"""Creates the members' network namespaces, and forwards IP packets between their TUN devices.

Member ``i`` has the address ``10.1.0.i+1`` on the emulated network. Clients reach it without delay at ``10.2.i.2``, through a
veth pair. No namespace has a name, so all disappear with the processes that use them.
"""

from __future__ import annotations

import ctypes
import fcntl
import multiprocessing
import os
import select
import shutil
import struct
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import permutations
from random import Random
from typing import Final

from chaos.linux import require_linux
from chaos.wan.link import Link, Shape

MTU: Final = 1500
STEP_S: Final = 0.001
"""The forwarder handles packets in batches at most this often, which keeps its CPU time low."""
PRIORITY: Final = -15
"""The forwarder's nice value. If it had to wait for a CPU, that would look like an outage of all links."""
_CLONE_NEWNET: Final = 0x40000000
_TUNSETIFF: Final = 0x400454CA
_IFF_TUN_NO_PI: Final = 0x1001
_DESTINATION: Final = slice(16, 20)
"""The destination address in an IPv4 header."""


def is_available() -> bool:
    """Return whether this process may create namespaces and TUN devices."""
    if not (shutil.which("ip") and shutil.which("nsenter") and shutil.which("unshare")):
        return False
    probe = ["unshare", "--net", "ip", "tuntap", "add", "mode", "tun"]
    return subprocess.run(probe, capture_output=True, check=False).returncode == 0


def peer_host(member: int) -> str:
    """Return the address at which other members reach ``member``."""
    return f"10.1.0.{member + 1}"


def client_host(member: int) -> str:
    """Return the address at which clients reach ``member``."""
    return f"10.2.{member}.2"


@contextmanager
def emulate(members: int, shape: Callable[[int, int], Shape], congestion: str = "cubic") -> Iterator[list[list[str]]]:
    """Run the network, and yield for each member the words that run a command in its namespace.

    ``shape`` describes the link between two members, and ``congestion`` names TCP's congestion control. Meanwhile, the
    calling thread and the threads and processes that it starts are in a namespace for clients.
    """
    require_linux("emulating a network")
    with ExitStack() as stack:
        clients = stack.enter_context(_new_namespace())
        namespaces, devices = [], []
        for member in range(members):
            with _new_namespace() as namespace:
                namespaces.append(os.dup(namespace))
                stack.callback(os.close, namespaces[-1])
                devices.append(os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK))
                stack.callback(os.close, devices[-1])
                fcntl.ioctl(devices[-1], _TUNSETIFF, struct.pack("16sH22x", b"wan", _IFF_TUN_NO_PI))
                _ip(
                    f"link set wan mtu {MTU} txqueuelen 10000 up",
                    f"address add {peer_host(member)}/32 dev wan",
                    f"route add 10.1.0.0/24 dev wan congctl {congestion}",
                    f"link add clients type veth peer name member{member} netns {_path(clients)}",
                    f"address add {client_host(member)}/24 dev clients",
                    "link set clients up",
                )
            _ip(f"address add 10.2.{member}.1/24 dev member{member}", f"link set member{member} up")
        forwarder = multiprocessing.get_context("fork").Process(target=_forward, args=(devices, shape), daemon=True)
        forwarder.start()
        stack.callback(forwarder.join)
        stack.callback(forwarder.kill)
        yield [["nsenter", f"--net={_path(namespace)}"] for namespace in namespaces]


@contextmanager
def _new_namespace() -> Iterator[int]:
    """Move this thread to a new network namespace for a while, and yield the namespace's descriptor."""
    libc = ctypes.CDLL(None, use_errno=True)  # os.unshare needs Python 3.12

    def check(result: int) -> None:
        if result:
            raise OSError(ctypes.get_errno(), "cannot change the network namespace; run this as root")

    with ExitStack() as stack:
        previous = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        stack.callback(os.close, previous)
        check(libc.unshare(_CLONE_NEWNET))
        stack.callback(lambda: check(libc.setns(previous, _CLONE_NEWNET)))
        current = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        stack.callback(os.close, current)
        _ip("link set lo up")
        yield current


def _path(descriptor: int) -> str:
    return f"/proc/{os.getpid()}/fd/{descriptor}"


def _ip(*commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def _forward(devices: list[int], shape: Callable[[int, int], Shape]) -> None:
    """Forward packets between the TUN ``devices`` for as long as the parent process lives."""
    with suppress(PermissionError):
        os.nice(PRIORITY)
    parent, rng = os.getppid(), Random(0)  # noqa: S311 -- jitter
    routes: dict[int, dict[bytes, Link]] = {device: {} for device in devices}
    links: list[tuple[Link, int]] = []
    for source, target in permutations(range(len(devices)), 2):
        link = Link(shape(source, target), rng)
        routes[devices[source]][bytes(map(int, peer_host(target).split(".")))] = link
        links.append((link, devices[target]))
    while os.getppid() == parent:
        now = time.monotonic()
        due = min((at for link, _ in links if (at := link.next_arrival) is not None), default=now + 1.0)
        ready, _, _ = select.select(devices, [], [], max(0.0, due - now))
        now = time.monotonic()
        for device in ready:
            with suppress(BlockingIOError):
                while packet := os.read(device, MTU):
                    if (route := routes[device].get(packet[_DESTINATION])) is not None:
                        route.send(packet, now)
        for link, device in links:
            for packet in link.arrived(now):
                os.write(device, packet)
        time.sleep(STEP_S)
