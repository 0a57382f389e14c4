"""Polls every member over a connection of its own, so that a dead or frozen member does not delay the others."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from typing import Final

from raftkv import health
from raftkv.server import console
from raftkv.server.commands.own_health import decoded
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.cluster.overview import Cluster, combine
from raftkv.server.http_api.cluster.reports import (
    Report,
    browser_address,
    parse_resources,
)
from raftkv.server.http_api.connection import NodeConnection, checked
from raftkv.server.http_api.problems import ProblemError

NEEDS: Final = ("RAFT.STATUS", "RAFT.MEMBERS")
TIMEOUT_S: Final = 2.0
"""How long a member has to accept a connection and reply."""
RESOURCES_INTERVAL_S: Final = 3.0
"""INFO costs more than the rest of a poll, and its figures change slowly."""

_INFO: Final = [b"INFO", b"server", b"memory", b"persistence", b"tiering"]
_CONFIG: Final = [b"CONFIG", b"GET", b"api-listen", b"listen", b"advertise", b"console", b"tls-clients"]


class Poller:
    """Polls the members as the user of one request, and remembers the last report of each."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._members: dict[str, _MemberPoller] = {}

    async def poll(self, wait_s: float | None = None) -> Cluster:
        """Poll the members and describe the cluster. A poll that outlasts ``wait_s`` counts towards a later call."""
        names = self._caller.members()
        for name in self._members.keys() - names:
            await self._members.pop(name).aclose()
        for name in names - self._members.keys():
            self._members[name] = _MemberPoller(self._caller, name)
        if started := [task for member in self._members.values() if (task := member.start())]:
            done, _ = await asyncio.wait(started, timeout=wait_s)
            for task in done:
                task.result()
        reports = {name: member.report for name, member in self._members.items()}
        return combine(self._caller.node_id, reports, now=time.monotonic(), time_ms=int(1000 * time.time()))

    async def aclose(self) -> None:
        """Cancel the polls in progress."""
        await asyncio.gather(*(member.aclose() for member in self._members.values()))


class _MemberPoller:
    """Keeps the report of one member, with at most one poll in progress."""

    def __init__(self, caller: Caller, name: str) -> None:
        self.report = Report()
        self._caller = caller
        self._name = name
        self._task: asyncio.Task[None] | None = None
        self._connection: NodeConnection | None = None
        self._resources_due = 0.0
        self._info: dict[str, str] = {}

    def start(self) -> asyncio.Task[None] | None:
        """Start a poll, unless one is in progress."""
        if self._task is not None:
            if not self._task.done():
                return None
            self._task.result()
        self._task = asyncio.create_task(self._poll())
        return self._task

    async def aclose(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        if self._connection is not None:
            self._connection.close()

    async def _poll(self) -> None:
        try:
            async with self._caller.reading(self._name, within_s=TIMEOUT_S) as connection:
                await self._refresh(connection)
        except ProblemError as error:
            self.report.error = error.document().detail

    async def _refresh(self, connection: NodeConnection) -> None:
        report = self.report
        if connection is not self._connection:  # the member may have restarted with other settings
            self._connection, self._resources_due = connection, 0.0
            report.console_url = await self._console_url(connection) if self._caller.allows(_CONFIG) else None
        if time.monotonic() >= self._resources_due:
            self._resources_due = time.monotonic() + RESOURCES_INTERVAL_S
            info = decoded(await connection.execute(_INFO)) if self._caller.allows(_INFO) else ""
            self._info = dict(line.split(":", 1) for line in info.split("\r\n") if ":" in line)
            report.resources = parse_resources(self._info) if info else None
        status, members = map(decoded, checked(await connection.pipeline([b"RAFT.STATUS"], [b"RAFT.MEMBERS"])))
        report.update(health.Report(self._name, "", members, status, self._info), time.monotonic())

    async def _console_url(self, connection: NodeConnection) -> str | None:
        config = {name.decode(): value.decode() for name, value in (await connection.execute(_CONFIG)).items()}
        settings = replace(self._caller.settings, api_listen=config["api-listen"], console=config["console"])
        if not (settings.api_listen and console.is_enabled(settings)):
            return None
        address = browser_address(settings.api_listen, config["listen"], config["advertise"])
        return address and f"{'http' if config['tls-clients'] == 'no' else 'https'}://{address}{console.PATH}"
