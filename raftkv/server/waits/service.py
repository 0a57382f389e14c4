"""Connects the blocking-command logic to a running node's links, leadership and event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftkv.consensus.node import RaftNode
from raftkv.errors import RaftKVError
from raftkv.machine.batch import Group, encode_group
from raftkv.machine.machine import StateMachine
from raftkv.machine.vocabulary import GROUP_VERSIONS
from raftkv.replicator import Applied
from raftkv.server.clients import GroupTicket, Ticket
from raftkv.server.waits.teller import Standing, Teller, node_of
from raftkv.server.waits.waiters import Waiters
from raftkv.server.writes import LeaderTime, Ticker

LIFE_DIGITS: Final = 16
"""The boot id digits in an origin name: enough to distinguish the incarnations of one node."""


class WaitingClients:
    """Owns a node's blocked clients and reply dispatcher. Implements :class:`raftkv.server.waits.teller.Office`."""

    def __init__(
        self, raft: RaftNode, machine: StateMachine, time: LeaderTime, ticker: Ticker, submit: Callable[[Ticket], None],
        request_s: float, header: Callable[[int], bytes],
    ) -> None:  # fmt: skip
        """``submit`` sends a write to the leader, from any node."""
        self._raft = raft
        self._header = header
        self._submit = submit
        loop = asyncio.get_running_loop()
        self.waiters = Waiters(
            home_of(raft.me.node_id, raft.me.boot_id),
            self._order,
            lambda: ticker.tick(_forget),
            loop.call_later,
            time.monotonic,
            request_s=request_s,
        )
        self.teller = machine.waiting.listener = Teller(self.waiters, machine, self, self._propose, loop.call_soon)

    def _order(self, group: Group, done: Applied) -> None:
        self._submit(GroupTicket(group, [], 2, done))

    def _propose(self, group: Group, done: Applied) -> None:
        entry = self._header(GROUP_VERSIONS[group.kind]) + encode_group(group)
        self._raft.propose(entry, done)

    # ------------------------------------------------------------ events
    def step(self) -> None:
        """Run periodic housekeeping."""
        self.waiters.step(self.term)
        self.teller.step()

    def on_link(self, peer: str, up: bool) -> None:
        """Resynchronize after a link change, because messages on a broken link are lost."""
        info = self._raft.links.info.get(peer)
        if up and info is not None:
            if self._raft.links.both_ways(peer):  # otherwise its silence would be taken to mean that it delivered nothing
                self.teller.met(home_of(peer, info.boot_id))
            self.teller.greet(peer)
        if peer == self._raft.leader_id:
            self.waiters.ask_all()

    # ------------------------------------------------------------ LeadershipView
    @property
    def term(self) -> int:
        return self._raft.replica.core.term

    @property
    def leads(self) -> bool:
        return self._raft.is_leader

    @property
    def has_caught_up(self) -> bool:
        return self.is_own(self._raft.replica.core.applied)

    def is_own(self, index: int) -> bool:
        core = self._raft.replica.core
        return core.log.term_at(index) == core.term

    def standing(self, home: bytes) -> Standing:
        raft = self._raft
        node = node_of(home)
        if node == raft.me.node_id:
            return "reachable" if home == self.waiters.home else "ended"
        if raft.links.both_ways(node) and raft.hears(node):
            return "reachable" if home_of(node, raft.links.info[node].boot_id) == home else "ended"
        return "ended" if raft.links.has_ended(node) or node not in raft.replica.core.others else "silent"

    def send(self, node: str, data: bytes) -> bool:
        return self._raft.send_application(node, data, answers=True)

    def send_all(self, data: bytes) -> None:
        for node in self._raft.replica.core.others:
            self.send(node, data)


def home_of(node: str, boot_id: str) -> bytes:
    """Return the origin name that identifies one incarnation of a node."""
    return f"{node}/{boot_id[:LIFE_DIGITS]}".encode()


def _forget(_result: object, _error: RaftKVError | None) -> None:
    return None
