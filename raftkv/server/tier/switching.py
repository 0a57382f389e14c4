"""Checks with every member that a change of the memory settings can turn tiering on or off."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

from persistence.tier import is_available
from raftkv.config import TIER_POLICY, Settings
from raftkv.consensus.node import RaftNode
from raftkv.errors import CommandError, NoLeaderError, RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.machine.required_versions import TIERING
from raftkv.server.client_state import completed
from raftkv.server.disk import MISSING_PACKAGE
from raftkv.server.memory import MemoryBudget, effective_settings, tier_limit
from raftkv.server.telemetry import human_bytes
from raftkv.server.tier.loading import loaded_size
from raftkv.server.tier.service import TierService
from raftkv.server.writes import ClusterVersion, PeerCalls
from raftkv.util.setting_types import MemoryLimit


class TierSwitch:
    """Refuses memory settings under which a member would run out of memory or evict much of the data.

    Each member runs the check itself, because packages, directories and limits differ between members.
    """

    def __init__(
        self,
        service: TierService,
        budget: MemoryBudget,
        machine: StateMachine,
        raft: RaftNode,
        calls: PeerCalls,
        versions: ClusterVersion,
    ) -> None:
        self._service = service
        self._budget = budget
        self._machine = machine
        self._raft = raft
        self._calls = calls
        self._versions = versions
        self._serving: set[asyncio.Task[None]] = set()
        calls.check_memory_settings = self._serve

    def _after(self, values: Mapping[str, str]) -> Settings:
        changes = {name.encode(): value.encode() for name, value in values.items()}
        return effective_settings(self._service.storage.settings, self._machine.memory.settings | changes)

    async def check(self, values: dict[str, str]) -> None:
        """Raise CommandError unless every member can follow these new cluster-wide settings."""
        budget, after = self._budget, self._after(values)
        if self._versions.current < TIERING.version:
            if values.get("maxmemory_policy") == TIER_POLICY:
                raise self._versions.refusal(TIERING)
            return
        tiers = bool(tier_limit(after, budget.available))
        new_policy = after.maxmemory_policy == TIER_POLICY != budget.settings.maxmemory_policy
        concerns_peers = budget.peer_tier_limit and not tiers and values.keys() & {"maxmemory", "maxmemory_policy"}
        if tiers == bool(budget.tier_limit) and not (new_policy or concerns_peers):
            return
        peers = sorted(set(self._raft.replica.membership.latest.ids) - {self._raft.me.node_id})
        found = await asyncio.gather(self._objection(values), *(self._ask(peer, values) for peer in peers))
        if any(found):
            raise CommandError(f"CONFIG SET failed, and nothing was changed: {'; '.join(filter(None, found))}")

    async def _ask(self, peer: str, values: dict[str, str]) -> str:
        try:
            await completed(partial(self._calls.call, peer, "memory", 0, settings=values))
        except NoLeaderError as error:
            return f"{error.message}, and every member must be checked: start {peer} or remove it"
        except RaftKVError as error:
            return error.message
        return ""

    def _serve(self, values: dict[str, str], done: Callable[[RaftKVError | None], None]) -> None:
        async def respond() -> None:
            objection = await self._objection(values)
            done(CommandError(objection) if objection else None)

        task = asyncio.create_task(respond())
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    async def _objection(self, values: dict[str, str]) -> str:
        """Return why this node cannot follow the new settings, or an empty string."""
        me, budget, after = self._raft.me.node_id, self._budget, self._after(values)
        if after.maxmemory_policy == TIER_POLICY and not is_available():
            return f"{MISSING_PACKAGE}, which {me} lacks"
        if limit := tier_limit(after, budget.available):
            try:
                await self._service.prepare(limit)
            except (ImportError, OSError) as error:
                return f"{me} cannot open its disk tier: {getattr(error, 'strerror', None) or error}"
            return ""
        store = self._service.store
        if store is None or (store.is_empty and not budget.tiers):
            return ""
        needed = budget.used - budget.engine_bytes + await loaded_size(self._machine)
        limit = MemoryLimit.in_bytes(after.maxmemory, budget.available)
        if needed <= min(limit or budget.available, budget.available):
            return ""
        start = f"without tiering the data needs about {human_bytes(needed)} of memory, but {me} has"
        if 0 < limit <= budget.available:
            return f"{start} a maxmemory of {human_bytes(limit)}: raise it or delete keys"
        return f"{start} only {human_bytes(budget.available)}: delete keys"
