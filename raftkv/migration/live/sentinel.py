"""Detects that Sentinel may have replaced the master that an import follows.

Sentinel promotes a replica first and demotes the old master some ten to twenty seconds later. In between, the old
master takes no writes and looks like one whose writers have stopped. The only sign of the failover is that the promoted
replica has disconnected from the old master.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

DEMOTION_S: Final = 30.0
"""Upper bound on the demotion delay. Sentinel polls a server's role every 10 s and tolerates a wrong role for 8 s."""
_ONLINE: Final = re.compile(r"ip=([^,]+),port=([1-9]\d*),state=online")
"""Matches an online replica in INFO. Replicas with port 0, such as an import, cannot be promoted and do not match."""


class FailoverWatch:
    """Tracks the replicas of one server across its replies to INFO."""

    def __init__(self) -> None:
        self.monitored = False
        """Whether a Sentinel has announced itself in the replication stream."""
        self._online: set[str] = set()
        self._left_at: dict[str, float] = {}

    def suspicion(self, info: Mapping[str, str], now: float) -> str:
        """Return why clients may now be writing to another master, or an empty string if nothing suggests a
        failover.
        """
        matches = (_ONLINE.match(value) for name, value in info.items() if name.startswith("slave"))
        online = {f"{match[1]}:{match[2]}" for match in matches if match}
        left_at = self._left_at | dict.fromkeys(self._online, now)
        self._online = online
        self._left_at = {name: at for name, at in left_at.items() if name not in online and now - at < DEMOTION_S}
        if not (self.monitored and self._left_at and info.get("role") == "master"):
            return ""
        return (
            f"replica {min(self._left_at)} has disconnected from Redis, and Sentinel may have promoted it (up to "
            f"{DEMOTION_S:g} s)"
        )
