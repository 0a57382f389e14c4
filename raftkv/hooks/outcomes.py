"""The values that CHECK hooks are shown."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from raftkv.commands.registry import Context
from raftkv.commands.traits import KeyRef
from raftkv.commands.write_sets import KeyWrite
from raftkv.hooks.hook import HookIndex
from raftkv.store.keyspace import Keyspace
from raftkv.store.scratch import ScratchKeyspace

KEYSPACE_STEPS: Final = 8000
"""What a scratch keyspace costs."""


class Outcome(NamedTuple):
    """The state that some writes have produced, or would produce."""

    keyspace: Keyspace
    changed: Iterable[KeyRef]
    """The keys with checks that have changed, in a deterministic order. Some may have been deleted."""


def outcome_of(ctx: Context, database: int, writes: Sequence[KeyWrite], checks: HookIndex) -> Outcome:
    """Return the outcome of a write set. Its values are not copied, because checks only read."""
    scratch = empty_like(ctx.keyspace)
    db, changed = scratch.databases[database], []
    for key, value, expire_at_ms in writes:
        if value is not None and checks.find(database, key):
            db.set(key, value)
            if expire_at_ms is not None:
                db.set_expiry(key, expire_at_ms)
            changed.append((database, key))
    return Outcome(scratch, changed)


def empty_like(keyspace: Keyspace) -> ScratchKeyspace:
    """Return an empty keyspace with the same time and slots."""
    scratch = ScratchKeyspace(len(keyspace.databases), keyspace.now_ms)
    scratch.snapshot_version, scratch.slot_states = keyspace.snapshot_version, keyspace.slot_states
    scratch.loads.allowance, scratch.placement = keyspace.loads.allowance, keyspace.placement
    return scratch
