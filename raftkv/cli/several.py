"""Several commands in one call, with nothing between them: ``raftkv cli set a 1 set b 2 get a``.

Only a few everyday commands can be strung together, so that a value whose quotes were forgotten cannot run FLUSHALL.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

ARGUMENTS: Final = {
    "set": 2, "get": 1, "del": 1, "exists": 1, "expire": 2, "ttl": 1, "incr": 1, "decr": 1, "info": 0, "ping": 0,
}  # fmt: skip
"""So many words after each name are its arguments, whatever they look like."""
_FURTHER: Final = {
    "set": r"( (nx|xx|get|keepttl|(ex|px|exat|pxat) \S+))*",
    "expire": r"( (nx|xx|gt|lt))*",
    "del": ".*",
    "exists": ".*",
    "info": ".*",
}
"""What may follow those, each word with a space before it."""


def is_one(words: Sequence[str]) -> bool:
    """Whether ``words``, which begin with a name of :data:`ARGUMENTS`, are a whole command as they stand."""
    name, given = words[0].lower(), words[1:]
    if name == "ping":
        return len(given) <= 1
    further = "".join(f" {word.lower()}" for word in given[ARGUMENTS[name] :])
    return len(given) >= ARGUMENTS[name] and re.fullmatch(_FURTHER.get(name, ""), further, re.DOTALL) is not None


def split(words: Sequence[str]) -> list[list[str]] | None:
    """The commands, each up to the next name after its arguments; None unless all of them are whole."""
    commands: list[list[str]] = []
    owed = 0
    for word in words:
        if owed <= 0 and word.lower() in ARGUMENTS:
            commands.append([word])
            owed = ARGUMENTS[word.lower()]
        elif commands:
            commands[-1].append(word)
            owed -= 1
        else:
            return None
    return commands if all(map(is_one, commands)) else None
