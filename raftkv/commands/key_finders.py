"""Key extraction for commands whose key positions depend on their arguments (the ``movablekeys`` flag)."""

from __future__ import annotations

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv
from raftkv.errors import CommandError


def counted_keys(argv: Argv) -> list[bytes]:
    """Return the keys of ``COMMAND numkeys key [key ...] ...``.

    The result is empty if ``numkeys`` is not a positive integer or too few arguments follow. The command itself rejects
    those cases.
    """
    try:
        count = parse_int(argv[1], low=1)
    except CommandError:
        return []
    keys = argv[2 : 2 + count]
    return keys if len(keys) == count else []


def counted_keys_after_timeout(argv: Argv) -> list[bytes]:
    """Return the keys of ``COMMAND timeout numkeys key [key ...] ...``."""
    return counted_keys(argv[1:])


def stored_keys(argv: Argv) -> list[bytes]:
    """Return the keys of ``COMMAND destination numkeys key [key ...] ...``."""
    return [argv[1], *counted_keys(argv[1:])]
