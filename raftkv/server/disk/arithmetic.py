"""Tells the operator when a script of an old cluster version meets a machine that computes differently."""

from __future__ import annotations

from persistence.directory import DataDirectory
from persistence.files import OsFiles, join
from persistence.wal import Log
from raftkv.consensus.transport.links import Links
from raftkv.errors import RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.offline.arithmetic import FILE_NAME, find_change, record_fingerprint
from raftkv.replicator import Report
from raftkv.server.runtime import Component


def check_directory(directory: DataDirectory, log: Log, machine: StateMachine, index: int, report: Report) -> None:
    """Check that the log after the snapshot at ``index`` replays here as it did before, and record this machine's
    fingerprint. Raises RaftKVError if that log comes from another architecture and depends on it.

    A change of the C library only gets a warning, because it comes with routine upgrades and moves only the last bit.
    """
    files = OsFiles()
    if (change := find_change(directory, files, log, machine, index)) is not None:
        if change.is_other_architecture:
            raise RaftKVError(
                f"{change.description}. Start the node on the former kind of machine and run SAVE before you move it. To "
                f"replay the log here regardless, delete {join(directory.path, FILE_NAME)}"
            )
        report.warning(
            "the log may replay to another result; check what scripts have stored, and run SAVE before such a change",
            reason=change.description,
        )
    try:
        record_fingerprint(directory, files)
    except OSError as error:  # a full disk must not keep a node from starting
        report.warning("the arithmetic fingerprint cannot be recorded", file=FILE_NAME, reason=error.strerror)


class MixedArithmetic(Component):
    """Warns of each member that computes differently, once this node has applied a write that may depend on that."""

    def __init__(self, links: Links, machine: StateMachine, report: Report) -> None:
        self._links = links
        self._machine = machine
        self._report = report
        self._reported: dict[str, str] = {}

    def step(self) -> None:
        if not self._machine.has_used_own_arithmetic:
            return
        own = self._links.me.arithmetic
        for peer, info in self._links.info.items():
            if info.arithmetic not in {"", own, self._reported.get(peer)}:
                self._reported[peer] = info.arithmetic
                self._report.warning(
                    "a member computes differently, so scripts below cluster version 11 may make the replicas diverge; "
                    "let the cluster reach version 11, or use equal processors and C libraries",
                    peer=peer,
                    peer_arithmetic=info.arithmetic,
                    arithmetic=own,
                )
