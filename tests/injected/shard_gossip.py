"""Runs in a test's nodes before they start, and changes what they learn from other shards."""

from __future__ import annotations

from chaos.patches import inject


def ignore_updates():
    """Never look for forgotten moves in the gossip, as if it were slow to arrive."""
    from raftkv.server.shards.coordinator import Coordinator
    from raftkv.server.shards.gossip import Gossip

    async def idle(self):
        await self._replica.sleep(3600)

    inject(Gossip, "check_updates", idle)
    inject(Coordinator, "run", idle)
