"""Enforces a node's memory limit (:class:`MemoryBudget`). The leader adds evictions to its log entries.

Reads create no log entries, so the leader would not know which keys were read on other nodes. Ten times a second, each
member therefore reports its recently read keys and its memory limit to its peers. A lost report only makes the choice
of keys to evict slightly worse.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Annotated, Final

import msgspec

from raftkv.config import TIER_POLICY
from raftkv.consensus.node import RaftNode
from raftkv.errors import ProtocolError, RaftKVError
from raftkv.machine.memory import MemoryState
from raftkv.serialization import encode_msgpack
from raftkv.server.memory.budget import MAX_HEADROOM_BYTES, PROCESS_BYTES, RAM_BYTES_MIN, MemoryBudget
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.telemetry import Logger
from raftkv.server.writes import Preface, Proposer, Ticker

MEMORY_MARK: Final = b"M"
"""The type prefix of a memory report."""
ELEMENTS_PER_STEP: Final = 20_000
"""The number of elements of modified large values that are measured per step (ten times a second)."""
WARN_AGAIN_S: Final = 60.0
"""A warning is logged again only after its condition has been clear for this long."""
_WARNINGS: Final = {1: "memory is above memory_warning_threshold", 2: "memory is full: writes are refused"}


class _Report(msgspec.Struct, array_like=True):
    limit: Annotated[int, msgspec.Meta(ge=0)]
    revision: int
    """The sender's revision of the cluster settings. Its limit is ignored unless the revision matches ours."""
    reads: dict[int, tuple[list[bytes], bytes]]
    """The keys that the sender's clients have read recently, and their LFU counters, by database."""
    tiers: bool = False
    """Whether the sender moves values to disk at its limit, once the cluster version allows that."""
    is_full: bool = False
    """Whether the sender tiers, and holds more than its limit in memory that cannot move."""
    spare_bytes: Annotated[int, msgspec.Meta(ge=1)] = MAX_HEADROOM_BYTES
    """The RAM that one request may use on the sender."""


_decode = msgspec.msgpack.Decoder(_Report).decode


