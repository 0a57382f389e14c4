"""Helpers that move a real node's data to another file system, fill its disk, and query its disk status."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

from chaos.cluster import wait_until
from chaos.trouble import FailingDisk


def start_on(cluster: Any, node: int, disk: FailingDisk) -> None:
    """Start a node whose disk faults ``disk`` controls."""
    cluster.start_patched(node, disk.patch)


def log_of(cluster: Any, node: int) -> str:
    return cluster.members[node].log.read_text()


def wait_for_exit(cluster: Any, node: int) -> int:
    """Wait for the node's process to exit by itself, and return its exit code."""
    return wait_until(
        lambda: (cluster.processes[node].poll(),) if cluster.processes[node].poll() is not None else None,
        "the process ends",
        30.0,
    )[0]


def move_to(cluster: Any, node: int, disk: Path) -> None:
    """Move a stopped node's data directory to the file system mounted at ``disk``."""
    data = cluster.members[node].data
    shutil.move(data, disk / "data")
    subprocess.run(["sync", "-f", str(disk)], check=True)  # the node had synced these files too
    data.symlink_to(disk / "data", target_is_directory=True)


def fill_up(disk: Path, *, leave: int = 0) -> Path:
    """Create a file that leaves only ``leave`` bytes free, even if the node is writing at the same time."""
    ballast = disk / "ballast"

    def taken() -> bool:
        with ballast.open("ab") as file, contextlib.suppress(OSError):
            os.posix_fallocate(file.fileno(), 0, ballast.stat().st_size + shutil.disk_usage(disk).free - leave)
        return shutil.disk_usage(disk).free <= leave

    wait_until(taken, "the disk is full")
    return ballast


def info(cluster: Any, node: int) -> dict[str, str]:
    with cluster.connect(node) as client:
        lines = client.call(b"INFO", b"persistence").decode().splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


def grow_log_with_deletes(cluster: Any, node: int, count: int) -> None:
    """Send ``count`` DEL commands that each take 4 KB of log space."""
    with cluster.connect(node) as client:
        for number in range(count):
            assert client.call(b"DEL", b"%04000d" % number) == 0
