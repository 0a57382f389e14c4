"""Starts and stops a Raft replica together with the other parts of the node."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.errors import RaftKVError
from raftkv.platform.processes import thread_cpu_clock
from raftkv.server.disk import schedule_exit
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.telemetry import Logger

DRAIN_S: Final = 2.0
"""How long a stopping leader tries to transfer leadership."""


class ReplicaService(Component):
    """Starts and stops the Raft replica, and publishes its events, such as a leader change, to the rest of the node
    through :class:`GroupEvents`.
    """

    def __init__(self, raft: RaftNode, log: Logger) -> None:
        self._raft = raft
        self._log = log
        self._loop = asyncio.get_running_loop()

    def attach(self, events: GroupEvents) -> None:
        raft = self._raft
        raft.on_link.append(events.link_changed.emit)
        raft.on_leader_change.append(events.leader_changed.emit)
        raft.on_snapshot.append(events.snapshot_written.emit)
        raft.on_received.append(events.snapshot_received.emit)
        raft.replica.apply_recovery.on_failure = events.apply_failed.emit
        raft.links.on_application = events.messages.dispatch

    def apply_settings(self, settings: Settings) -> None:
        core = self._raft.replica.core
        core.timing = replace(core.timing, request_s=settings.request_timeout_ms / 1000)
        self._raft.replica.apply_recovery.scripts.limit_s = settings.script_time_limit_s
        self._raft.replica.placement.configure(settings.zone, settings.leader_priority)

    async def start(self) -> None:
        """Connect to the peers. Raises OSError if the peer address is in use."""
        await self._raft.start(thread_cpu_clock())

    async def drain(self) -> None:
        """Transfer leadership, so that the peers need not wait for an election timeout."""
        raft = self._raft
        if raft.replica.stall.stalled or raft.replica.stall.apply_stalled:
            schedule_exit()  # closing the log or the tier would wait for the disk
        if raft.is_leader and not raft.replica.core.is_sole_voter:
            await self._transfer_leadership()

    async def stop(self) -> None:
        await self._raft.stop()

    async def _transfer_leadership(self) -> None:
        done = self._loop.create_future()

        def finished(error: RaftKVError | None) -> None:
            if not done.done():
                done.set_result(error)

        self._raft.transfer_leadership(None, finished)
        try:
            async with asyncio.timeout(DRAIN_S):
                await done
        except TimeoutError:
            self._log.warning("leadership was not handed over in time")
