"""Splits several commands given without separators, as in ``raftkv cli set a 1 set b 2 get a``.

Only a few common commands can be chained, so that a value with forgotten quotes cannot run FLUSHALL.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

ARGUMENTS: Final = {
    "set": 2,
    "get": 1,
    "del": 1,
    "exists": 1,
    "expire": 2,
    "ttl": 1,
    "incr": 1,
    "decr": 1,
    "info": 0,
    "ping": 0,
}
"""Number of required arguments of each chainable command. These are never read as command names."""
_OPTIONAL_ARGS: Final = {
    "set": r"( (nx|xx|get|keepttl|(ex|px|exat|pxat) \S+))*",
    "expire": r"( (nx|xx|gt|lt))*",
    "del": ".*",
    "exists": ".*",
    "info": ".*",
}
"""Patterns for the optional arguments after the required ones, each preceded by a space."""


def is_single_command(words: Sequence[str]) -> bool:
    """Return whether ``words``, which must start with a name in :data:`ARGUMENTS`, form one complete command."""
    name, given = words[0].lower(), words[1:]
    if name == "ping":
        return len(given) <= 1
    further = "".join(f" {word.lower()}" for word in given[ARGUMENTS[name] :])
    return len(given) >= ARGUMENTS[name] and re.fullmatch(_OPTIONAL_ARGS.get(name, ""), further, re.DOTALL) is not None


def split(words: Sequence[str]) -> list[list[str]] | None:
    """Split ``words`` into commands, such as ``set a 1`` and ``get a``. Return None if a command is incomplete.

    A command name starts a new command, unless the previous command still needs that word as a required argument.
    """
    commands: list[list[str]] = []
    required = 0
    for word in words:
        if required <= 0 and word.lower() in ARGUMENTS:
            commands.append([word])
            required = ARGUMENTS[word.lower()]
        elif commands:
            commands[-1].append(word)
            required -= 1
        else:
            return None
    return commands if all(map(is_single_command, commands)) else None
