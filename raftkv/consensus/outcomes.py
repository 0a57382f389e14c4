"""The table of reasons why the consensus layer could not complete a request, and the error for each.

Every write is reported as *applied*, *definitely not applied*, or of *unknown* outcome. The classification follows from
the log, never from elapsed time:

* A proposal that never became an entry, or whose index was committed with another entry, was definitely not applied.
* An entry that some member may still hold can be committed by a later leader, however long ago this node gave up on it.

A failed read has no effect, so its errors are always definite.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Final, Literal

from raftkv.errors import BusyError, NodeStoppedError, NoLeaderError, RaftKVError, UnknownOutcomeError

_DISPUTED: Final = (
    "the replicas differ, and this one may be wrong ({}); nothing was done. Start any member that is down, or choose "
    "the correct replica with RAFT.REPAIR"
)


@dataclass(frozen=True, slots=True)
class CauseInfo:
    """The client-visible error for one cause."""

    request: Literal["write", "read"]
    when: str
    """The description shown in the documentation."""
    kind: type[RaftKVError]
    """The exception class, which determines the error code and whether the error is definite."""
    text: str
    """The error message. ``{}`` is a placeholder for a runtime detail."""


class Cause(Enum):
    """The reason why a request has no result."""

    # -- a proposal that was rejected
    STOPPED = CauseInfo("write", "this node had stopped", NodeStoppedError, "{}")
    NOT_LEADER = CauseInfo("write", "this node is not the leader", NoLeaderError, "this node is not the leader")
    LOG_FAILED = CauseInfo("write", "the disk has failed", NodeStoppedError, "the log cannot be written: {}")
    DISPUTED = CauseInfo("write", "this replica differs from another, and may be wrong", NoLeaderError, _DISPUTED)
    HANDING_OVER = CauseInfo(
        "write", "leadership is being transferred", NoLeaderError, "leadership is being transferred to {}"
    )
    QUEUE_FULL = CauseInfo(
        "write",
        "too many entries are waiting for the quorum",
        BusyError,
        "{} batches are waiting for the quorum; nothing was done, try again",
    )
    # -- a proposal that became an entry
    OVERWRITTEN = CauseInfo(
        "write",
        "another leader's entry was committed in its place",
        NoLeaderError,
        "the entry was overwritten by another leader's entry; it was not applied",
    )
    DISPLACED = CauseInfo(
        "write",
        "this node lost leadership and its entry was truncated; peers may still hold it",
        UnknownOutcomeError,
        "this node lost its leadership before the entry was committed",
    )
    COVERED = CauseInfo(
        "write",
        "another leader's snapshot covers its index",
        UnknownOutcomeError,
        "a snapshot from the leader replaced the log; the entry may have been applied",
    )
    LATE = CauseInfo(
        "write",
        "not committed within `request_timeout_ms`",
        UnknownOutcomeError,
        "the entry was not committed within request_timeout_ms; it may still be applied",
    )
    PAUSED = CauseInfo(
        "write",
        "apply was paused at this node when `request_timeout_ms` had passed",
        UnknownOutcomeError,
        "{}; the write may still be applied",
    )
    CUT_OFF = CauseInfo(
        "write",
        "this node lost leadership and cannot reach a majority",
        UnknownOutcomeError,
        "this node has no leader and cannot reach a majority; the entry may be committed elsewhere",
    )
    STOPPED_MEANWHILE = CauseInfo(
        "write",
        "this node stopped while the write was pending",
        UnknownOutcomeError,
        "this node stopped before the outcome was known: {}",
    )
    # -- a read
    READ_STOPPED = CauseInfo("read", "this node has stopped", NodeStoppedError, "{}")
    READ_DISPUTED = CauseInfo("read", "this replica differs from another, and may be wrong", NoLeaderError, _DISPUTED)
    READS_FULL = CauseInfo("read", "too many reads are waiting", BusyError, "{} reads are waiting; try again")
    READ_LATE = CauseInfo(
        "read",
        "not confirmed by a leader, or its read index not applied, within `request_timeout_ms`",
        NoLeaderError,
        "no leader confirmed the read, or this node did not catch up, within request_timeout_ms; nothing was read, "
        "try again",
    )
    WAIT_HOPELESS = CauseInfo(
        "read",
        "this node has no leader and cannot reach a majority",
        NoLeaderError,
        "this node has no leader and cannot reach a majority; nothing was done, try another node",
    )
    TOKEN_LATE = CauseInfo(
        "read",
        "this node has not applied its token's entry within `request_timeout_ms`",
        BusyError,
        "entry {} was not applied at this node within request_timeout_ms; nothing was read, try again, or try "
        "another node",
    )
    READ_PAUSED = CauseInfo(
        "read",
        "apply was paused at this node for longer than `request_timeout_ms`",
        BusyError,
        "{}; nothing was read, try again, or try another node",
    )
    SYNCS_FULL = CauseInfo(
        "read", "too many commands are waiting for a sync", BusyError, "{} commands are waiting for a sync; try again"
    )

    def error(self, detail: object = "") -> RaftKVError:
        """Build the error for the client, with ``detail`` in the message."""
        return self.value.kind(self.value.text.format(detail))


def table() -> str:
    """Render the Markdown table for ``docs/reference/consensus.md``."""
    lines = ["| request | what happened | error | definite |", "|---|---|---|---|"]
    for cause in Cause:
        row = cause.value
        lines.append(f"| {row.request} | {row.when} | `{row.kind.code}` | {'yes' if row.kind.definite else 'no'} |")
    return "\n".join(lines)
