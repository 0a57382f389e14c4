"""Redis key specification flags, which describe how each command uses its keys.

RO, RW, OW and RM mean that the key is read, modified, overwritten or removed. ``access`` means that the reply reveals
the key's data. ``insert``, ``update`` and ``delete`` describe how the data may change. See
https://redis.io/docs/latest/develop/reference/key-specs/#logical-operation-flags.
"""

from __future__ import annotations

from raftkv.commands.registry import Argv, Command

_READ, _WRITE = ("RO access",), ("RW access update",)
"""The default flags for read commands and for write commands."""


def key_spec_flags(spec: Command) -> tuple[list[str], ...]:
    """Return the flags of a command's first key and, if they differ, of its other keys."""
    return tuple(use.split() for use in spec.key_flags or (_WRITE if spec.write else _READ))


def key_flags_for_call(spec: Command, argv: Argv, key_count: int) -> list[list[str]]:
    """Return the flags of each key in one call."""
    uses = key_spec_flags(spec) if spec.call_key_flags is None else (spec.call_key_flags(argv).split(),)
    return [uses[min(i, len(uses) - 1)] for i in range(key_count)]
