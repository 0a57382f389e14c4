"""Announces failovers to clients that discover the leader as they would a Sentinel master."""

from __future__ import annotations

from collections.abc import Callable

from raftkv.server.runtime import Component, GroupEvents


class FailoverAnnouncer(Component):
    """Calls ``announce(old, new)`` when the address at which clients reach the leader changes.

    The first leader that this node learns of is not announced, because that is not a failover.
    """

    def __init__(self, client_address: Callable[[str], str], announce: Callable[[str, str], None]) -> None:
        self._client_address = client_address
        self._announce = announce
        self._address = ""
        """The client address of the last known leader."""

    def attach(self, events: GroupEvents) -> None:
        events.leader_changed.subscribe(self._on_leader_change)

    def _on_leader_change(self, leader: str) -> None:
        address = self._client_address(leader)
        if address and address != self._address:
            if self._address:
                self._announce(self._address, address)
            self._address = address
