"""Runs a node's state digest comparisons, and reports diverged replicas and bad values.

A *bad value* is a key's value that cannot be digested or written to a snapshot, because a bug has corrupted it. Log
entries are still applied and digests are still compared. Snapshots, however, fail with an error until the key is
deleted, because a snapshot that left the key out would silently lose data. If only this replica's pages are damaged,
it stops serving and is repaired instead.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Literal, TypeAlias

from raftkv.consensus.repair.verification import Outcome, describe
from raftkv.consensus.replica import Replica
from raftkv.consensus.snapshots.fork import ForkedDigester
from raftkv.errors import BadValue, BadValuesError, CommandError, NodeStoppedError
from raftkv.machine.full_digest import full_digest
from raftkv.machine.machine import StateMachine
from raftkv.replicator import Report
from raftkv.server.runtime import Component, GroupEvents
from raftkv.store.paged_table import DamagedPagesError

Finder: TypeAlias = Literal["digest", "snapshot"]

_DAMAGED_PAGES: Final = BadValue.of(0, b"", DamagedPagesError()).error
_EVENTS: Final[Mapping[Outcome, str]] = {
    "diverged": "this replica has diverged from the majority; it is repaired from a snapshot",
    "other_diverged": "another replica has diverged from the majority; it repairs itself",
    "no_majority": "the replicas have diverged and no majority agrees; start missing voters, or choose with RAFT.REPAIR",
}


class Integrity(Component):
    """Lets this node compare its state digest with the other replicas' digests.

    It also tracks the problems found, for logs, status and metrics: diverged replicas, and values that cannot be
    serialized.
    """

    def __init__(self, replica: Replica, machine: StateMachine, takes_part: Callable[[str], bool], log: Report) -> None:
        """``takes_part`` returns whether a member is connected and runs a release that can compare state digests and
        replace a diverged state.
        """
        self._replica = replica
        self._machine = machine
        self._takes_part = takes_part
        self._log = log
        self._bad: dict[Finder, list[BadValue]] = {"digest": [], "snapshot": []}
        self._keeps_damage = False
        """Whether an operator has chosen this replica's state although its snapshots fail."""
        self._digester = ForkedDigester(
            lambda: full_digest(machine),
            lambda values: self._record_bad_values("digest", values),
            self._on_digest_failure,
        )
        replica.verifier.enable(self._digester, machine.verifier.interval, takes_part)
        replica.verifier.on_outcome = self._on_outcome
        machine.on_computed_writes = replica.verifier.running_hash.on_written
        replica.verifier.running_hash.on_diverged = self._on_results_differ
        machine.verifier.on_mismatch = self._on_window_mismatch

    def attach(self, events: GroupEvents) -> None:
        events.snapshot_written.subscribe(self.on_snapshot)
        self._replica.verifier.dispute.on_change = partial(self._on_dispute, events)
        if self.unresolved:
            self._on_dispute(events, self.unresolved)

    # ------------------------------------------------------------ findings
    def _on_outcome(self, outcome: Outcome, index: int, digests: Mapping[str, int]) -> None:
        if outcome != "agreed":
            self._log.error(_EVENTS[outcome], index=index, digests=describe(digests))

    def _on_dispute(self, events: GroupEvents, reason: str) -> None:
        if reason:
            self._log.error("this replica may be wrong, and refuses reads and writes", reason=reason)
            events.disputed.emit()
        else:
            self._log.info("the difference is settled, and this replica serves again")

    def _on_results_differ(self, source: str, first: int, last: int) -> None:
        self._log.error(
            "a script or hook wrote something else here than the leader acknowledged; this replica is repaired",
            source=source,
            first_index=first,
            last_index=last,
        )

    def _on_window_mismatch(self, index: int) -> None:
        self._replica.core.count("digest_windows_differed")
        self._log.error(
            "this replica and the leader diverged; comparing all replicas to find the majority", index=index
        )

    def _on_digest_failure(self, reason: str) -> None:
        self._replica.core.count("digests_failed")
        self._log.warning("the digest could not be computed and will be retried", reason=reason)

    def on_snapshot(self, _index: int, size_bytes: int, _seconds: float) -> None:
        """Update the list of values that cannot be serialized, after a snapshot was written or has failed
        (``size_bytes`` is 0).
        """
        error = self._replica.snapshots.error
        if size_bytes:
            self._keeps_damage = False
            self._record_bad_values("snapshot", [])
        elif isinstance(error, BadValuesError):
            damaged = [value for value in error.values if value.error == _DAMAGED_PAGES]
            if not damaged or self._keeps_damage:
                self._record_bad_values("snapshot", error.values)
            elif not self._replica.core.apply_paused:  # otherwise the state is being replaced already
                self._repair_pages(damaged[0])

    def _repair_pages(self, value: BadValue) -> None:
        """Stop serving, and ask the peers for a snapshot. One with the same damage cannot write any."""
        core = self._replica.core
        self._log.error("the pages of a value are damaged on this replica", value=str(value))
        reason = (
            "the pages of a value are damaged here; if no peer repairs this node, restart it to rebuild them, "
            "or run RAFT.REPAIR NO ONE and delete the key that its log names"
        )
        self._replica.verifier.dispute.open(sys.maxsize, reason)  # digests agree, so none may settle it
        if core.other_members:
            self._replica.state_repair.start(core.other_members, core.applied, reason, is_confirmed=False)

    def _record_bad_values(self, finder: Finder, values: list[BadValue]) -> None:
        for value in values:
            if value not in self._bad[finder]:
                self._log.error(f"a value cannot be serialized for a {finder}; delete its key", value=str(value))
        self._bad[finder] = values

    # ------------------------------------------------------------ status
    @property
    def bad_values(self) -> list[str]:
        """The existing keys whose values could not be digested or written to a snapshot, each with its database and the
        error.
        """
        databases = self._machine.keyspace.databases
        found = {(value.database, value.key): value for values in self._bad.values() for value in values}
        return [
            str(value)
            for value in found.values()
            if value.is_cut or databases[value.database].raw(value.key) is not None
        ]

    @property
    def unresolved(self) -> str:
        """How this replica differs from another while it may be the wrong one, and so serves no data. Otherwise empty."""
        return self._replica.core.dispute

    @property
    def repairing(self) -> bool:
        """Whether this node waits for a snapshot that replaces its state."""
        return self._replica.state_repair.active

    @property
    def verified_age_s(self) -> float:
        """Seconds since this replica's state digest last matched that of a majority, or since the replica started."""
        return self._replica.core.monotonic() - self._replica.verifier.verified_at

    @property
    def digest_cpu_s(self) -> float:
        """The CPU seconds spent computing the last state digest."""
        return self._digester.cpu_s

    # ------------------------------------------------------------ operator commands
    def verify(self) -> None:
        """Start comparing the state digests of all replicas now.

        Raises CommandError if this node is not the leader or cannot compute a digest now.
        """
        if not self._replica.core.is_leader:
            raise CommandError("only the leader starts a comparison; nothing was done, send the command to the leader")
        if self._digester.running:
            raise CommandError("a comparison is in progress; nothing was done, try again", code="TRYAGAIN")
        if self._replica.verifier.waits_for_snapshot:
            raise CommandError("a snapshot is using the spare RAM; nothing was done, try again", code="TRYAGAIN")
        self._replica.verifier.open_round()

    def keep_state(self) -> None:
        """Declare this node's disputed state correct. Raises CommandError if it is not disputed."""
        if not self.unresolved:
            raise CommandError("this node's state is not disputed; nothing was done")
        if self._replica.apply_recovery.failed_index:
            raise CommandError(f"{self._replica.core.apply_paused}; nothing was done, resolve that first")
        self._log.warning("an operator declared this replica correct", dispute=self.unresolved)
        self._keeps_damage = self._replica.snapshots.failed
        self._replica.verifier.keep_state()

    def repair_from(self, source: str) -> None:
        """Start replacing this node's state with a snapshot from the member named ``source``. Raises RaftKVError if the
        repair cannot start.
        """
        core = self._replica.core
        if core.halted:
            raise NodeStoppedError(core.halted)
        if source not in core.other_members:
            others = ", ".join(core.other_members) or "there is none"
            raise CommandError(f"the source must be another member ({others}); nothing was done")
        if not self._takes_part(source):
            raise CommandError(f"{source} is not connected or runs an older release; nothing was done")
        self._log.warning("state repair requested by an operator", source=source)
        self._replica.state_repair.start([source], core.committed, f"an operator requested a repair from {source}")
