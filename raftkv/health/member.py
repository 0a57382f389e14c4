"""The problems that one member can have, and what follows from each."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import IntEnum
from typing import Any, Final, NamedTuple

LAG_MAX: Final = 1000
"""The number of log entries by which a member may be behind."""
EVENTUAL_BEHIND_S_MAX: Final = 60
"""How long a member may lack a connected peer's writes to eventual databases."""
ARCHIVE_GRACE_S: Final = 60
"""How much longer than ``archive_file_s`` a write may wait to be archived."""
ASSUMED_FILE_S: Final = 240
"""Stands in for the ``archive_file_s`` of an older node."""


class Effect(IntEnum):
    """What follows from a problem. Every problem degrades the cluster."""

    BACKUP = 1
    """A restore may fail or lose writes. Serving is not affected."""
    ATTENTION = 2
    """The member works, but needs an administrator."""
    UNHEALTHY = 3
    """The member does not count towards a restart permit, and is not promoted by autopilot or preferred as leader."""
    NOT_SERVING = 4
    """The member is unhealthy, and fails its readiness probes."""


class Kind(NamedTuple):
    """A kind of problem."""

    code: int
    """Its number in the reports between members, which must never change. Placement uses 0, 3, 5 and the top bit."""
    effect: Effect
    summary: str


KINDS: Final = {
    "halted": Kind(6, Effect.NOT_SERVING, "it has stopped serving"),
    "paused": Kind(2, Effect.NOT_SERVING, "it is paused or under repair"),
    "repairing": Kind(7, Effect.NOT_SERVING, "it is being readmitted"),
    "data_loss": Kind(8, Effect.NOT_SERVING, "its shard has lost its data"),
    "not_member": Kind(9, Effect.NOT_SERVING, "it has not joined"),
    "stopping": Kind(1, Effect.UNHEALTHY, "it is shutting down"),
    "disputed_copy": Kind(
        25, Effect.UNHEALTHY, "it holds a copy of a disputed state; run RAFT.REPAIR on it, naming a correct member"
    ),
    "may_lack_entries": Kind(11, Effect.UNHEALTHY, "it may have lost entries, and has not caught up with a leader"),
    "stalled": Kind(12, Effect.UNHEALTHY, "its disk has stalled"),
    "lagging": Kind(13, Effect.UNHEALTHY, "it is catching up"),
    "unknown": Kind(255, Effect.UNHEALTHY, "it has a problem that this release does not know"),
    # Restart permits excuse the next two, so they must not hide any of the above.
    "disk_full": Kind(4, Effect.UNHEALTHY, "its disk is full"),
    "digest_conflict": Kind(10, Effect.NOT_SERVING, "digest conflict between the replicas"),
    "incarnation_conflict": Kind(
        14, Effect.ATTENTION, "a peer belongs to another incarnation or history of the cluster"
    ),
    "lost_transactions": Kind(30, Effect.ATTENTION, "another shard has lost its parts of transactions"),
    "bootstrapping": Kind(15, Effect.ATTENTION, "it waits for the other founders"),
    "memory_full": Kind(16, Effect.ATTENTION, "writes that need memory are rejected (OOM)"),
    "bad_values": Kind(17, Effect.ATTENTION, "it holds values that cannot be saved; see RAFT.STATUS bad_values"),
    "snapshot_failed": Kind(18, Effect.ATTENTION, "its last snapshot failed; its log gives the cause"),
    "tls_invalid": Kind(26, Effect.ATTENTION, "its TLS files must be replaced before it restarts"),
    "eventual_behind": Kind(27, Effect.ATTENTION, "its eventual databases are behind; check the members' clocks"),
    "archive_failing": Kind(19, Effect.BACKUP, "archiving fails"),
    "archive_late": Kind(20, Effect.BACKUP, "the archive is late"),
    "backup_failing": Kind(21, Effect.BACKUP, "the last scheduled backup failed"),
    "backup_late": Kind(22, Effect.BACKUP, "no backup has succeeded for two intervals"),
    "restore_test_failed": Kind(23, Effect.BACKUP, "the last restore test failed"),
    "listing_failed": Kind(24, Effect.BACKUP, "the backups or the archive cannot be listed or pruned"),
}
"""The kinds of problems by name, the most serious first."""


