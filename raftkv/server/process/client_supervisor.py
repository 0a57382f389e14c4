"""Policies that apply to all client connections: their number, idle timeout and size limits, and when to close them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any, Final

from persistence import tier
from raftkv.config import Settings
from raftkv.platform.polling import DESCRIPTORS_PER_SOCKET
from raftkv.server.client_state import ClientRegistry
from raftkv.server.memory import clients_limit
from raftkv.server.runtime import Component
from raftkv.server.telemetry import Logger, Metrics, clients_possible, containment, read_resident_bytes
from raftkv.util.clock import Clock
from raftkv.util.setting_types import MemoryLimit
from raftkv.util.system_memory import memory_available


def _size_limits(settings: Settings) -> tuple[int, int]:
    return settings.proto_max_bulk_len, settings.client_output_buffer_limit


DEFAULT_SIZE_LIMITS: Final = _size_limits(Settings())
"""The defaults allow writing 512 MiB at once but reading only 256 MiB. Only non-default limits cause a warning."""


class ClientSupervisor(Component):
    """Limits the number and memory of clients, and closes them when idle, after an unexpected exception and at shutdown."""

    def __init__(
        self, settings: Settings, clients: ClientRegistry, clock: Clock, metrics: Metrics, log: Logger
    ) -> None:
        self._settings = settings
        self._clients = clients
        self._clock = clock
        self._metrics = metrics
        self._log = log
        self.is_sharded: Callable[[], bool] = lambda: False
        self._files_each = DESCRIPTORS_PER_SOCKET + bool(settings.proxy_listen)
        """What a client may need once the cluster is sharded, when the proxy opens up to one connection for each."""
        self._files = 0
        """The file descriptors that the clients and the disk tier share."""
        self._available = memory_available()
        clients.memory.on_evicted = self._on_evicted
        clients.spool.directory = settings.data_dir
        self._limit_memory()
        self._raise_file_limit()
        self._warn_of_unreadable_values()

    @property
    def clients_max(self) -> int:
        """``maxclients``, or fewer if the open file limit requires it."""
        files = max(self._files - tier.reserved_files(), self._files // 2)  # a tiny limit must not lock clients out
        each = self._files_each if self.is_sharded() else DESCRIPTORS_PER_SOCKET
        return max(1, min(self._settings.maxclients, files // each))

    def apply_settings(self, settings: Settings) -> None:
        before, self._settings = self._settings, settings
        if settings.maxclients != before.maxclients:
            self._raise_file_limit()
        if settings.maxmemory_clients != before.maxmemory_clients:
            self._limit_memory()
        self._clients.memory.is_scarce = self._clients.memory.limit <= settings.client_output_buffer_limit
        for client in self._clients:
            client.refresh_dispatch()  # open connections take the new limits
        if _size_limits(settings) != _size_limits(before):
            self._warn_of_unreadable_values()

    def step(self) -> None:
        """Close the clients that have been idle for longer than ``timeout``."""
        limit_s = self._settings.timeout
        if not limit_s:
            return
        now = self._clock.monotonic()
        for client in self._clients:
            if client.awaits_output:
                client.socket_state.last_interaction = now  # idle time starts with the reply
            elif now - client.socket_state.last_interaction > limit_s:
                self._metrics.idle_clients_closed += 1
                client.close()

    async def stop(self) -> None:
        for client in self._clients:
            client.close()

    def on_loop_error(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Handle an exception that no other handler caught and that reached the event loop.

        The callback that raised it may have owed any client a reply, so all clients that are waiting for a reply are
        closed.
        """
        error = context.get("exception")
        if isinstance(error, OSError | None):  # an unusual connection failure
            self._log.warning("event loop", message=str(context.get("message")), error=repr(error))
            return
        containment.handle("callback", error)
        for client in self._clients:
            if client.has_pending_replies():
                client.close()

    def _limit_memory(self) -> None:
        memory, setting, available = self._clients.memory, self._settings.maxmemory_clients, self._available
        if setting == "auto":  # one client may use its own limits in full, for as long as the others still fit
            limit = clients_limit(available)
            memory.set_limit(limit, lambda: read_resident_bytes() + limit <= available)
        else:
            memory.set_limit(MemoryLimit.in_bytes(setting, available) or math.inf, lambda: False)

    def _on_evicted(self, address: str, size: int) -> None:
        self._metrics.evicted_clients += 1
        self._log.warning(
            "client disconnected: the buffers of all clients together are above maxmemory_clients",
            client=address,
            bytes=size,
            limit=self._clients.memory.limit,
            remedy="read replies faster, send or request less data at once, or raise maxmemory_clients",
        )

    def _raise_file_limit(self) -> None:
        """Make room for the clients, and for the disk tier, which can be turned on at any time."""
        wanted = self._settings.maxclients
        apis = bool(self._settings.api_listen) + bool(self._settings.grpc_listen)
        for_api = apis * self._settings.api_max_connections
        self._files = clients_possible(self._files_each * wanted + for_api + tier.OPEN_FILES_MAX) - for_api
        if (possible := self.clients_max) < wanted:
            self._log.warning(
                "the limit of open files allows fewer clients than maxclients; raise it (ulimit -n)", clients=possible
            )

    def _warn_of_unreadable_values(self) -> None:
        """Warn if the limits allow writing a value that is too large to read in one reply."""
        writable, readable = limits = _size_limits(self._settings)
        if min(writable, self._settings.max_request_bytes or writable) > readable and limits != DEFAULT_SIZE_LIMITS:
            self._log.warning(
                "values above client_output_buffer_limit can be written, but GET of one disconnects the client; use GETRANGE",
                proto_max_bulk_len=writable,
                client_output_buffer_limit=readable,
            )
