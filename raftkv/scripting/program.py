"""What the interpreters of all cluster versions have in common."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from raftkv.protocol.replies import Reply

Call = Callable[[list[bytes]], Reply]
"""Runs a command for a script. Raises CommandError, or returns one."""
May = Callable[[list[bytes]], int | None]
"""Whether the script's user may run a command: 1 or 0, and None if there is no such command."""
Log = Callable[[int, bytes], None]
"""Receives the level (Redis' 0 to 3) and the text of ``redis.log``."""
Declaration = tuple[bytes, list[bytes], bytes | None]
"""Name, flags and description of a function of a library."""

SEED: Final = b"\0SEED"
"""A pseudo-command that returns the seed of ``math.random``."""


class Program(NamedTuple):
    """What is run: a script, or a function of a library."""

    digest: bytes
    """Names it in errors: SHA-1 of a script, name of a function."""
    code: bytes
    """Without its first line, if that was of the ``#!`` kind."""
    function: bytes | None = None
