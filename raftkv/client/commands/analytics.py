# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Key analytics and the health check."""

from __future__ import annotations

import json
from typing import Any

from raftkv.client.commands.caller import Caller, T, optional
from raftkv.client.conversion import Word, report


class AnalyticsCommands(Caller[T]):
    """Commands that report how the keys of the selected database are used, and whether the node is healthy."""

    def hotkeys(self, count: int | None = None) -> dict[str, Any]:
        """Report the most used keys of the last five minutes."""
        return self._call("HOTKEYS", *optional(count), shape=report)

    def analyze(self, key: Word) -> dict[str, Any]:
        """Report a key's read and write counts and access times."""
        return self._call("ANALYZE", key, shape=report)

    def suggest_ttl(self, key: Word) -> dict[str, Any]:
        """Suggest a TTL that suits the key's access pattern."""
        return self._call("SUGGEST-TTL", key, shape=report)

    def anomalies(self) -> dict[str, Any]:
        """Report unusual traffic in the last minute."""
        return self._call("ANOMALIES", shape=report)

    def health(self) -> dict[str, Any]:
        """Return the serving node's ``status`` (healthy, degraded or unavailable) and its ``problems``."""
        return self._call("HEALTH", shape=json.loads)
