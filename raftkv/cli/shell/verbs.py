"""The syntax and parser of the ``raftkv ctl`` verbs, which match those of ``bolt-ctl``, the command-line tool of the
Bolt key-value store.

They are separate from ``raftkv cli`` because the same arguments mean something else there. In ``cli``, ``del k 2``
deletes two keys and ``lpop k 2`` pops two elements; in ``ctl`` both operate on database 2.
"""

from __future__ import annotations

import difflib
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftkv.errors import ConfigError

SYNTAX: Final = {
    "get del exists type ttl incr decr cincr cdecr cget lpop rpop llen smembers scard": "KEY [DATABASE]",
    "put": "KEY VALUE [DATABASE]",
    "setex": "KEY SECONDS VALUE [DATABASE]",
    "incrby": "KEY DELTA [DATABASE]",
    "lrange": "KEY START STOP [DATABASE]",
    "sismember": "KEY MEMBER [DATABASE]",
    "keys": "PATTERN [DATABASE]",
    "mget mdel": "KEY ... [--db DATABASE]",
    "mset lpush rpush sadd srem": "KEY VALUE ... [--db DATABASE]",
    "useradd": "USER PASSWORD admin|readwrite|readonly",
    "passwd": "USER PASSWORD",
    "userdel": "USER",
    "users whoami stats metrics cluster": "",
}
VERBS: Final = {verb: syntax for verbs, syntax in SYNTAX.items() for verb in verbs.split()}


class Call(NamedTuple):
    """A parsed ``ctl`` invocation."""

    verb: str
    arguments: list[str]
    database: str


def parse(words: Sequence[str], database: str) -> Call:
    """Parse a verb and its arguments; ``database`` is the default. Raises ConfigError with the verb's usage."""
    verb, given = words[0].lower(), list(words[1:])
    if verb not in VERBS:
        close = "".join(f" did you mean {match}?" for match in difflib.get_close_matches(verb, VERBS, n=1))
        raise ConfigError(f"ctl has no verb '{words[0]}';{close} --help lists all, and `raftkv cli` sends any command")
    syntax = VERBS[verb]
    needed = len(syntax.partition("[")[0].replace("...", "").split())
    if "DATABASE" in syntax and len(given) > needed:
        if given[-1].startswith("--db="):
            database = given.pop().removeprefix("--db=")
        elif given[-2] == "--db":
            database, given = given[-1], given[:-2]
        elif "..." not in syntax:
            database = given.pop()
    # In a variable-length key list, a misplaced --db would be read as a key and the wrong database would be used.
    misplaced = any(word.partition("=")[0] == "--db" for word in given)
    if not (len(given) >= needed and not misplaced if "..." in syntax else len(given) == needed):
        raise ConfigError(f"usage: raftkv ctl [OPTIONS] {verb} {syntax}".rstrip())
    return Call(verb, given, database)
