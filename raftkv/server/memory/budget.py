"""Tracks memory usage against the limit, and computes the control commands, such as evictions, that the leader adds to
the log (:mod:`raftkv.machine.memory`).

Redis evicts before each command. raftkv evicts before each log entry, and puts the eviction into that same entry, so
eviction costs no extra round trip or fsync. The memory that the entry's own commands may add is limited separately,
while the entry is applied (:mod:`raftkv.machine.growth`). This module uses neither the clock nor the network.

Linearizable and eventual databases each evict their own keys. Each kind is entitled to half of the memory available for
evictable keys, and may use whatever the other does not.

Under the policy ``tier`` nothing is evicted. Each node moves values to its own disk (:mod:`raftkv.server.tier`), so
writes are refused only when the memory that cannot move exceeds the limit, or the disk is full.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from random import Random
from typing import Final

from msgspec.structs import replace

from raftkv.branches.table import headers_of
from raftkv.commands.request_memory import beside_copies
from raftkv.config import LEARNED_POLICY, TIER_POLICY, Settings
from raftkv.config.policies import split_policy
from raftkv.fast import FORM
from raftkv.machine.batch import Group
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import ANY, EXPIRING, NONE, ceiling_group, evict_group, full_group, jobs_group, reclaim_group
from raftkv.server.memory.branch_room import branch_limits
from raftkv.server.memory.eviction import DrawKeys, EvictionSelector
from raftkv.server.memory.eviction_function import EvictionFunction
from raftkv.server.memory.limits import BASE_BYTES, effective_settings, tier_limit
from raftkv.store.cold import ColdStore
from raftkv.store.database.loads import REQUEST_SHARE
from raftkv.store.extensions import extension_bytes, reclaimable_bytes
from raftkv.store.index_builds import all_indexes, is_pending
from raftkv.store.jobs import JobLimits
from raftkv.store.keyspace import Database
from raftkv.store.slots import SLOTS
from raftkv.store.usage import KeyspaceUsage, MemoryUsage
from raftkv.util.setting_types import MemoryLimit
from raftkv.versions import GROWTH_CEILING, JOB_LIMITS, LATEST, MAXMEMORY, REQUEST_BUDGET, TIERING, VALUE_PIECES

BYTES_PER_STEP: Final = 512 * 1024
"""After ``maxmemory`` is lowered, each log entry evicts this many bytes more than were added, until usage is within the
limit.
"""
AHEAD_SHARE: Final = 256
AHEAD_BYTES_MAX: Final = 64 * 1024
"""An eviction frees at least min(limit / AHEAD_SHARE, AHEAD_BYTES_MAX), to spread its fixed cost over small entries."""
BYTES_PER_ELEMENT: Final = 16
"""Large values are re-measured gradually after they change: one of their elements for every this many bytes of
commands.
"""
SLACK_SHARE: Final = 64
SLACK_SHARE_EVICTING: Final = 8
SLACK_BYTES_MIN: Final = 256 * 1024
"""The minimum slack: how far usage may exceed ``maxmemory`` while an entry is applied. Otherwise the slack is limit /
SLACK_SHARE.

The leader writes the resulting ceiling (:mod:`raftkv.machine.growth`) to the log only when the logged one is off by
half the slack, so most entries carry no update. Evicting policies get more slack, because the next entry can choose
better victims.
"""
MAX_HEADROOM_BYTES: Final = 1 << 60
PROCESS_BYTES: Final = 128 * 1024 * 1024
"""The overhead of a busy node: BASE_BYTES, and a reserve for what no budget counts, such as the start of Lua's heap."""
RAM_BYTES_MIN: Final = 384 * 1024 * 1024
"""The least RAM in which a node is tested with full tables, full buffers and the largest requests at once."""
SPARE_SHARE_MIN: Final = 16
REQUEST_BYTES_MIN: Final = 24 * 1024 * 1024
"""However little RAM is left, a request may use 1 / SPARE_SHARE_MIN of it, and this much, beyond ``maxmemory``."""
SPARE_STEPS: Final = 64
SPARE_STEP_BYTES_MIN: Final = 16 * 1024 * 1024
TIER_BURST_SHARE: Final = 4
"""Under tiering, the entries in flight may add this fraction of the machine's memory, or ``maxmemory`` if that is more.
Values are spilled after each entry, so this ceiling only keeps a single entry from exhausting the machine.
"""
RECLAIMABLE_SHARE: Final = 4
"""While keys are evicted, old versions may take this fraction of the limit. Evicting a key with history adds a version,
so without a bound, eviction would empty the database and still free nothing.
"""
REBUILD_SHARE: Final = 4
"""An index that has fitted before may exceed the limit by this fraction, so that a full node can rebuild it."""
SEARCH_PAUSE_MS: Final = 1000
"""The pause after a search that found only protected keys, or keys shared with a branch. It is slow, and would fail again."""
LAST_SEARCH_FACTOR: Final = 16
"""A search among shared keys goes on this many times as long if writes would be refused after it."""
MEASURE_INTERVAL_MS: Final = 10
GROWTH_FACTOR_MAX: Final = 256
"""Far from the limit, entries are proposed without measuring for up to MEASURE_INTERVAL_MS, as long as no directive
would be due even if the data had grown by this many times the size of their commands.
"""
EXPIRY_AHEAD_MS: Final = 1000
MINUTE_MS: Final = 60_000


