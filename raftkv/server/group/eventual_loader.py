"""Runs eventual databases only on nodes that need them, so that other nodes do not even import their code."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.config import Settings
from raftkv.machine.machine import StateMachine
from raftkv.server.process import ProcessServices
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.writes import EVENTUAL_MARK

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftkv.server.eventual import EventualDatabases, EventualStorage
    from raftkv.store.keyspace import Database


class EventualLoader(Component):
    """Owns the :class:`EventualDatabases` service of a Raft group. The service is created at startup, or later when the
    cluster makes a database eventual.
    """

    def __init__(
        self,
        settings: Settings,
        path: str,
        machine: StateMachine,
        process: ProcessServices,
        create: Callable[[Settings, EventualStorage], EventualDatabases],
        recovered: EventualStorage | None,
        on_opened: Callable[[], None],
    ) -> None:
        """``path`` is the data directory. ``recovered`` is the storage of the eventual databases, if it was opened at
        startup.

        Without ``recovered``, :attr:`service` is created only when a database becomes eventual, and ``on_opened`` is
        called then.
        """
        self._settings = settings
        self._path = path
        self._machine = machine
        self._process = process
        self._create = create
        self._on_opened = on_opened
        self._started = False
        self.service = None if recovered is None else create(settings, recovered)
        machine.on_modes = self._on_modes

    def views(self) -> Mapping[int, Database]:
        """Return the open eventual databases by number."""
        return {} if self.service is None else self.service.store.views

    def attach(self, events: GroupEvents) -> None:
        events.link_changed.subscribe(self._on_link)
        events.messages.register(EVENTUAL_MARK, self._on_message)

    def apply_settings(self, settings: Settings) -> None:
        self._settings = settings

    async def start(self) -> None:
        self._start_service()

    def step(self) -> None:
        if self.service is not None:
            self.service.step(self._process.clock.monotonic())

    async def stop(self) -> None:
        if self.service is not None:
            await self.service.stop()

    def _start_service(self) -> None:
        if self.service is not None and not self._started:  # the replica starts first, and may already have opened it
            self._started = True
            self.service.start()

    def _on_link(self, peer: str, up: bool) -> None:
        if self.service is not None:
            self.service.on_link(peer, up)

    def _on_message(self, peer: str, data: bytes) -> None:
        if self.service is not None:
            self.service.on_message(peer, data)

    def _on_modes(self) -> None:
        """Open the databases that the cluster has just made eventual, even if this node's settings list none."""
        new = {number for number in self._machine.eventual if self.service is None or number not in self.service}
        if self.service is None:
            from raftkv.server.eventual import open_storage

            storage = open_storage(self._settings, self._path, self._process.clock.wall_ms)
            self.service = self._create(self._settings, storage)
            self._on_opened()
            self._start_service()
        self.service.open()
        for client in self._process.clients:
            if client.db in new:
                client.close()  # it reconnects and gets the eventual path
