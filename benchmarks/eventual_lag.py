"""How far a slow member of an eventual database falls behind: ``python -m benchmarks.eventual_lag``.

One client pipelines increments to the first of three nodes, while the third is suspended for a share of every 100 ms.
"""

from __future__ import annotations

import argparse
import os
import signal
import tempfile
import threading
import time
from pathlib import Path

from benchmarks.systems import ThreeEventual
from raftkv.admin.connection import Connection
from raftkv.protocol.encoder import encode_commands

BATCH = 500
PERIOD_S = 0.1


def _slow_down(pid: int, share: float, done: threading.Event) -> None:
    while share and not done.is_set():
        os.kill(pid, signal.SIGSTOP)
        done.wait(PERIOD_S * share if share < 1 else None)
        os.kill(pid, signal.SIGCONT)
        done.wait(PERIOD_S * (1 - share))


def measure(writer: Connection, slow: Connection, share: float, seconds: float) -> None:
    """Print the rate, the longest wait for a batch, and the lag at the end."""
    pid = int(str(slow.request("INFO", "server")).partition("process_id:")[2].replace("\\", " ").split()[0])
    batch = encode_commands([[b"HINCRBY", b"k%d" % number, b"f", b"1"] for number in range(BATCH)])
    thread = threading.Thread(target=_slow_down, args=(pid, share, done := threading.Event()))
    thread.start()
    times = [time.monotonic()]
    try:
        while times[-1] < times[0] + seconds:
            writer.stream.sendall(batch)
            for _ in range(BATCH):
                writer.read()
            times.append(time.monotonic())
    finally:
        done.set()
        thread.join()
    reply, written = slow.request("HGET", "k0", "f"), len(times) - 1
    received = int(reply) if isinstance(reply, bytes) else 0
    longest_s = max(map(float.__sub__, times[1:], times))
    print(
        f"suspended {share:.0%}: {written * BATCH / seconds:,.0f} writes/s, longest wait {longest_s:.2f} s, "
        f"lag {(written - received) * BATCH:,} writes or {times[-1] - times[received]:.1f} s"
    )


def main() -> None:
    """Measure with a healthy, a slow and a paused member."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0)
    seconds = parser.parse_args().seconds
    for share in (0.0, 0.8, 1.0):
        with tempfile.TemporaryDirectory() as folder, ThreeEventual(Path(folder)) as system:
            writer, _, slow = nodes = [Connection(*member.client, timeout_s=60) for member in system.members]
            for node in nodes:
                node.request("SELECT", "1")
                node.request("SET", "ready", "1")
                node.request("WAIT", "2", "0")
            measure(writer, slow, share, seconds)


if __name__ == "__main__":
    main()
