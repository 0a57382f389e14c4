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
    """Return a command's Redis key specification flags, such as ``RW`` and ``update``.

    The result has one list of flags for the first key, and a second list for the remaining keys if their flags differ.
    """
    return tuple(use.split() for use in spec.key_flags or (_WRITE if spec.write else _READ))


def key_flags_for_call(spec: Command, argv: Argv, key_count: int) -> list[list[str]]:
    """Return the Redis key specification flags, such as ``RW`` and ``update``, for each of the ``key_count`` keys in
    the command ``argv``.
    """
    uses = key_spec_flags(spec) if spec.call_key_flags is None else (spec.call_key_flags(argv).split(),)
    return [uses[min(i, len(uses) - 1)] for i in range(key_count)]
