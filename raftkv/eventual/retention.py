"""Garbage-collects expired keys and tombstones, and limits how many of them are kept for an absent member.

Normally an expired key or tombstone (an *item*) is removed once it is causally stable: every member's clock has passed
the expiry time, or every member has received the delete. Until then, a member may have extended the TTL, or may be
incrementing the deleted counter. When the items kept for absent members exceed a memory budget, the node stops waiting
for those members, in two stages:

* *Excused.* A member can extend a TTL or increment a counter only if it has received the key. So items whose value was
  created after the member's last contact with any present member are removed. Older items are kept (*pinned*). Their
  total size is bounded by the data that existed when the member left, and none of the member's writes is lost.
* *Abandoned.* Pinned items are removed too, so the member's increments to those counters and its extensions of those
  TTLs are lost. This happens in two cases. Either the pinned items exceed the budget while ``maxmemory`` is nearly
  reached, or they have grown by more than the budget. They grow if the member never catches up but still has contact
  with some present member, because newer and newer items must then be pinned.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Literal, Protocol, TypeAlias

from raftkv.eventual.operations import FOREVER, EncodedOperation
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import stripe_of
from raftkv.eventual.timestamps import ms_of

EXPIRED_PER_STEP: Final = 50
"""The number of expired keys examined in one step, before clients are served again."""
TOMBSTONE_BYTES: Final = 700
GENERATION_BYTES: Final = 120
EXPIRED_BYTES: Final = 400
"""Estimated memory per item. ``EXPIRED_BYTES`` is in addition to the key and its value."""
MAXMEMORY_SHARE: Final = 8
"""The memory limit for tombstones and expired keys kept for absent members is at most ``maxmemory`` divided by this."""

Stage: TypeAlias = Literal["present", "awaited", "excused", "abandoned"]


class Progress(Protocol):
    """How far replication with one peer has got. Garbage collection uses this to decide which tombstones and expired
    keys are safe to remove.
    """

    up: bool
    clock_ms: int
    passed: int


@dataclass(slots=True)
class Presence:
    """Tracks whether one cluster member is present or absent, and whether the removal of tombstones and expired keys
    still waits for that member.
    """

    caught_up_s: float
    """When the member last reported that it had sent everything."""
    stage: Stage = "present"
    contact_ms: int = 0
    """An upper bound on the timestamps that the member has received from present members. 0 if unknown since
    startup.
    """


class Retention:
    """Decides when expired keys and tombstones are removed. Call :meth:`expire` and :meth:`collect` periodically."""

    def __init__(self, store: Store, budget_bytes: int, grace_s: float, away_s: float) -> None:
        self.members: dict[str, Presence] = {}
        self.on_stage: Callable[[str, Stage], None] = lambda _name, _stage: None
        self.maxmemory = 0
        self.free_bytes: int | None = None
        """Free bytes below ``maxmemory``; None without a limit."""
        self._store = store
        self._budget_bytes, self._grace_s, self._away_s = budget_bytes, grace_s, away_s
        self._started_ms = self._store.clock.peek_ms()
        self._generations: deque[tuple[int, int]] = deque()
        """The batches of tombstones that await garbage collection, as (backlog position that peers must reach before
        the batch is collected, batch number).
        """
        self._collectable = 0
        """The number of the newest batch of tombstones whose deletes have reached every member that is still waited
        for.
        """
        self._expired: OrderedDict[tuple[int, bytes], int] = OrderedDict()
        """Expired keys that are kept for absent members, and their sizes."""
        self._expired_bytes = 0
        self._review_keys = self._review_tombstones = 0
        """How many expired keys and tombstones kept for absent members must be rechecked, as a member's status has
        changed.
        """
        self._excused_ms = self._baseline_bytes = 0
        """The result of :meth:`_horizon_ms` when a member last entered the ``excused`` stage, and the memory of the
        items pinned as a result, from which their later growth is measured.
        """

    @property
    def budget_bytes(self) -> int:
        """The memory allowed for tombstones and expired keys kept for absent members: as configured, or less if
        ``maxmemory`` is small.
        """
        return min(self._budget_bytes, self.maxmemory // MAXMEMORY_SHARE or self._budget_bytes)

    @property
    def held_bytes(self) -> int:
        """The estimated memory of tombstones, and of expired keys that are kept for absent members."""
        waiting = len(self._store.tombstones) * TOMBSTONE_BYTES + len(self._generations) * GENERATION_BYTES
        return waiting + self._pinned_bytes

    @property
    def _pinned_bytes(self) -> int:
        return len(self._store.pinned) * TOMBSTONE_BYTES + self._expired_bytes

    # ------------------------------------------------------------ members
    def set_members(self, names: Iterable[str], now: float) -> None:
        """Set the cluster members that garbage collection of tombstones and expired keys must wait for.

        Anything that was kept only for a member missing from ``names`` can then be collected.
        """
        before, self.members = self.members, {name: self.members.get(name) or Presence(now) for name in names}
        if before.keys() - self.members.keys():
            self._review()

    def note_contact(self, name: str) -> None:
        """Record that a member is in contact now, and so may have received every write that this node has."""
        self.members[name].contact_ms = self._store.clock.peek_ms()

    def note_caught_up(self, name: str, clock_ms: int, absent: Mapping[str, int], now: float) -> Stage:
        """Record that member ``name`` has sent this node all its operations up to the time ``clock_ms``, and so counts
        as present. Return the member's previous :data:`Stage`, such as ``"present"``.

        ``absent`` maps each member that ``name`` is not connected to, to the time when the two were last in contact.
        """
        for other, presence in self.members.items():
            presence.contact_ms = max(presence.contact_ms, absent.get(other, clock_ms))
        before = self.members[name].stage
        self.members[name].caught_up_s = now
        self._enter(name, "present")
        return before

    def _enter(self, name: str, stage: Stage) -> None:
        if self.members[name].stage != stage:
            self.members[name].stage = stage
            if stage == "excused":
                self._excused_ms = self._horizon_ms()
            if stage != "awaited":
                self._review()
            self.on_stage(name, stage)

    def _review(self) -> None:
        self._review_keys, self._review_tombstones = len(self._expired), len(self._store.pinned)

    def _horizon_ms(self) -> int:
        """Return the time of the newest write that any absent member in the ``"excused"`` stage may have received, or 0
        if no member is in that stage.

        Such a member cannot have incremented a value or extended its TTL unless it had received the value. So garbage
        collection keeps a tombstone or expired key for that member only if the key's value was created by the returned
        time.
        """
        excused = [presence for presence in self.members.values() if presence.stage == "excused"]
        return max((presence.contact_ms or self._started_ms for presence in excused), default=0)

    def _update_stages(self, now: float) -> None:
        budget, pinned = self.budget_bytes, self._pinned_bytes
        if self._horizon_ms() <= self._excused_ms:
            self._baseline_bytes = pinned
        tight = self.free_bytes is not None and self.free_bytes < budget
        allowed = budget if tight else budget + self._baseline_bytes
        undecided = self._review_keys or any(presence.stage == "awaited" for presence in self.members.values())
        for name, presence in self.members.items():
            absent_s = now - presence.caught_up_s
            if presence.stage == "present" and absent_s >= self._grace_s:
                self._enter(name, "awaited")
            elif presence.stage == "awaited" and (self.held_bytes > budget or absent_s >= self._away_s):
                self._enter(name, "excused")
                undecided = True
            elif presence.stage == "excused" and pinned > allowed and not undecided:
                self._enter(name, "abandoned")

    # ------------------------------------------------------------ removing
    def expire(self, peers: Mapping[str, Progress], now: float, extra: int) -> tuple[list[EncodedOperation], bool]:
        """Delete expired keys, except those whose TTL another member may have extended without this node knowing yet.

        At most ``EXPIRED_PER_STEP + extra`` keys are examined. Return the delete operations to replicate, and whether
        more keys may be due.
        """
        for name, peer in peers.items():
            if peer.up:
                self.note_contact(name)
        self._update_stages(now)
        self._requeue(EXPIRED_PER_STEP)
        stages = {name: presence.stage for name, presence in self.members.items()}
        clocks = [peer.clock_ms for name, peer in peers.items() if stages[name] == "present"]
        horizon_ms = FOREVER if "awaited" in stages.values() else self._horizon_ms()
        removed, more = self._store.remove_due(
            min([self._store.clock.now_ms, *clocks]),
            EXPIRED_PER_STEP + extra,
            lambda number, key: horizon_ms > 0 and self._keep(number, key, horizon_ms),
        )
        return removed, more or bool(self._review_keys or self._review_tombstones)

    def _keep(self, number: int, key: bytes, horizon_ms: int) -> bool:
        """Decide whether to keep an expired key because an absent member may have extended its TTL. Return True if the
        key is kept.

        The absent member has received no write newer than ``horizon_ms``. So the key is kept only if its value may have
        existed by then.
        """
        view = self._store.views[number]
        self._expired_bytes -= self._expired.pop((number, key), 0)
        origins = view.read_entry(key, view.entries[stripe_of(key)].get(key)).identity
        if origins and ms_of(min(origins)) > horizon_ms:
            return False
        size = self._expired[number, key] = EXPIRED_BYTES + view.weigh(key, view.raw(key))
        self._expired_bytes += size
        return True

    def _requeue(self, limit: int) -> None:
        """Queue some of the items that were kept for absent members, so that garbage collection checks them again: at
        most ``limit`` expired keys and ``limit`` tombstones.
        """
        for _ in range(min(limit, self._review_keys, len(self._expired))):
            (number, key), size = self._expired.popitem(last=False)
            self._expired_bytes -= size
            self._store.views[number].requeue(key)
        self._store.unpin(min(limit, self._review_tombstones))
        self._review_keys = max(self._review_keys - limit, 0)
        self._review_tombstones = max(self._review_tombstones - limit, 0)

    def collect(
        self, peers: Mapping[str, Progress], head: int, publish: Callable[[list[EncodedOperation]], None]
    ) -> bool:
        """Remove a bounded number of tombstones whose deletes have reached every member that garbage collection waits
        for. Return True if more remain.

        ``head`` is the newest position of the replication backlog. Any operations that the removal produces are passed
        to ``publish``.
        """
        awaited = [peer for name, peer in peers.items() if self.members[name].stage in ("present", "awaited")]
        passed = min((peer.passed for peer in awaited), default=head)
        if generation := self._store.next_generation():
            self._generations.append((head, generation))
        while self._generations and self._generations[0][0] <= passed:
            self._collectable = self._generations.popleft()[1]
        cleared, more = self._store.collect(self._collectable, EXPIRED_PER_STEP, self._horizon_ms())
        if cleared:
            publish(cleared)
        return more
