"""Crashes, delays and clock offsets at chosen points of a node. Apply one with ``Patch.of(function, ...)``."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import raftkv.commands  # noqa: F401 -- fills the table
from chaos.patches import inject
from persistence.incoming import IncomingSnapshot
from persistence.tier import RocksEngine
from raftkv.commands.registry import TABLE
from raftkv.server.shards.mover import Mover
from raftkv.server.shards.replica import Replica
from raftkv.server.telemetry.progress import Progress
from raftkv.util.clock import SystemClock


def skew_clock(ahead_ms):
    wall_ms = SystemClock.wall_ms
    inject(SystemClock, "wall_ms", lambda self: wall_ms(self) + ahead_ms)


def die_while_receiving_snapshot():
    """Kill the node once it has received another fifth of a snapshot."""
    write = IncomingSnapshot.write

    def write_and_die(self, offset, data):
        write(self, offset, data)
        if self.offset - self.resumed_bytes > self.total_bytes // 5:
            os.kill(os.getpid(), signal.SIGKILL)

    inject(IncomingSnapshot, "write", write_and_die)


def crash_after_order(folder):
    """Kill the processes that are listed in a file with the name of an order, once that order has been committed."""
    commit = Replica.commit

    def crash_if_armed(armed):
        if armed.exists():
            pids = armed.read_text().split()
            armed.unlink()
            for pid in sorted(map(int, pids), key=lambda pid: pid == os.getpid()):
                os.kill(pid, signal.SIGKILL)

    async def crashing(self, order):
        result = await commit(self, order)
        crash_if_armed(Path(folder, type(order).__name__))
        return result

    inject(Replica, "commit", crashing)


def hold_moves(gate):
    """Keep a move frozen and staged while the file ``gate`` exists, and create ``gate.reached`` meanwhile."""
    give, is_held = Mover._give, Path(gate).exists

    async def held(self, order):
        while is_held():
            Path(gate).with_suffix(".reached").touch()
            await self._replica.sleep(0.05)
        await give(self, order)

    inject(Mover, "_give", held)


def hold_snapshot_reads(gate):
    """Block reads of snapshot files while the file ``gate`` exists, and create ``gate.reached`` at the first."""
    pread, gate = os.pread, Path(gate)

    def blocked(fd, length, offset):
        if gate.exists() and Path(f"/proc/self/fd/{fd}").readlink().suffix == ".snap":
            gate.with_suffix(".reached").touch()
            while gate.exists():
                time.sleep(0.01)
        return pread(fd, length, offset)

    inject(os, "pread", blocked)


def hold_recovery(gate):
    """Prolong the loading of a snapshot, as if it were large, until the file ``gate`` exists."""
    update = Progress.update

    def slowly(self, done, total):
        update(self, done, total)
        while self.status().phase == "snapshot" and done and not Path(gate).exists():
            time.sleep(0.01)
            update(self, done, total)

    inject(Progress, "update", slowly)


def delay_cold_reads(folder):
    """Slow the tier's reads while ``folder`` has a file ``slow``, and block them while it has ``stuck``.

    A blocked read creates the file ``reading``.
    """
    read, flags = RocksEngine.read, Path(folder)

    def delayed(self, ids):
        if (flags / "slow").exists():
            time.sleep(0.1)  # so long that the loop uses too little CPU to count as busy
        while (flags / "stuck").exists():
            (flags / "reading").touch()
            time.sleep(0.005)
        return read(self, ids)

    inject(RocksEngine, "read", delayed)


def prolong_command(name, seconds):
    """Make a command work for ``seconds`` first, like a long command on a busy machine, with a tenth of a core."""
    command = TABLE[name.encode()]
    original = command.function

    def work(context, argv):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            used = time.thread_time()
            while time.thread_time() < used + 0.002:
                pass
            time.sleep(0.018)
        return original(context, argv)

    inject(command, "function", work)


def hang_command(name):
    inject(TABLE[name.encode()], "function", lambda _context, _argv: time.sleep(60))
