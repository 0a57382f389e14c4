"""Remembers whether the cluster ever ran the old raftkv release 7ed8c9e, because that decides how old EVALSHA log
entries are applied.

Releases 7ed8c9e and 412f4ba write identical log entries for EVALSHA, marked as cluster version 1, but execute them
differently. For the ``Lock.extend`` script of redis-py 8.2, 7ed8c9e replies NOSCRIPT, while 412f4ba extends the lock.
The log does not show which release wrote an entry, so each node keeps a flag that says whether the cluster ran 7ed8c9e.
This flag is the state machine's only input that does not come from the log.

A node sets the flag when it connects to a voter that supports only cluster version 1 (as 7ed8c9e does), or to any peer
that has the flag set. That is early enough, because a node applies nothing before it has connected to another member.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from persistence.directory import write_file
from persistence.files import OsFiles
from raftkv.consensus.node import RaftNode
from raftkv.machine.machine import StateMachine
from raftkv.rules import versioned
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.telemetry import Logger
from raftkv.util.paths import exists

MARKER: Final = "from-version-1"
"""The name of the empty file in the data directory whose presence records that the flag is set."""


class Lineage(Component):
    """Records whether the cluster ever ran a release that supports only cluster version 1, which changes how its old
    EVALSHA entries are applied.

    It keeps three copies of that flag consistent: ``StateMachine.native_locks``, a marker file, and a field of the link
    handshake.
    """

    def __init__(self, raft: RaftNode, machine: StateMachine, directory: str, log: Logger) -> None:
        self._raft = raft
        self._machine = machine
        self._directory = directory
        self._log = log
        machine.native_locks = raft.links.from_version_1 = exists(Path(directory) / MARKER)

    def attach(self, events: GroupEvents) -> None:
        events.link_changed.subscribe(self.on_link)

    def on_link(self, peer: str, up: bool) -> None:
        """Learn from a peer's handshake whether the cluster ever ran a release that supports only cluster version 1.

        This runs before any message of the new link is handled.
        """
        links = self._raft.links
        info = links.info.get(peer)
        if not up or info is None or links.from_version_1:
            return
        if self._shows_version_1(peer, info.version):
            self._machine.native_locks = links.from_version_1 = True
            try:
                write_file(self._directory, MARKER, b"", OsFiles())
            except OSError as error:
                self._log.warning("cannot record that the cluster ran version 1", file=MARKER, error=str(error))

    @versioned
    def _shows_version_1(self, peer: str, _version: int) -> bool:
        """Return whether the handshake of a peer that supports this cluster version sets the flag."""
        return self._raft.links.info[peer].from_version_1
