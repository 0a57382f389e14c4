"""The state machine before sharding."""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.commands.registry import Argv, Context
from raftkv.legacy import amends
from raftkv.machine import idempotency
from raftkv.rules import Rule


@amends(idempotency._place_of)
def _place_of(newer: Rule, context: Context, commands: Sequence[Argv]) -> int:
    return newer(context, commands) if context.keyspace.slot_states else idempotency._UNRECORDED
