"""Tells every member which links the others have, since a leader cannot see a broken link between two followers."""

from __future__ import annotations

from collections.abc import Callable
from itertools import combinations
from typing import Final

from raftkv.consensus.node import RaftNode
from raftkv.server.runtime import Component, GroupEvents

LINKS_MARK: Final = b"L"
"""The type prefix of a report. The ids of the members that the sender hears follow, separated by spaces."""
CONNECTING_S: Final = 2.0
"""How long a member that has reached this node may take to reach the others. They redial within a second."""


class LinkReports(Component):
    """Sends this node's working links to its peers whenever they change, and keeps theirs."""

    def __init__(self, raft: RaftNode, monotonic: Callable[[], float]) -> None:
        self._raft = raft
        self._monotonic = monotonic
        self._sent: dict[str, list[str]] = {}
        self._links: dict[str, set[str]] = {}
        self._linked_at: dict[str, float] = {}
        raft.replica.autopilot.broken_links = lambda: self.broken(grace_s=0)

    def attach(self, events: GroupEvents) -> None:
        events.link_changed.subscribe(self._on_link)
        events.messages.register(LINKS_MARK, self._on_message)

    def _on_link(self, peer: str, _up: bool) -> None:
        self._sent.pop(peer, None)  # the report may be lost, or the peer a new process
        if not self._raft.links.linked(peer):
            self._links.pop(peer, None)
        self._linked_at[peer] = self._monotonic()

    def _on_message(self, peer: str, data: bytes) -> None:
        self._links[peer] = set(data[len(LINKS_MARK) :].decode(errors="replace").split())

    def _heard(self) -> list[str]:
        """A proxy may keep a connection open and pass nothing, so the peer's periodic reports must arrive too."""
        links, replica = self._raft.links, self._raft.replica
        peers = sorted(replica.core.other_members)
        return [peer for peer in peers if links.both_ways(peer) and not replica.placement.is_silent(peer)]

    def step(self) -> None:
        raft, heard = self._raft, self._heard()
        for peer in heard:
            if self._sent.get(peer) != heard and raft.send_application(peer, LINKS_MARK + " ".join(heard).encode()):
                self._sent[peer] = heard

    def broken(self, grace_s: float = CONNECTING_S) -> list[tuple[str, str]]:
        """Return the pairs of members without a working link, among this node and the peers that have been connected to
        it for ``grace_s``.
        """
        raft, before = self._raft, self._monotonic() - grace_s
        peers = filter(raft.links.connected, raft.replica.core.other_members)
        names = [raft.me.node_id, *(peer for peer in peers if self._linked_at.get(peer, before) <= before)]
        links = self._links | {raft.me.node_id: set(self._heard())}
        return [
            (a, b)
            for a, b in combinations(sorted(names), 2)
            if (a in links and b not in links[a]) or (b in links and a not in links[b])
        ]
