"""Puts a network delay in front of loopback ports, with the program in ``relay/``."""

from __future__ import annotations

import socket
import statistics
import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Final, Self

from benchmarks import tools
from benchmarks.tools import BenchError
from raftkv.admin.topology import LOOPBACK

PINGS: Final = 25
PING_WITHIN_S: Final = 30.0


class Delay:
    """A context manager that runs one relay, which adds ``round_trip_ms`` to each exchange."""

    def __init__(self, round_trip_ms: float) -> None:
        self._round_trip_ms = round_trip_ms
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def route(self, ports: Sequence[int]) -> list[int]:
        """Start the relay, and return a delayed port for each of ``ports``."""
        command = [str(word) for word in (tools.BUILD / "relay", round(self._round_trip_ms * 500), *ports)]
        self._relay = self._stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, process_group=0)
        )
        self._stack.callback(self._relay.kill)
        assert self._relay.stdout is not None
        delayed = [int(word) for word in self._relay.stdout.readline().split()]
        if len(delayed) != len(ports):
            raise BenchError(f"the relay ended with exit code {self._relay.wait()}")
        return delayed

    def finish(self) -> float:
        """Stop the relay, and return the mean time in milliseconds that it added to a round trip."""
        out, _ = self._relay.communicate()
        if self._relay.returncode:
            raise BenchError(f"the relay ended with exit code {self._relay.returncode}")
        return float(out) / 500


def ping_ms(round_trip_ms: float) -> float:
    """Return the median time to send a byte through a :class:`Delay` and back."""
    with socket.create_server((LOOPBACK, 0)) as listener, Delay(round_trip_ms) as delay:
        listener.settimeout(PING_WITHIN_S)
        (port,) = delay.route([listener.getsockname()[1]])
        with socket.create_connection((LOOPBACK, port), PING_WITHIN_S) as near, listener.accept()[0] as far:
            far.settimeout(PING_WITHIN_S)
            times = []
            for _ in range(PINGS):
                began = time.perf_counter()
                near.sendall(b"x")
                far.sendall(far.recv(1))
                near.recv(1)
                times.append(time.perf_counter() - began)
    return 1000 * statistics.median(times)
