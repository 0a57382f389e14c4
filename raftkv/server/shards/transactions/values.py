"""Reads what a plan needs from one shard, on its leader, while the transaction holds its locks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.errors import CommandError

if TYPE_CHECKING:
    from raftkv.machine.machine import StateMachine


def read_values(machine: StateMachine, query: bytes, at_ms: int) -> bytes:
    """Answer a query as of ``at_ms``. Raises CommandError."""
    raise CommandError("this query cannot be read")
