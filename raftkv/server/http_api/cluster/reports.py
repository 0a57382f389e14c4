"""What one member says about itself, parsed from its replies."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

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
    alarms: Annotated[list[str], Meta(description="Its alarms, and why it has halted, paused or is under repair.")]
    lag: Annotated[int, Meta(description="Committed entries that it has yet to apply.")] = 0


class Resources(Struct):
    """A member's release, memory and disk, from INFO."""

    version: str
    memory_bytes: Annotated[int, Meta(description="The value that is compared with maxmemory, or the resident size.")]
    maxmemory_bytes: Annotated[int, Meta(description="0 if there is no limit.")]
    data_bytes: Annotated[int, Meta(description="The size of the Raft log and the newest snapshot.")]
    disk_free_bytes: int
    disk_total_bytes: int


@dataclass(frozen=True, slots=True)
class Peer:
    """A member in the configuration of the reporting member."""

    voter: bool
    connected: bool
    last_contact_ms: int
    """-1 if there was none."""


@dataclass(slots=True)
class Report:
    """The latest information from one member. A failed poll sets ``error`` and keeps the rest."""

    error: str | None = "no reply yet"
    received_at: float = 0.0
    state: MemberState | None = None
    configuration: dict[str, Peer] | None = None
    resources: Resources | None = None
    console_url: str | None = None


def _text(value: bytes) -> str:
    return value.decode(errors="backslashreplace")


def parse_state(status: dict[bytes, Any]) -> MemberState:
    """Parse the reply to RAFT.STATUS."""
    # Alarms are replicated, so each member lists those of all members.
    own = status[b"node"] + b" "
    alarms = [_text(alarm.removeprefix(own)) for alarm in status[b"alarms"] if alarm.startswith(own)]
    troubles = (b"halted", b"apply_paused", b"repairing", b"digest_conflict")
    alarms += [_text(name.replace(b"_", b" ") + b": " + status[name]) for name in troubles if status[name]]
    return MemberState(
        role=status[b"role"].decode(),
        term=status[b"term"],
        leader=_text(status[b"leader_id"]) or None,
        last_index=status[b"last_index"],
        commit_index=status[b"commit_index"],
        applied_index=status[b"applied_index"],
        snapshot_index=status[b"snapshot_index"],
        cluster_version=status[b"cluster_version"],
        uptime_s=status[b"uptime_s"],
        cut=[*map(_text, status[b"cut"])],
        alarms=alarms,
    )


def parse_configuration(reply: dict[bytes, Any]) -> dict[str, Peer]:
    """Parse the reply to RAFT.MEMBERS."""
    return {
        _text(member[b"node"]): Peer(bool(member[b"voter"]), bool(member[b"connected"]), member[b"last_contact_ms"])
        for member in reply[b"members"]
    }


def parse_resources(info: bytes) -> Resources:
    """Parse the sections Server, Memory and Persistence of INFO."""
    fields = dict(line.split(":", 1) for line in _text(info).split("\r\n") if ":" in line)
    return Resources(
        version=fields["raftkv_version"],
        memory_bytes=int(fields["used_memory"]),
        maxmemory_bytes=int(fields["maxmemory"]),
        data_bytes=int(fields["aof_current_size"]) + int(fields["snapshot_bytes"]),
        disk_free_bytes=int(fields["disk_free_bytes"]),
        disk_total_bytes=int(fields["disk_total_bytes"]),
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
