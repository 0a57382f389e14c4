"""What one member says about itself, parsed from its replies."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct, field

from raftkv import health
from raftkv.util.setting_types import is_loopback, is_wildcard, join_address, split_address


class MemberState(Struct):
    """A member's own view of Raft."""

    role: Literal["leader", "follower", "candidate"]
    term: int
    leader: str | None
    last_index: int
    commit_index: int
    applied_index: int
    snapshot_index: int
    cluster_version: int
    uptime_s: int
    cut: Annotated[list[str], Meta(description="The peers that it blocks because of FAULT CUT.")]
    alarms: Annotated[list[str], Meta(description="Its alarms and its other problems, except those of backups.")]
    lag: Annotated[int, Meta(description="Committed entries that it has yet to apply.")] = 0
    zone: str | None = None
    leader_priority: int = 0
    warnings: Annotated[list[str], Meta(description="Its zone_warning and leader_preference, if set.")] = field(
        default_factory=list
    )
    timeout_warning: Annotated[str | None, Meta(description="Its timeouts that are too short for the network.")] = None


class Tier(Struct):
    """A member's hot and cold data, from INFO. Rates and counts cover the time since it started."""

    state: Annotated[str, Meta(description="on, or loading while values return to memory.")]
    hot_keys: int
    hot_bytes: Annotated[int, Meta(description="The memory of the values that could be spilled.")]
    cold_keys: int
    cold_bytes: Annotated[int, Meta(description="The size of the values on disk, before compression.")]
    pinned_bytes: Annotated[int, Meta(description="The memory that spilling cannot free.")]
    warning: Annotated[bool, Meta(description="Whether pinned_bytes is above memory_warning_threshold.")]
    disk_bytes: int
    hit_rate: Annotated[float | None, Meta(description="The share of reads served from memory; null before any.")]
    read_mean_ms: Annotated[float | None, Meta(description="The time to read a batch from disk; null before any.")]
    read_p99_ms: float | None
    write_stalls: int
    write_errors: int


class Backups(Struct):
    """The cluster's scheduled backups as a member knows them, from INFO."""

    age_s: Annotated[int | None, Meta(description="Of the newest verified backup; null if there is none.")]
    interval_s: int
    error: Annotated[str | None, Meta(description="Why the last attempt failed.")]


class Resources(Struct):
    """A member's release, memory and disk, from INFO."""

    version: str
    memory_bytes: Annotated[int, Meta(description="The value that is compared with maxmemory, or the resident size.")]
    maxmemory_bytes: Annotated[int, Meta(description="0 if there is no limit.")]
    data_bytes: Annotated[int, Meta(description="The size of the Raft log and the newest snapshot.")]
    disk_free_bytes: int
    disk_total_bytes: int
    tier: Annotated[Tier | None, Meta(description="null unless it uses tiering.")]
    backups: Annotated[Backups | None, Meta(description="null without backup_to.")] = None


@dataclass(frozen=True, slots=True)
class Peer:
    """A member in the configuration of the reporting member."""

    voter: bool
    connected: bool
    last_contact_ms: int
    """-1 if there was none."""
    round_trip_us: int = -1
    """-1 if it is unknown."""


@dataclass(slots=True)
class Report:
    """The latest information from one member. A failed poll sets ``error`` and keeps the rest."""

    error: str | None = "no reply yet"
    received_at: float = 0.0
    state: MemberState | None = None
    configuration: dict[str, Peer] | None = None
    resources: Resources | None = None
    console_url: str | None = None
    replies: health.Report | None = None

    def update(self, replies: health.Report, now: float) -> None:
        """Record a successful poll."""
        self.state, self.configuration = _parse_state(replies), _parse_configuration(replies.membership)
        self.replies, self.error, self.received_at = replies, None, now


def _parse_state(replies: health.Report) -> MemberState:
    status = replies.status
    return MemberState(
        role=status["role"],
        term=status["term"],
        leader=status["leader_id"] or None,
        last_index=status["last_index"],
        commit_index=status["commit_index"],
        applied_index=status["applied_index"],
        snapshot_index=status["snapshot_index"],
        cluster_version=status["cluster_version"],
        uptime_s=status["uptime_s"],
        cut=status["cut"],
        alarms=[_alarm(problem) for problem in replies.problems if problem.effect is not health.Effect.BACKUP],
        # Older members do not have these fields.
        zone=status.get("zone") or None,
        leader_priority=status.get("leader_priority", 0),
        warnings=[status[name] for name in ("zone_warning", "leader_preference") if status.get(name)],
        timeout_warning=status.get("timeout_warning") or None,
    )


def _alarm(problem: health.Problem) -> str:
    label = "apply paused" if problem.kind == "paused" else problem.kind.replace("_", " ")
    return problem.text if problem.kind == "disk_full" or problem.text.startswith(label) else f"{label}: {problem.text}"


def _parse_configuration(membership: dict[str, Any]) -> dict[str, Peer]:
    return {
        member["node"]: Peer(
            bool(member["voter"]), bool(member["connected"]), member["last_contact_ms"], member.get("round_trip_us", -1)
        )
        for member in membership["members"]
    }


def parse_resources(fields: dict[str, str]) -> Resources:
    """Parse the sections Server, Memory, Persistence and Tiering of INFO."""
    return Resources(
        version=fields["raftkv_version"],
        memory_bytes=int(fields["used_memory"]),
        maxmemory_bytes=int(fields["maxmemory"]),
        data_bytes=int(fields["aof_current_size"]) + int(fields["snapshot_bytes"]),
        disk_free_bytes=int(fields["disk_free_bytes"]),
        disk_total_bytes=int(fields["disk_total_bytes"]),
        tier=_parse_tier(fields) if "tier_cold_keys" in fields else None,
        backups=_parse_backups(fields) if fields.get("backup_enabled") == "1" else None,
    )


def _parse_backups(fields: dict[str, str]) -> Backups:
    age_s = int(fields["backup_age_seconds"])
    return Backups(
        age_s if age_s >= 0 else None, int(fields["backup_interval_seconds"]), fields["backup_error"] or None
    )


def _parse_tier(fields: dict[str, str]) -> Tier:
    def optional(name: str, divisor: int = 1) -> float | None:
        return float(fields[name]) / divisor if name in fields else None

    return Tier(
        state=fields["tier_state"],
        hot_keys=int(fields["tier_hot_keys"]),
        hot_bytes=int(fields["tier_hot_bytes"]),
        cold_keys=int(fields["tier_cold_keys"]),
        cold_bytes=int(fields["tier_cold_bytes"]),
        pinned_bytes=int(fields["tier_pinned_bytes"]),
        warning=fields["memory_warning"] == "1",
        disk_bytes=int(fields["tier_disk_bytes"]),
        hit_rate=optional("tier_hit_rate"),
        read_mean_ms=optional("tier_read_mean_usec", 1000),
        read_p99_ms=optional("tier_read_p99_usec", 1000),
        write_stalls=int(fields["tier_write_stalls"]),
        write_errors=int(fields["tier_write_errors"]),
    )


def browser_address(api_listen: str, listen: str, advertise: str) -> str | None:
    """Return the address at which a browser reaches the API of a member with these settings, or None if unknown."""
    host, port = split_address(api_listen)
    public_host, public_port = split_address(advertise)
    if is_wildcard(host):
        # Behind a port mapping, as in containers, the API's outer port is unknown.
        mapped = public_port != split_address(listen)[1] or is_loopback(public_host)
        return None if mapped else join_address(public_host, port)
    # The loopback address of another machine would lead to the browser's own.
    return None if is_loopback(host) and not is_loopback(public_host) else api_listen
