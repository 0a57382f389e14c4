"""The memory limit of background jobs: index builds and the baselines of history rules.

A job can add far more memory than the command that starts it, so it pauses at ``maxmemory``. Free memory differs between
nodes. Wherever a job affects replicated state or a logged reply, it therefore follows the limits that the leader has
written to the log (:mod:`raftkv.machine.memory`).
"""

from __future__ import annotations

import math
from typing import Final

import msgspec

TABLE_SHARE: Final = 16
"""There are about a dozen tables. Even if all are full, RAM must remain for the clients' buffers and for a request."""
TABLE_BYTES_MIN: Final = 4 * 1024 * 1024
_VERSION_10_FIELDS: Final = 4


class JobLimits(msgspec.Struct, frozen=True, array_like=True):
    """The leader's last decision about background jobs. Log entries and snapshots hold these fields."""

    is_paused: bool
    """Whether the jobs that advance during apply must wait for memory."""
    admitted: tuple[tuple[int, int], ...]
    """The indexes that are known to fit, each as its database number and fingerprint."""
    pending_bytes_max: int
    """The size that all other indexes may have together, for a logged command to use one of them."""
    command_bytes_max: int = 0
    """0 without tiering. In cluster version 10, the size of the values that one command may hold."""
    request_bytes_max: int = 0
    """What one request may use beyond ``maxmemory`` (:mod:`raftkv.commands.request_memory`)."""
    branch_index: int = 0
    """The RAM can hold what parents copy for the branches up to this entry (:mod:`raftkv.branches.copies`)."""
    has_untiered_member: bool = False
    """Whether the leader tiers, and another member holds all values in memory."""
    unbranchable: tuple[int, ...] = ()
    """The databases that would leave a cache too little to evict if a new branch shared their keys."""
    are_branches_full: bool = False
    """Whether writes in branches would do so (:mod:`raftkv.server.memory.branch_room`)."""

    @property
    def fields(self) -> tuple[object, ...]:
        """The form that is stored and hashed. It leaves out the trailing zeros that cluster version 10 lacks."""
        fields = msgspec.structs.astuple(self)
        while len(fields) > _VERSION_10_FIELDS and not fields[-1]:
            fields = fields[:-1]
        return fields


def table_share(spare_bytes: int) -> int:
    """Return the part of the spare RAM for each table that clients can fill outside ``maxmemory``."""
    return max(spare_bytes // TABLE_SHARE, min(spare_bytes // 4, TABLE_BYTES_MIN))


def table_bytes_max(limits: JobLimits | None) -> float:
    """Return the :func:`table_share` of a replicated table, which follows from the log."""
    return table_share(limits.request_bytes_max) if limits is not None and limits.request_bytes_max else math.inf
