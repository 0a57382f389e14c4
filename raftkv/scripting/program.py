"""Types shared by the script interpreters of all cluster versions."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

from raftkv.protocol.replies import Reply

Call = Callable[[list[bytes]], Reply]
"""Runs a command for a script. An error is either raised or returned as a CommandError."""
AclCheck = Callable[[list[bytes]], int | None]
"""Returns 1 if the script's user may run a command, 0 if not, and None if the command does not exist."""
Log = Callable[[int, bytes], None]
"""Receives the level (Redis' 0 to 3) and the text of ``redis.log``."""
OpenedDatabase = tuple[Any, tuple[Any, ...], Any, Any, Any, Any]
"""What commands need to run in C (native/calls.c): the selected database, its parts, the permit of a restricted user or
None, the growth meter and the memory budget, or None for each, and the keyspace.
"""
OpenDatabase = Callable[[], OpenedDatabase | bool | None]
"""Returns None if all further commands of the script must go through :data:`Call`, and False if only the next must."""
FastCosts = dict[bytes, tuple[int, int, int, int, bool]]
"""The commands that may run in C, each with its ``script_cost`` and whether its arguments count against ``maxmemory``.
The cost is in steps per call, per argument, per item of the reply, and per entry by which a stream's length changes.
"""
Watchdog = Callable[[], Callable[[float], bool]]
"""Starts timing a script, and returns a check that is then called at least about once a second, with the steps so far. The check
returns True to stop a script that runs outside the log. In a log entry it may only raise, which fails the apply.
"""
Declaration = tuple[bytes, list[bytes], bytes | None]
"""The name, flags and description of a library function."""

CACHED_CODE_BYTES_MAX: Final = 4 << 20
"""The total source code in a cache of compiled programs. Lua's is larger if the RAM allows. No cache counts against ``maxmemory``."""
SEED: Final = b"\0SEED"
"""A pseudo-command that returns the seed of ``math.random``."""
_TOKEN: Final = re.compile(
    rb"(?:--)?\[(=*+)\[.*?(?:\]\1\]|\Z)|--[^\r\n]*|\"(?:\\.|[^\"\\])*+\"?|'(?:\\.|[^'\\])*+'?|\w+|=+|\S", re.DOTALL
)
"""A comment or string that is never closed is one token too, which keeps a scan linear."""
_BYTES_PER_TOKEN: Final = 1100
"""A token can be an instruction, and the rewriting of bytecode holds a guard of several more for it."""
_BYTES_PER_BYTE: Final = 16


def compiler_bytes(code: bytes) -> int:
    """Return the most memory that compiling ``code`` takes."""
    return _BYTES_PER_BYTE * len(code) + _BYTES_PER_TOKEN * sum(1 for _ in _TOKEN.finditer(code))


class MemoryBudget(Protocol):
    """See :class:`raftkv.commands.request_memory.RequestMemory`."""

    spare: int
    held: int

    def require(self, size: int) -> None: ...
    def hold(self, size: int) -> None: ...


class Program(NamedTuple):
    """The code to run: a script, or a function of a library."""

    digest: bytes
    """The identifier used in error messages: the SHA-1 of a script, or the name of a function."""
    code: bytes
    """The source code without its ``#!`` line."""
    function: bytes | None = None
