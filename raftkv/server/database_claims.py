"""Logs what a node knows about databases: how many its settings ask for, and those that the settings name or its clients
have selected, so that no branch takes them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.errors import RaftKVError
from raftkv.machine.database_use import claim_group, count_group
from raftkv.machine.machine import StateMachine
from raftkv.server.client_state import ClientRegistry, PendingGroup, PendingRequest
from raftkv.server.runtime import Component
from raftkv.versions import DATABASE_CLAIMS

PENDING_MAX: Final = 16


class DatabaseClaims(Component):
    """Keeps this node's claim current. A database that has held keys needs none, so most nodes never log one."""

    def __init__(
        self, raft: RaftNode, machine: StateMachine, clients: ClientRegistry, submit: Callable[[PendingRequest], None]
    ) -> None:
        self._raft, self._machine, self._clients, self._submit = raft, machine, clients, submit
        self._node = raft.me.node_id.encode()
        self._count = 0
        self._named: set[int] = set()
        self._last_sent: list[int] = []
        self._pending = 0
        loop = asyncio.get_running_loop()
        machine.on_upgrade = lambda: loop.call_soon_threadsafe(self.step)

    def apply_settings(self, settings: Settings) -> None:
        self._named, self._count = set(settings.databases.values()), settings.database_count

    def add_databases(self, done: Callable[[object, RaftKVError | None], None]) -> None:
        """Raise the cluster's number of databases to this node's setting."""
        self._submit(PendingGroup(count_group(self._count), [], 2, done))

    def selected(self, number: int) -> None:
        """Claim a database that a client has just selected, without waiting for the next step."""
        if self._needs_claim(number) and number not in self._claimed and self._pending < PENDING_MAX:
            self._update()

    def step(self) -> None:
        if self._pending:
            return
        if self._count > self._machine.database_count and self._machine.cluster_version in DATABASE_CLAIMS:
            self._pending += 1
            self.add_databases(self._sent)
        self._update()
        if (claims := self._machine.keyspace.use.claims) and self._raft.is_leader:
            members = {member.node_id.encode() for member in self._raft.replica.membership.latest.members}
            for node in sorted(claims.keys() - members - {self._node}):
                self._send(node, [])

    @property
    def _claimed(self) -> list[int]:
        return self._last_sent if self._pending else self._machine.keyspace.use.claims.get(self._node, [])

    def _needs_claim(self, number: int) -> bool:
        keyspace = self._machine.keyspace
        if not 0 < number < len(keyspace.databases) or keyspace.cluster_version not in DATABASE_CLAIMS:
            return False
        return not (number in keyspace.use.written or number in self._machine.eventual or keyspace[number].is_copy)

    def _update(self) -> None:
        selected = {client.db for client in self._clients if client.db and not client.deselected}
        claimed, self._last_sent = self._claimed, sorted(filter(self._needs_claim, self._named | selected))
        if self._last_sent != [*filter(self._needs_claim, claimed)]:
            self._send(self._node, self._last_sent)

    def _send(self, node: bytes, numbers: list[int]) -> None:
        self._pending += 1
        self._submit(PendingGroup(claim_group(node, numbers), [], 2, self._sent))

    def _sent(self, _result: object, _error: RaftKVError | None) -> None:
        self._pending -= 1  # the next step repeats a claim that failed
