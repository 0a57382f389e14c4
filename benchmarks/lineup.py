"""Decides which systems take part in a comparison, and installs what they need."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from rich.console import Console

from benchmarks import tools
from benchmarks.systems import (
    Etcd,
    ExtraEtcd,
    OtherRaftKV,
    RaftKV,
    RedisEverySecond,
    RedisReplicated,
    RedisStandalone,
    RedisSynced,
    ValkeyReplicated,
    ValkeyStandalone,
)
from benchmarks.tools import BenchError

STANDARD: Final = (RedisStandalone, RedisReplicated, RedisSynced, RedisEverySecond, Etcd)
EXTRA: Final = (ValkeyStandalone, ValkeyReplicated, ExtraEtcd)
"""The optional peers, which come from conda-forge."""


@dataclass(frozen=True, slots=True)
class Lineup:
    """The systems that were requested and can run."""

    names: Collection[str]
    other: Path | None = None
    """Another checkout of raftkv to compare with."""

    def checkouts(self, directory: Path) -> list[RaftKV]:
        """Return a cluster of this checkout, followed by one of the other checkout if there is one."""
        return [RaftKV(directory), *([OtherRaftKV(directory, self.other)] if self.other else [])]


def prepare(wanted: Collection[str], console: Console, *, extra: bool) -> list[str]:
    """Install and build what is missing, and return those of the ``wanted`` systems that can run.

    A peer that cannot be set up is skipped with one line. Raises BenchError if loadgen cannot be built.
    """
    console.print("installing and building what is missing")
    try:
        tools.install_packages()
    except BenchError as error:
        console.print(f"packages not installed: {_reason(error)}", markup=False, soft_wrap=True)
    tools.build_loadgen()
    names = [name for name in wanted if extra or name not in {kind.name for kind in EXTRA}]
    peers: tuple[type[RedisStandalone | Etcd], ...] = (*STANDARD, *EXTRA)
    for program in dict.fromkeys(kind.program for kind in peers if kind.name in names):
        kinds = [kind for kind in peers if kind.program == program and kind.name in names]
        try:
            _set_up(kinds[0])
        except BenchError as error:
            skipped = [kind.name for kind in kinds]
            console.print(f"skipping {', '.join(skipped)}: {_reason(error)}", markup=False, soft_wrap=True)
            names = [name for name in names if name not in skipped]
    return names


def _set_up(kind: type[RedisStandalone | Etcd]) -> None:
    if kind in EXTRA:
        tools.install_extra_peer(Path(kind.program).name)
    tools.version(kind.program)
    if issubclass(kind, Etcd):
        tools.build_etcdbench()


def _reason(error: BenchError) -> str:
    return " ".join(str(error).split())
