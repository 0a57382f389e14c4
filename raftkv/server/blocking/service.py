"""Connects the blocking-command logic to a running node's links, leadership and event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.errors import RaftKVError
from raftkv.machine.batch import Group, encode_group
from raftkv.machine.blocked_clients import node_of
from raftkv.machine.machine import StateMachine
from raftkv.machine.required_versions import GROUP_VERSIONS
from raftkv.replicator import Applied
from raftkv.server.blocking.blocked_clients import BlockedClients
from raftkv.server.blocking.reply_dispatcher import BLOCKING_MARK, OriginState, ReplyDispatcher
from raftkv.server.client_state import PendingGroup, PendingRequest
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.writes import LeaderTime, Ticker

INCARNATION_DIGITS: Final = 16
"""The number of boot id digits in the name that identifies one run of a node's process: enough to tell its
runs apart.
"""


class BlockingService(Component):
    """Owns a node's blocked clients and reply dispatcher. Implements :class:`raftkv.server.blocking.reply_dispatcher.LeadershipView`."""

    def __init__(
        self,
        raft: RaftNode,
        machine: StateMachine,
        time: LeaderTime,
        ticker: Ticker,
        submit: Callable[[PendingRequest], None],
        request_s: float,
        header: Callable[[int], bytes],
        when_room: Callable[[Callable[[], None]], None],
    ) -> None:
        """``submit`` sends a write to the leader, from any node."""
        self._raft = raft
        self.monotonic = time.monotonic
        self._header = header
        self._submit = submit
        self._loop = loop = asyncio.get_running_loop()
        self.clients = BlockedClients(
            origin_name(raft.me.node_id, raft.me.boot_id),
            self._submit_group,
            lambda: ticker.tick(_forget),
            loop.call_later,
            time.monotonic,
            request_s=request_s,
        )
        machine.runner.authors.of_blocked = self.clients.client_id
        self.dispatcher = machine.blocked.listener = ReplyDispatcher(
            self.clients, machine, self, self._propose, loop.call_soon, when_room
        )

    def _submit_group(self, group: Group, done: Applied) -> None:
        self._submit(PendingGroup(group, [], 2, done))

    def _propose(self, group: Group, done: Applied) -> None:
        entry = self._header(GROUP_VERSIONS[group.kind]) + encode_group(group)
        self._raft.propose(entry, done)

    # ------------------------------------------------------------ events
    def attach(self, events: GroupEvents) -> None:
        events.link_changed.subscribe(self.on_link)
        events.messages.register(BLOCKING_MARK, self.dispatcher.on_message)
        # Other requests time out if a reply is lost, but a blocking command may wait forever.
        events.message_failed.subscribe(lambda: self._loop.call_soon(self.clients.resubmit_all))

    def apply_settings(self, settings: Settings) -> None:
        self.clients.request_s = settings.request_timeout_ms / 1000

    def step(self) -> None:
        """Run periodic housekeeping."""
        self.clients.step(self.term)
        self.dispatcher.step()

    def on_link(self, peer: str, up: bool) -> None:
        """Handle a change in the link to ``peer``. When the link comes up, resend the messages about blocked clients
        that may have been lost while it was down.
        """
        info = self._raft.links.info.get(peer)
        if up and info is not None:
            # Track the peer only once both links are up. Otherwise its silence would be taken to mean that it delivered
            # nothing.
            if self._raft.links.both_ways(peer):
                self.dispatcher.track_origin(origin_name(peer, info.boot_id))
            self.dispatcher.resend_deliveries(peer, of_all_origins=self._raft.can_send(peer, BLOCKING_MARK))
        if peer == self._raft.leader_id:
            self.clients.resubmit_all()

    # ------------------------------------------------------------ LeadershipView
    @property
    def term(self) -> int:
        return self._raft.replica.core.term

    @property
    def is_leader(self) -> bool:
        return self._raft.is_leader

    @property
    def has_caught_up(self) -> bool:
        return self.is_from_current_term(self._raft.replica.core.applied)

    def is_from_current_term(self, index: int) -> bool:
        core = self._raft.replica.core
        return core.log.term_at(index) == core.term

    def origin_state(self, origin: bytes) -> OriginState:
        raft = self._raft
        node = node_of(origin)
        if node == raft.me.node_id:
            return "reachable" if origin == self.clients.origin else "ended"
        if raft.links.both_ways(node) and raft.is_alive(node):
            return "reachable" if origin_name(node, raft.links.info[node].boot_id) == origin else "ended"
        return "ended" if raft.links.has_exited(node) or node not in raft.replica.core.other_members else "silent"

    def may_hear_from(self, origin: bytes) -> bool:
        node = node_of(origin)
        return origin == origin_name(node, self._raft.links.inbound_boot_id(node))

    def reachable_peers(self) -> list[str]:
        raft = self._raft
        peers = raft.replica.core.other_members
        return [peer for peer in peers if raft.can_send(peer, BLOCKING_MARK) and raft.is_alive(peer)]

    def send(self, node: str, data: bytes) -> bool:
        return self._raft.send_application(node, data, answers=True)

    def send_all(self, data: bytes) -> None:
        for node in self._raft.replica.core.other_members:
            self.send(node, data)


def origin_name(node: str, boot_id: str) -> bytes:
    """Return ``<node>/<boot id prefix>``, the name that identifies the node where a blocked client is connected. The
    name changes when the node restarts.
    """
    return f"{node}/{boot_id[:INCARNATION_DIGITS]}".encode()


def _forget(_result: object, _error: RaftKVError | None) -> None:
    return None
