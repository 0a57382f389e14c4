"""Measures a node's persistence: group commit, log replay, the size and pause of snapshots, and compression.

This is one part of the comparison (``--only persistence``). The baseline is the same work done by Redis or by the bare
system call, in the same run and the same directory.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import lz4.block
import zstandard

from benchmarks import pause
from benchmarks.single import OneRaftKV, OneRedis, OneRedisWithAof, batches, fill
from benchmarks.systems import resident_mib
from persistence.files import OsFiles
from persistence.snapshots import SnapshotStore
from persistence.wal import Log, LogOptions
from raftkv.machine.batch import header, plain
from raftkv.server.telemetry import TimedFiles

WRITERS: Final = (1, 8, 64)
ENTRY_BYTES: Final = 256
"""The size of each writer's entries."""
BLOCK: Final = 4096
ZSTD_LEVELS: Final = (1, 3, 6, 9)
LOG_ENTRY_COMMANDS: Final = 100
COMPRESSED_ENTRIES: Final = 1000
MIB: Final = float(1 << 20)

Recorder = Callable[[str, float], None]
"""Stores and prints a figure, given its name (``system/what unit``) and value."""


# ------------------------------------------------------------------ group commit
def plain_syncs(directory: Path, seconds: float) -> float:
    """Return the disk's raw rate of one-block writes with fdatasync to a zero-filled file, per second."""
    path = str(directory / "plain")
    files = OsFiles()
    file = files.open(path, create=True)
    file.pwrite([bytes(4 << 20)], 0, sync=True)
    fd = os.open(path, os.O_RDWR)
    count, began = 0, time.monotonic()
    while time.monotonic() - began < seconds:
        os.pwrite(fd, bytes(BLOCK), BLOCK * (count % 1000))
        os.fdatasync(fd)
        count += 1
    rate = count / (time.monotonic() - began)
    os.close(fd)
    file.close()
    files.unlink(path)
    return rate


def log_syncs(directory: Path, writers: int, seconds: float) -> tuple[float, float]:
    """Return the log's (syncs, entries) per second when each writer waits for durability before its next append."""
    syncs: list[float] = []
    woken = threading.Event()
    files = TimedFiles(OsFiles(), time.monotonic, syncs.append)
    options = LogOptions(segment_bytes=16 << 20)
    with Log.open(str(directory / f"log-{writers}"), options, files) as log:
        log.start_committer(lambda _sequence: woken.set(), lambda _error: woken.set())
        time.sleep(1.0)  # the next segment is being zero-filled
        syncs.clear()
        began = time.monotonic()
        first = log.last_index
        while time.monotonic() - began < seconds:
            for _ in range(writers - (log.last_index - log.durable_index)):
                log.append(log.last_index + 1, 1, bytes(ENTRY_BYTES))
            woken.clear()
            log.request_sync()
            woken.wait()
            if log.failed is not None:
                raise log.failed
        elapsed_s = time.monotonic() - began
        return len(syncs) / elapsed_s, (log.durable_index - first) / elapsed_s


def group_commit(directory: Path, seconds: float, record: Recorder) -> None:
    """Compare the log's sync rate with that of the raw disk."""
    record("disk/plain fdatasync /s", plain_syncs(directory, seconds))
    for writers in WRITERS:
        syncs, entries = log_syncs(directory, writers, seconds)
        record(f"raftkv/log fsync batches /s, {writers} writers", syncs)
        record(f"raftkv/log durable entries /s, {writers} writers", entries)


# ------------------------------------------------------------------ replay and snapshots
def replay(directory: Path, keys: int, record: Recorder) -> None:
    """Measure log replay, the size of a snapshot, and the memory after loading either, beside Redis' AOF and RDB."""
    with OneRaftKV(directory) as node:
        fill(node.port, keys)
        log_s, _, replay_s = node.recover()
        record("raftkv/log replay commands /s", keys / (log_s + replay_s))
        record("raftkv/memory after log replay MiB", resident_mib(node.pid(0)))
        node.call("SAVE")
        newest = SnapshotStore(str(node.members[0].data / "snapshots")).newest()
        assert newest is not None  # it was just written
        record("raftkv/snapshot MiB", newest.size_bytes / MIB)
        node.recover()
        record("raftkv/memory after snapshot load MiB", resident_mib(node.pid(0)))
    with OneRedisWithAof(directory) as redis:
        fill(redis.port, keys)
        record("redis/AOF load commands /s", keys / redis.recover())
        record("redis/memory after AOF load MiB", resident_mib(redis.processes[0].pid))
    with OneRedis(directory) as redis:
        fill(redis.port, keys)
        redis.call("SAVE")
        record("redis/RDB MiB", (redis.directory / "data0" / "dump.rdb").stat().st_size / MIB)
        redis.recover()
        record("redis/memory after RDB load MiB", resident_mib(redis.processes[0].pid))


def snapshot_pause(directory: Path, keys: int, record: Recorder) -> None:
    """Measure a client's latency during a snapshot, without and with background load."""
    for kind, name in ((OneRaftKV, "raftkv"), (OneRedis, "redis")):
        with kind(directory) as system:
            fill(system.port, keys)
            for pipeline in (0, 50):
                found = pause.measure(system, keys, pipeline)
                load = f"load {pipeline}"
                record(f"{name}/calm p99 ms, {load}", found.baseline.p99)
                record(f"{name}/calm max ms, {load}", found.baseline.worst)
                record(f"{name}/snapshot p99 ms, {load}", found.during.p99)
                record(f"{name}/snapshot max ms, {load}", found.during.worst)
                record(f"{name}/snapshot memory MiB, {load}", found.copied_mib)


# ------------------------------------------------------------------ compression
def compression(directory: Path, keys: int, record: Recorder) -> None:
    """Measure the ratio and speed of each compression level, on snapshot data and on log entries."""
    with OneRaftKV(directory) as node:
        fill(node.port, keys)
        node.call("SAVE")
        store = SnapshotStore(str(node.members[0].data / "snapshots"))
        newest = store.newest()
        assert newest is not None  # it was just written
        pieces = list(store.read(newest))
    _compress("snapshot", pieces, record)
    _compress("log entries", _log_entries(), record)


def _log_entries() -> list[bytes]:
    """Return log entries like those that the other benchmarks produce."""
    entries = []
    for commands, data in batches(LOG_ENTRY_COMMANDS * COMPRESSED_ENTRIES):
        size = len(data) // commands
        for start in range(0, commands, LOG_ENTRY_COMMANDS):
            part = data[start * size : (start + LOG_ENTRY_COMMANDS) * size]
            entries.append(header(1) + b"".join(plain(0, LOG_ENTRY_COMMANDS, [part])))
    return entries


def _compress(what: str, pieces: list[bytes], record: Recorder) -> None:
    total = sum(map(len, pieces))
    codecs: dict[str, Callable[[bytes], bytes]] = {
        f"zstd {level}": zstandard.ZstdCompressor(level=level).compress for level in ZSTD_LEVELS
    }
    codecs["lz4"] = lz4.block.compress
    for name, compress in codecs.items():
        began = time.process_time()
        small = sum(len(compress(piece)) for piece in pieces)
        seconds = time.process_time() - began
        record(f"{name}/{what}: share of the size", small / total)
        record(f"{name}/{what}: MiB /s", total / MIB / seconds)