class Problem(NamedTuple):
    """One problem of a member."""

    kind: str
    text: str

    @classmethod
    def parse(cls, line: str) -> Problem:
        """Parse ``kind`` or ``kind: text``, which may come from a later release."""
        name, _, text = line.partition(": ")
        kind = name if name in KINDS else "unknown"
        return cls(kind, text or KINDS[kind].summary)

    def __str__(self) -> str:
        return f"{self.kind}: {self.text}"

    @property
    def effect(self) -> Effect:
        return KINDS[self.kind].effect


def is_healthy(kind: str) -> bool:
    """Return whether a member is healthy, given the kind of its most serious problem or an empty string."""
    return not kind or KINDS[kind].effect < Effect.UNHEALTHY


def most_serious(kinds: Collection[str]) -> str:
    """Return the kind that stands for all of a member's problems, or an empty string if there are none."""
    # A repair ends with the member's promotion, so it must not hide a problem that should hold the promotion back.
    found = [kind for kind in KINDS if kind in kinds]
    return min(found, key=lambda kind: (is_healthy(kind), kind == "repairing"), default="")


def why_not_serving(problems: Iterable[Problem]) -> str:
    """Return why a member cannot serve clients even with a leader, or an empty string."""
    return next((problem.text for problem in problems if problem.effect is Effect.NOT_SERVING), "")


def find_problems(fields: Mapping[str, Any]) -> list[Problem]:
    """Return a member's problems, the most serious first, from its fields of RAFT.STATUS and INFO.

    A node calls this for itself, and tools call it for nodes of releases that do not. Any field may be missing.
    """

    def number(name: str) -> float:
        return float(fields.get(name) or 0)

    def explained(kind: str, cause: object) -> str:
        return f"{KINDS[kind].summary}: {cause}" if cause else ""

    own = f"{fields.get('node')} "  # alarms are replicated, so each member lists those of all
    copies = fields.get("digest_conflict", "").partition("copied from a leader:")[2].split()
    unapplied = number("commit_index") - number("applied_index")
    lag_s = number("archive_lag_seconds")
    lag_s_max = fields.get("archive_file_s", ASSUMED_FILE_S) + ARCHIVE_GRACE_S
    backup_age_s = number("uptime_s") if number("backup_age_seconds") < 0 else number("backup_age_seconds")
    found: dict[str, object] = {
        "halted": fields.get("halted"),
        "paused": fields.get("apply_paused"),
        "repairing": fields.get("repairing"),
        "data_loss": fields.get("data_loss"),
        "not_member": fields.get("not_member"),
        "digest_conflict": explained("digest_conflict", fields.get("digest_conflict")),
        "disputed_copy": fields.get("node") in copies,
        "may_lack_entries": number("may_lack_entries"),
        "stalled": number("stalled"),
        "lagging": unapplied > LAG_MAX and f"{unapplied:.0f} committed entries are not applied",
        "disk_full": "; ".join(text.removeprefix(own) for text in fields.get("alarms", ()) if text.startswith(own)),
        "incarnation_conflict": fields.get("incarnation_conflict"),
        "lost_transactions": fields.get("lost_transactions"),
        "bootstrapping": fields.get("bootstrapping"),
        "memory_full": number("memory_full") and explained("memory_full", "delete keys or raise maxmemory"),
        "bad_values": bool(fields.get("bad_values")),
        "snapshot_failed": fields.get("rdb_last_bgsave_status") == "err",
        "tls_invalid": explained("tls_invalid", fields.get("tls_error")),
        "eventual_behind": number("eventual_behind_s") > EVENTUAL_BEHIND_S_MAX,
        "archive_failing": explained("archive_failing", fields.get("archive_error")),
        "archive_late": lag_s > lag_s_max and f"the archive is {lag_s:.0f} s behind",
        "backup_failing": explained("backup_failing", fields.get("backup_error")),
        "backup_late": backup_age_s > 2 * number("backup_interval_seconds") > 0,
        "restore_test_failed": explained("restore_test_failed", fields.get("restore_test_error")),
        "listing_failed": explained("listing_failed", fields.get("restorable_error")),
    }
    return [
        Problem(name, text if isinstance(text, str) else kind.summary)
        for name, kind in KINDS.items()
        if (text := found.get(name))
    ]