class MemoryBudget:
    """Tracks a node's memory usage against its ``maxmemory`` limit.

    ``views`` returns the eventual databases by number. If the limit is a percentage, it is a percentage of
    ``available`` bytes.
    """

    def __init__(
        self,
        own: Settings,
        machine: StateMachine,
        views: Callable[[], Mapping[int, Database]],
        available: int,
        rng: Random,
    ) -> None:
        self._own = own
        self._machine = machine
        self._views = views
        self._rng = rng
        self.available = available
        self.usages: dict[int, MemoryUsage] = {}
        """Usage by database number; empty while accounting is off."""
        self.used = self.peak = self.limit = 0
        self.eventual_used = 0
        """The part of :attr:`used` that is in eventual databases."""
        self.eventual_evicts = False
        """Whether this node may evict keys of eventual databases now. :mod:`raftkv.server.eventual.service` sets it."""
        self.complete = True
        """Whether :attr:`used` includes all keys."""
        self.cold_store: ColdStore | None = None
        self.engine_bytes = 0
        self.is_disk_full = False
        """The disk tier, the memory of its engine, and whether it refuses writes. :mod:`raftkv.server.tier` sets them."""
        self.resident_bytes = 0
        """The last measured size of the process."""
        self.cursor_bytes = 0
        """The memory of the cursors of queries (:mod:`raftkv.server.memory.cursors`)."""
        self.owed_bytes: Callable[[], int] = int
        """Estimates what indexes will take once they are back from their files (:mod:`raftkv.server.index_cache`)."""
        self.spillable_bytes = 0
        """The part of :attr:`used` that can move to the disk tier."""
        self.peer_tier_limit = 0
        """The lowest ``maxmemory`` among the peers that tier, or 0 if none does."""
        self.peer_is_full = False
        """Whether a peer that tiers reports :attr:`is_overfilled`. A node that does not tier cannot measure that."""
        self.peer_spare_bytes = MAX_HEADROOM_BYTES
        """The lowest :attr:`spare_bytes` among the peers."""
        self.on_settings: Callable[[], None] = lambda: None
        self.draw_keys: DrawKeys | None = None
        """Replaces the ledger's sampling, which follows key hashes and so differs between processes."""
        self.function: EvictionFunction | None = None
        self.function_failures = 0
        self._next_probe_ms = 0
        self._usage = KeyspaceUsage(rng, self._configure)
        self._indexed = False, False
        self._peer_limit = 0
        self._peers: Collection[tuple[int, bool]] = ()
        self._may_tier = False
        self._copied_page_bytes = 0
        """The pages of the values in branches. They may be shared here, while a peer that does not tier has copies."""
        self._now_ms = self._next_search_ms = 0
        self._freeing = 0
        """The bytes that proposed but not yet applied evictions will free."""
        self._backlog: int | None = None
        """The bytes above the limit that were deferred to later entries; None means the whole excess."""
        self._margin = self._measure_at_ms = self._grown = 0
        """How many bytes may be added before a directive can be due, until when, and the counted growth before them."""
        self._unmeasured_bytes = 0
        """The size of the entries since :meth:`directives` was last called."""
        self._newest_branch = 0, 0
        """The log index of the newest branch, and how many slots had been swept when it appeared."""
        self.read_settings()

    # ------------------------------------------------------------ settings
    def read_settings(self) -> None:
        """Load this node's settings, overridden by the cluster-wide values from CONFIG SET."""
        self.settings = settings = effective_settings(self._own, self._machine.memory.settings)
        self.own_limit = MemoryLimit.in_bytes(settings.maxmemory, self.available)
        self.tier_limit = tier_limit(settings, self.available)
        self._backlog, self._next_search_ms, self._margin = None, 0, 0
        self.set_peer_limit(self._peer_limit)
        name, self._built_in = split_policy(settings.maxmemory_policy)
        self.function = EvictionFunction(name, self._choose_policy) if name else None
        self._choose_policy()
        self.on_settings()

    def _choose_policy(self) -> None:
        """Set :attr:`policy`, the built-in policy in force. A function needs the samples and the counters of LFU."""
        self.function_failures += bool(self.function_error)
        self.policy = "allkeys-lfu" if self.function and not self.function_error else self._built_in
        for usage in self.usages.values():
            self._configure(usage)

    @property
    def function_error(self) -> str:
        """Why the fallback of an eviction function is in force, or empty."""
        return "" if self.function is None else self.function.error

    def set_peer_limit(self, peer_limit: int) -> None:
        """Record the lowest ``maxmemory`` among the peers that do not tier, or 0 if none has a limit.

        This node enforces the lower of that limit and its own, because every member must be able to hold all the data.
        """
        limit = min(filter(None, (self.own_limit, peer_limit)), default=0)
        if limit != self.limit:
            self._backlog, self._margin = None, 0
        self._peer_limit, self.limit = peer_limit, limit

    def set_peer_limits(self, peers: Collection[tuple[int, bool]]) -> None:
        """Record each peer's ``maxmemory``, and whether it is set to tier. Until the cluster version allows that, the
        policy ``tier`` means ``noeviction``.
        """
        self._peers = peers
        self._may_tier = may_tier = self._machine.cluster_version in TIERING
        self.set_peer_limit(min((size for size, tiers in peers if size and not (tiers and may_tier)), default=0))
        self.peer_tier_limit = min((size for size, tiers in peers if size and tiers and may_tier), default=0)

    @property
    def accounting_enabled(self) -> bool:
        """Whether key sizes and accesses are tracked. If not, commands pay nothing for memory accounting."""
        return bool(self.limit) or self.evicts

    @property
    def evicts(self) -> bool:
        return self.settings.maxmemory_policy not in {"noeviction", TIER_POLICY}

    @property
    def tiers(self) -> bool:
        """Whether this node moves values to disk when it uses more than :attr:`tier_limit`."""
        return self.tier_limit > 0 and self._machine.cluster_version in TIERING

    @property
    def pinned(self) -> int:
        """The part of :attr:`used` that cannot move to disk: all of it without tiering."""
        return self.used - self.spillable_bytes

    @property
    def is_overfilled(self) -> bool:
        """Whether this node tiers, and the memory that cannot move to disk exceeds its limit."""
        return self.tiers and self.complete and self.pinned > self.tier_limit

    @property
    def cold_bytes(self) -> int:
        """The packed size of the values that are only on disk."""
        if self.cold_store is None:
            return 0
        return self.cold_store.size - sum([usage.ledger.stubs_bytes for usage in self.usages.values()])

    @property
    def above_warning(self) -> bool:
        """Whether the usage that cannot move to disk exceeds ``memory_warning_threshold`` percent of the limit."""
        return 0 < self.limit * self.settings.memory_warning_threshold < 100 * self.pinned

    def _configure(self, usage: MemoryUsage) -> None:
        ledger, settings = usage.ledger, self.settings
        ledger.by_frequency = self.policy.endswith("lfu")
        ledger.log_factor, ledger.decay_ms = settings.lfu_log_factor, settings.lfu_decay_time * MINUTE_MS

    # ------------------------------------------------------------ accounting
    def refresh(self, now_ms: int, effort: int = 0) -> None:
        """Bring :attr:`used` up to date, and use ``now_ms`` as the time of subsequent key accesses."""
        if self._peers and self._may_tier != (self._machine.cluster_version in TIERING):
            self.set_peer_limits(self._peers)
        usage, tiers, self._now_ms = self._usage, self.tiers, now_ms
        pages = tiers and self._machine.cluster_version in VALUE_PIECES  # earlier snapshots take each value whole
        if (tiers, pages) != self._indexed or not self.accounting_enabled:
            self._indexed = tiers, pages
            usage.stop()
        if self.accounting_enabled:
            databases = self._machine.keyspace.with_views(self._views())
            learns = self.settings.maxmemory_policy == LEARNED_POLICY
            usage.pager = self.cold_store.pager if pages and self.cold_store is not None else None
            usage.refresh(databases, now_ms, effort, spills=tiers, pages=pages, learns=learns)
        self.usages, self.complete = usage.databases, usage.complete
        self.used, self.eventual_used, self.spillable_bytes = usage.used, usage.eventual_used, usage.spillable_bytes
        if self.usages and self._machine.keyspace.extensions:
            self.used += extension_bytes(self._machine.keyspace)
        if self.usages:
            self.used += self.cursor_bytes
            if not (tiers or self.evicts):  # these can make room later, and an estimate must not cost keys
                self.used += self.owed_bytes()
        if self.cold_store is not None and self.usages:
            self.used += self.cold_store.memory + self.engine_bytes
            self.spillable_bytes += self.cold_store.pager.unwritten_bytes
        if self._has_untiered_peer:
            self._copied_page_bytes = sum([one.paged_bytes for one in self.usages.values() if one.database.is_copy])
        self.peak = max(self.peak, self.used)
        if self.function is not None:
            self.function.update(self._machine.keyspace.library.functions, now_ms)
            self._probe(self.function.exhausted)

    def _probe(self, exhausted: set[bool]) -> None:
        """Search again, after a pause, where only protected keys were found. Until then, nothing there is evictable."""
        if not exhausted:
            self._next_probe_ms = self._now_ms + SEARCH_PAUSE_MS
        elif self.used + self.slack // 2 < self.limit:
            exhausted.clear()
        elif self._now_ms >= self._next_probe_ms:
            self._next_probe_ms = self._now_ms + SEARCH_PAUSE_MS
            for eventual in sorted(exhausted):
                exhausted.remove(eventual)
                victims = self.victims(eventual=eventual)
                victims.choose(1)
                victims.release()

    def _policy_for(self, *, eventual: bool) -> str:
        return "noeviction" if self.function is not None and eventual in self.function.exhausted else self.policy

    def count_evicted(self, keys: int) -> None:
        """Add ``keys`` to the ``evicted_keys`` statistic, for evictions that did not go through the Raft log."""
        self._machine.memory.evicted_keys += keys

    # ------------------------------------------------------------ sharing the limit
    @property
    def slack(self) -> int:
        """The number of bytes by which memory usage may exceed ``maxmemory`` while eviction catches up. If usage is
        higher still, keys are evicted or writes are refused immediately.
        """
        return max(self.limit // (SLACK_SHARE_EVICTING if self.evicts else SLACK_SHARE), SLACK_BYTES_MIN)

    @property
    def spare_bytes(self) -> int:
        """The RAM that one request may use beyond ``maxmemory`` (:mod:`raftkv.commands.request_memory`).

        It shrinks by whatever else the process holds, so that the limits which follow from it do not add up.
        """
        excess = max(self.pinned - (self.tier_limit or self.limit), 0)
        # With a margin, because the same tables may take more when the log is replayed.
        excess += max(self.resident_bytes - self.used - BASE_BYTES, 0) * (5 if self.limit else 4) // 4
        excess -= excess % max(self.available // SPARE_STEPS, SPARE_STEP_BYTES_MIN)  # so that it seldom changes
        return self._spare_after(excess)

    def is_process_above_limit(self, resident_bytes: int) -> bool:
        """Return whether a process of this size has used more of the spare RAM than branches would leave."""
        return 0 < self.own_limit < resident_bytes - BASE_BYTES - beside_copies(self._spare_after(0))

    def has_ram_for_copy(self, resident_bytes: int) -> bool:
        """Return whether a second copy of the data fits beside a process of this size."""
        data_bytes = self.used if self.accounting_enabled else resident_bytes - BASE_BYTES
        return resident_bytes + data_bytes <= self.available

    @property
    def _least_spare_bytes(self) -> int:
        return min(self.spare_bytes, self.peer_spare_bytes)

    @property
    def taken_bytes(self) -> int:
        """How far :attr:`spare_bytes` has shrunk, less what is free under ``maxmemory``. It is 0 without a limit."""
        free = max(self.own_limit - self.used, 0)
        free -= free % SPARE_STEP_BYTES_MIN
        return max(self._spare_after(0) - self.spare_bytes - free, 0) if self.own_limit else 0

    def _spare_after(self, excess: int) -> int:
        left = self.available - (self.tier_limit or self.limit) - PROCESS_BYTES - excess
        return max(left, self.available // SPARE_SHARE_MIN, REQUEST_BYTES_MIN)

    @property
    def min_eviction_bytes(self) -> int:
        """The minimum number of bytes that an eviction frees."""
        return min(self.limit // AHEAD_SHARE, AHEAD_BYTES_MAX)

    @property
    def _above(self) -> int:
        if not self.tiers:
            return self.used - self._freeing - self.limit
        limit = min(self.tier_limit, self.peer_tier_limit or self.tier_limit)
        above = self.used - self.tier_limit if self.is_disk_full else self.pinned - limit
        return max(above, -self._peer_room)

    @property
    def _has_untiered_peer(self) -> bool:
        return self.tiers and self._peer_limit > 0

    @property
    def _peer_room(self) -> int:
        """About how many more bytes fit on the peers that hold all values in memory, while this node tiers."""
        if not self._peer_limit:
            return MAX_HEADROOM_BYTES
        return self._peer_limit - (self.used - self.engine_bytes + self.cold_bytes + self._copied_page_bytes)

    @property
    def free_bytes(self) -> int | None:
        """How many more bytes of data fit, or None if that is unlimited or depends on what can be evicted or spilled."""
        if self.tiers:
            return self._peer_room if self._peer_limit else None
        return self.limit - self.used if self.limit and not self.evicts else None

    def _evictable(self, *, eventual: bool) -> int:
        """Return the bytes that eviction could free in the eventual databases if ``eventual``, and otherwise in the
        linearizable ones.

        Under a ``volatile-*`` policy, keys with a TTL are assumed to have the average size.
        """
        if not (self.limit and self.evicts) or (eventual and not (self.eventual_evicts and self.complete)):
            return 0
        if self._policy_for(eventual=eventual) == "noeviction":
            return 0
        expiring, total = self.policy.startswith("volatile"), 0
        for usage in self.usages.values():
            database = usage.database
            if database.size and database.evictable and database.eventual == eventual:
                total += usage.used * database.expires_count // database.size if expiring else usage.used
        return total if eventual else max(total - self._freeing, 0)

    def _above_share(self, *, eventual: bool) -> int:
        """Return by how many bytes one kind of database exceeds its share of memory: the eventual databases if
        ``eventual``, otherwise the linearizable ones.

        Only evictable keys count. Each kind's share is half of the memory available for such keys.
        """
        own, other = self._evictable(eventual=eventual), self._evictable(eventual=not eventual)
        return max(own - max(own + other - self._above, 0) // 2, 0)

    @property
    def eventual_can_evict(self) -> bool:
        """Whether eventual databases hold a key that this node may evict."""
        return self.eventual_used > 0 and self._evictable(eventual=True) > 0

    @property
    def eventual_excess(self) -> int:
        """The bytes that the eventually consistent databases must evict because memory use is above ``maxmemory``."""
        return min(self._above, self._above_share(eventual=True)) if self._above > 0 else 0

    @property
    def eventual_headroom(self) -> int:
        """The bytes that eventual databases may still add under ``maxmemory``. If the result is negative, writes to
        these databases are rejected.

        If the eventual databases have no key to evict, they may exceed the limit slightly. This allowance gives the
        leader time to evict keys from the linearizable databases.
        """
        if self.eventual_can_evict:
            # With a function, only a search shows whether eviction can keep up, so the excess needs a bound.
            bound = MAX_HEADROOM_BYTES if self.function is None else self.limit + self.slack - self.used
            return min(max(self.limit - self.used, 0), bound) + self.slack
        if self.tiers:
            return -self._above
        grace = self.limit // 16 if self.evicts and not self._machine.memory.full else 0
        room = self.limit + grace - self.used
        if grace and self._above <= self._evictable(eventual=False):  # a burst there may use more than the allowance
            return max(room, grace - self.eventual_used)
        return room

    @property
    def excess(self) -> int:
        """The bytes that must still be evicted from the linearizable databases to get under ``maxmemory``. Evictions
        that are proposed but not yet applied count as done.
        """
        if not self.limit or self._above <= 0:
            return 0
        if not self.eventual_can_evict:
            return self._above
        return max(min(self._above, self._above_share(eventual=False)), self._above - self.eventual_used)

    @property
    def _reclaimable(self) -> int:
        """The bytes that extensions must free before any key is evicted."""
        if not self.evicts:
            return 0
        return max(reclaimable_bytes(self._machine.keyspace) - self.limit // RECLAIMABLE_SHARE, 0)

    # ------------------------------------------------------------ background jobs
    @property
    def _job_room(self) -> int:
        """The bytes that background jobs may still add, once everything possible is evicted or spilled."""
        if self.peer_is_full:
            return 0
        return self.slack - self._above + self._evictable(eventual=False) if self.limit else MAX_HEADROOM_BYTES

    def may_build(self, is_new: bool) -> bool:
        """Return whether this node has the memory to continue an index build. A new index is not yet known to fit."""
        self.refresh(self._now_ms)
        return self._job_room + (0 if is_new else self.limit // REBUILD_SHARE) > 0 or not self.limit

    @property
    def can_resume_jobs(self) -> bool:
        """Whether the leader should propose a log entry, because paused jobs have memory again."""
        logged = self._machine.memory.job_limits
        return logged is not None and logged.is_paused and self._job_room > 0

    def _renew_job_limits(self, version: int) -> list[Group]:
        """Return a control command with new limits for background jobs, unless the logged ones are close enough."""
        keyspace, logged, room = self._machine.keyspace, self._machine.memory.job_limits, self._job_room
        if not (self.limit or self.peer_is_full):
            return [] if logged is None else [jobs_group(None)]
        if logged is not None and not self.complete:
            return []
        admitted, allowed = [], room
        for number, index in all_indexes(keyspace):
            if index.build is None or not (logged is None or index.is_paused or is_pending(keyspace, number, index)):
                admitted.append((number, index.fingerprint))
            else:
                allowed += index.memory
        limits = JobLimits(
            room <= 0,
            tuple(admitted),
            max(0, min(allowed, self.limit + self.slack, MAX_HEADROOM_BYTES)),
            min(self.tier_limit + self.available // REQUEST_SHARE, MAX_HEADROOM_BYTES) if self.tiers else 0,
        )
        if version in REQUEST_BUDGET:
            limits = replace(
                limits,
                request_bytes_max=self._least_spare_bytes,
                branch_index=self._reserved_branch_index(logged),
                has_untiered_member=self._has_untiered_peer,
            )
            if self.evicts and self.limit:
                free = self.limit - self.used + self._reclaimable + self._above_share(eventual=True)
                unbranchable, are_full = branch_limits(self.limit, free, self.usages, self.victims())
                limits = replace(limits, unbranchable=unbranchable, are_branches_full=are_full)
        if (
            logged is not None
            and replace(logged, pending_bytes_max=limits.pending_bytes_max) == limits
            and 2 * abs(logged.pending_bytes_max - limits.pending_bytes_max) <= self.slack
        ):
            return []
        return [jobs_group(limits)]

    def _reserved_branch_index(self, logged: JobLimits | None) -> int:
        """Return the newest branch whose parent may copy its data uncharged (:mod:`raftkv.branches.copies`)."""
        if not (headers := headers_of(self._machine.keyspace)):
            return 0
        newest, swept, spare = headers[-1].index, self._usage.swept_slots, self._least_spare_bytes
        if newest != self._newest_branch[0] or swept < self._newest_branch[1]:
            self._newest_branch = newest, swept
        # Until all slots are swept again, each older branch may keep a version of the data that `used` lacks.
        versions = 1 if swept >= self._newest_branch[1] + SLOTS else len(headers)
        limit, used = self.tier_limit or self.limit, self.used
        if self._has_untiered_peer:
            limit, used = self._peer_limit, self._peer_limit - self._peer_room
        if len(headers) == 1 or versions * used <= limit + spare - beside_copies(spare) - used:
            return newest
        if versions == 1 and used <= limit + self.slack:
            return newest
        return 0 if logged is None else logged.branch_index

    # ------------------------------------------------------------ the leader
    @property
    def _may_search(self) -> bool:
        return self._now_ms >= self._next_search_ms or not self._machine.keyspace.sharing_databases

    @property
    def is_due(self) -> bool:
        """Whether the leader should propose a log entry that evicts keys, or that sets or clears the out-of-memory
        flag.
        """
        if not self.complete:
            return False
        if not self._machine.memory.full:
            return bool(self.excess) or self.peer_is_full
        if not self.excess:
            return not (self.peer_is_full or self._usage.lacks_shared_data)
        return self._reclaimable > 0 or (self._may_search and self.victims().possible)

    def needs_entry(self, version: int) -> bool:
        """Return whether the leader should propose an entry of this cluster version only for its :meth:`directives`."""
        return version in MAXMEMORY and (self.is_due or self.can_resume_jobs)

    def allows(self, in_flight_bytes: int) -> bool:
        """Return whether there is enough free memory to propose another entry while ``in_flight_bytes`` of commands are
        proposed but not applied.

        Measured usage does not include those commands yet, and small keys take several times the size of the commands
        that create them.
        """
        if in_flight_bytes and self._machine.keyspace.copy_meter is not None and self._may_expiry_fill_ram():
            return False
        if in_flight_bytes and self.function is not None:
            self.refresh(self._now_ms)
            if 0 < self.limit < self.used + self.slack:  # an entry in flight could turn a victim into a protected key
                return False
        growth = 8 if FORM == "c" else 16  # small containers take twice the memory in Python
        return not self.limit or growth * in_flight_bytes < max(self.limit - self.used, self.limit // 16)

    def _may_expiry_fill_ram(self) -> bool:
        """Return whether the branches that soon remove expired keys may copy more than the RAM holds."""
        keyspace, soon_ms = self._machine.keyspace, self._now_ms + EXPIRY_AHEAD_MS
        due = [keyspace.databases[header.database].next_expiry_ms for header in headers_of(keyspace)]
        copies = sum([at_ms is not None and at_ms <= soon_ms for at_ms in due])
        return copies * self.used > max(self.limit - self.used, 0) + beside_copies(self._least_spare_bytes)

    def skips_measuring(self, now_ms: int, entry_bytes: int) -> bool:
        """Return whether the next log entry needs no call of :meth:`directives`, which costs as much as fifty writes."""
        if self._margin <= 0 or now_ms >= self._measure_at_ms or self.peer_is_full:
            return False
        keyspace, growth = self._machine.keyspace, self._machine.runner.growth
        if self._margin <= GROWTH_FACTOR_MAX * (self._unmeasured_bytes + entry_bytes + abs(growth.grown - self._grown)):
            return False
        if keyspace.extensions or all_indexes(keyspace) or self._views():  # these grow in other ways
            return False
        self._unmeasured_bytes += entry_bytes
        return True

    def directives(
        self, now_ms: int, entry_bytes: int, version: int = LATEST
    ) -> tuple[list[Group], Callable[[], None]] | None:
        """Return the memory control commands (:mod:`raftkv.machine.memory`), such as evictions, to put first in the
        next log entry, or None if there are none.

        The commands come with a callback, which the caller must call once the entry has been applied or has failed.
        ``version`` is the cluster version of that entry.
        """
        if version not in MAXMEMORY:
            return None
        self.refresh(now_ms, (self._unmeasured_bytes + entry_bytes) // BYTES_PER_ELEMENT)
        self._margin = self._unmeasured_bytes = 0
        groups, victims = self._plan_evictions() if self.complete else ([], None)
        groups += self._renew_ceiling(version, self._machine.memory.full or full_group(full=True) in groups)
        if version in JOB_LIMITS:
            groups += self._renew_job_limits(version)
        if groups or self.tiers or self._machine.memory.full or not self.complete:
            self._margin = 0
        self._margin -= GROWTH_FACTOR_MAX * entry_bytes
        self._measure_at_ms, self._grown = now_ms + MEASURE_INTERVAL_MS, self._machine.runner.growth.grown
        return (groups, partial(self._done, victims)) if groups else None

    def _plan_evictions(self) -> tuple[list[Group], EvictionSelector | None]:
        if self._freeing and reclaimable_bytes(self._machine.keyspace):
            return [], None  # with old versions, only applying an eviction shows what it frees
        memory, excess = self._machine.memory, self.excess
        wanted = min(excess, BYTES_PER_STEP + (0 if self._backlog is None else max(excess - self._backlog, 0)))
        self._backlog = excess - wanted
        if not (wanted or memory.full or self.peer_is_full):
            return [], None
        victims = self.victims()
        victims.shared_pool_max *= 1 if memory.full else LAST_SEARCH_FACTOR
        groups = []
        if wanted:
            target = max(wanted, self.min_eviction_bytes)
            if reclaimed := min(target, self._reclaimable):
                groups.append(reclaim_group(reclaimed))
                victims.freed += reclaimed
            if self._may_search:
                failures = self.function_failures
                victims.choose(target)
                if self.function_failures != failures:  # the fallback takes over within this entry
                    victims.release()
                    victims = self.victims()
                    victims.freed = reclaimed
                    victims.choose(target)
                if not victims.freed:
                    self._next_search_ms = self._now_ms + SEARCH_PAUSE_MS
        groups += [evict_group(n, keys, memory.revision, expiring=victims.expiring) for n, keys in victims.keys.items()]
        full = victims.freed < wanted and not (self.eventual_can_evict and self._above <= self.eventual_used)
        full |= self.peer_is_full or (memory.full and self._usage.lacks_shared_data)
        if full != memory.full:
            groups.append(full_group(full=full))
        self._freeing += victims.freed
        return groups, victims

    def _renew_ceiling(self, version: int, is_full: bool) -> list[Group]:
        """Return a control command for the log that updates the growth ceiling, or an empty list if the ceiling in
        effect is still close to the right value.

        The *growth ceiling* limits how many bytes commands may add while log entries are applied
        (:mod:`raftkv.machine.growth`). It is computed from the free memory. Until the sizes of all keys have been
        measured, the free memory is overestimated, so the ceiling is too high.
        """
        memory, policy = self._machine.memory, self.settings.maxmemory_policy
        headroom = memory.headroom
        if headroom is not None and self.limit and self._usage.lacks_shared_data:
            return []
        if not self.limit or version not in GROWTH_CEILING:
            return [] if headroom is None else [ceiling_group(memory.revision, None)]
        # Apply cannot ask a function which keys it protects, because its arguments differ between replicas.
        evictable = NONE if self.function or not self.evicts else EXPIRING if policy.startswith("volatile") else ANY
        slack, spare = self.slack, self._least_spare_bytes
        has_branches = version in REQUEST_BUDGET and self._machine.keyspace.sharing_databases > 0
        if self.tiers and not self.is_disk_full:
            room = min(max(self.tier_limit, self.available // TIER_BURST_SHARE), max(self._peer_room, 0))
            if has_branches:  # their parents may copy all values that are in memory
                room = min(room, max(spare - self.tier_limit, beside_copies(spare)) // 2)
            slack = max(slack, room // SLACK_SHARE_EVICTING)
        else:
            room = max(self._above_share(eventual=True) - self._above, 0)
        if is_full and version in REQUEST_BUDGET and (4 * self._above > spare or (has_branches and self._above > 0)):
            room = -self._above  # scripts and some commands run on a full node, and must learn what RAM is left
        room = min(room + slack, MAX_HEADROOM_BYTES)
        if headroom is not None and evictable == memory.evictable and 2 * abs(headroom - room) <= slack:
            self._margin = min(slack // 2 - abs(headroom - room), self.limit - self.used)
            return []
        return [ceiling_group(memory.revision, self._machine.runner.growth.grown + room, evictable)]

    def victims(self, *, eventual: bool = False) -> EvictionSelector:
        """Start a new selection of keys to evict: from the eventual databases if ``eventual``, and otherwise from the
        linearizable ones.
        """
        usages = {number: usage for number, usage in self.usages.items() if usage.database.eventual == eventual}
        policy, function = self._policy_for(eventual=eventual), None if self.function_error else self.function
        return EvictionSelector(usages, policy, self.settings.maxmemory_samples, self._rng, self.draw_keys, function)

    def _done(self, victims: EvictionSelector | None) -> None:
        if victims is not None:
            self._freeing -= victims.freed
            victims.release()