class MemoryManager(Component):
    """Enforces ``maxmemory`` on a node, and exchanges key access reports and limits with its peers.

    As the proposer's :class:`raftkv.server.writes.Governor`, it adds evictions to the leader's log entries and limits
    the entries in flight.
    """

    def __init__(
        self,
        budget: MemoryBudget,
        memory: MemoryState,
        raft: RaftNode,
        proposer: Proposer,
        ticker: Ticker,
        monotonic: Callable[[], float],
        log: Logger,
    ) -> None:
        self._budget = budget
        self._memory = memory
        self._raft = raft
        self._proposer = proposer
        self._ticker = ticker
        self._monotonic = monotonic
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._limits: dict[str, tuple[int, bool]] = {}
        """The limit of each reachable peer, and whether the peer is set to tier."""
        self._full_peers: set[str] = set()
        self._spare_bytes: dict[str, int] = {}
        """What each peer has last reported. One that is away counts too, because it will have to apply the log."""
        self._busy = False
        self._is_dormant = False
        """Whether the last step found no limit in force, and left nothing to undo or to log."""
        self._severity, self._severity_at = 0, 0.0
        self._announced: object = (0, "noeviction")
        self._failures_logged = 0
        memory.on_settings = self._on_settings

    def attach(self, events: GroupEvents) -> None:
        events.link_changed.subscribe(self._on_link)
        events.messages.register(MEMORY_MARK, self.on_message)

    @property
    def _now_ms(self) -> int:
        return int(1000 * self._monotonic())

    def _on_settings(self) -> None:
        self._is_dormant = False
        self._limits.clear()
        self._budget.set_peer_limits(())
        self._full_peers.clear()
        self._budget.peer_is_full = False
        self._budget.read_settings()
        self._proposer.governor = self
        self._schedule()

    def step(self) -> None:
        """Update the memory usage, send peers this node's limit and recently read keys, and log warnings. Called ten
        times a second.
        """
        if self._is_dormant and not self._governs:
            return
        self._work(ELEMENTS_PER_STEP)
        if self._budget.accounting_enabled:
            self._report()
        self._log_status()
        self._is_dormant = not (self._governs or self._severity)

    @property
    def _governs(self) -> bool:
        budget, memory = self._budget, self._memory
        is_limited = memory.full or memory.headroom is not None or memory.job_limits is not None
        return budget.accounting_enabled or budget.peer_is_full or is_limited

    def _schedule(self) -> None:
        self._loop.call_soon(self._work)

    def _work(self, effort: int = 0) -> None:
        """Measure the sizes of keys and start any eviction that is due, without waiting for a client write. This method
        reschedules itself until nothing is left to do.
        """
        budget = self._budget
        budget.refresh(self._now_ms, effort)
        self._proposer.governor = self if self._governs else None
        if self._busy:
            return
        if not budget.complete:
            self._busy = True
            self._loop.call_soon(self._continue, None, None)
        elif self._leads and budget.needs_entry(self._proposer.version):
            self._busy = True
            self._ticker.tick(self._continue)  # an empty log entry, to which the evictions are added

    def _continue(self, _result: object, error: RaftKVError | None) -> None:
        self._busy = False
        if error is None:
            self._schedule()

    # ------------------------------------------------------------ the leader
    @property
    def _leads(self) -> bool:
        """Whether this node is the leader and has applied all entries of earlier terms. Until then, the memory usage
        that this node measures is out of date.
        """
        core = self._raft.replica.core
        return core.is_leader and core.log.term_at(core.applied) == core.term

    def preface(self, entry_bytes: int) -> Preface | None:
        now_ms = self._now_ms
        if self._budget.skips_measuring(now_ms, entry_bytes) or not self._leads:
            return None
        return self._budget.directives(now_ms, entry_bytes, self._proposer.version)

    def allows(self, in_flight_bytes: int) -> bool:
        return self._budget.allows(in_flight_bytes)

    # ------------------------------------------------------------ peers
    def _report(self) -> None:
        budget = self._budget
        reads = {number: usage.ledger.take_reads() for number, usage in budget.usages.items() if usage.ledger}
        report = _Report(budget.own_limit, self._memory.revision, reads, bool(budget.tier_limit), budget.is_overfilled)
        report.spare_bytes = budget.spare_bytes
        spare = [self._spare_bytes.get(peer, MAX_HEADROOM_BYTES) for peer in self._raft.replica.core.other_members]
        budget.peer_spare_bytes = min(spare, default=MAX_HEADROOM_BYTES)
        data = MEMORY_MARK + encode_msgpack(report)
        for peer in list(self._raft.links.info):
            self._raft.send_application(peer, data)

    def on_message(self, peer: str, data: bytes) -> None:
        """Handle a peer's report of its memory limit and recently read keys. Raises ProtocolError if the report is
        malformed.
        """
        try:
            report = _decode(data[len(MEMORY_MARK) :])
        except msgspec.DecodeError as error:
            msg = f"memory report of {len(data)} bytes cannot be read ({error})"
            raise ProtocolError(msg) from error
        if report.revision == self._memory.revision:
            self._set_peer_limit(peer, report.limit, tiers=report.tiers, is_full=report.is_full)
            self._spare_bytes[peer] = report.spare_bytes
        else:
            self._set_peer_limit(peer, 0)
        for number, usage in self._budget.usages.items():
            if number in report.reads:
                usage.ledger.merge_reads(*report.reads[number])

    def _on_link(self, peer: str, up: bool) -> None:
        if not up:
            self._set_peer_limit(peer, 0)

    def _set_peer_limit(self, peer: str, limit: int, *, tiers: bool = False, is_full: bool = False) -> None:
        self._is_dormant = False
        budget = self._budget
        self._limits[peer] = limit, tiers
        budget.set_peer_limits(self._limits.values())
        self._full_peers = self._full_peers | {peer} if is_full else self._full_peers - {peer}
        budget.peer_is_full = bool(self._full_peers) and not budget.tiers

    # ------------------------------------------------------------ logging
    def _log_status(self) -> None:
        budget, now = self._budget, self._monotonic()
        limit, policy = budget.limit, budget.settings.maxmemory_policy
        if (limit, policy) != self._announced:
            self._announced = limit, policy
            given = b",".join(self._memory.settings).decode(errors="replace")
            self._log.info("memory limit", maxmemory=limit, policy=policy, by_config_set=given or "nothing")
            if policy == TIER_POLICY and not budget.own_limit:
                self._log.warning("maxmemory_policy tier moves nothing to disk until maxmemory is set")
            if limit and (needed := max(2 * limit + PROCESS_BYTES, RAM_BYTES_MIN)) > budget.available:
                self._log.warning(
                    "maxmemory leaves too little RAM for a snapshot under heavy writes, or for the largest requests",
                    maxmemory=limit,
                    available=budget.available,
                    needed=needed,
                )
        if budget.function_error and budget.function_failures != self._failures_logged:
            self._failures_logged = budget.function_failures
            self._log.warning(
                "eviction function failed", policy=policy, fallback=budget.policy, error=budget.function_error
            )
        severity = 2 if self._memory.full else int(budget.above_warning)
        if severity > self._severity:
            self._log.warning(_WARNINGS[severity], used_memory=budget.used, maxmemory=limit, policy=policy)
        if severity >= self._severity or now > self._severity_at + WARN_AGAIN_S:
            self._severity, self._severity_at = severity, now
