"""When tools count a member as healthy, and the rule for restart permits that they share with the leader."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

SILENT_MS: Final = 1500
"""A member that has sent nothing for this long is unresponsive, although its link is open."""
LAG_MAX: Final = 1000
"""Replication lag, in log entries, above which a member is reported as lagging."""


def restart_refusal(node_id: str, voters: Collection[str], healthy: Collection[str], *, is_growing: bool) -> str:
    """Return why the running member ``node_id`` must not restart now, or an empty string if it may.

    ``healthy`` holds the members that respond and are up to date. ``is_growing`` says that more voters are expected.
    """
    others = [voter for voter in voters if voter != node_id]
    missing = [voter for voter in others if voter not in healthy]
    if 2 * (len(others) - len(missing)) > len(voters):
        return ""
    if missing:
        return f"the other voters would have no quorum, because these are down or behind: {', '.join(missing)}"
    # One or two voters lose their quorum in every restart, so waiting helps only if a third is on its way.
    return "the other voters would have no quorum until another member has been promoted" if is_growing else ""
