"""Scripts could not call blocking pops, as in Redis 7.0. BLMPOP and BZMPOP passed where nothing looked their names up."""

from __future__ import annotations

from dataclasses import replace

from raftkv.commands.registry import Command
from raftkv.commands.scripts import runtime
from raftkv.legacy import amends
from raftkv.rules import Rule

_NO_SCRIPT = frozenset(["BLMOVE", "BLPOP", "BRPOP", "BRPOPLPUSH", "BZPOPMAX", "BZPOPMIN"])
_POPS = frozenset({*map(str.encode, _NO_SCRIPT), b"BLMPOP", b"BZMPOP"})


@amends(Command.as_of)
def _as_of(newer: Rule, command: Command, version: int) -> Command:
    command = newer(command, version)
    return replace(command, flags=command.flags | {"noscript"}) if command.name in _NO_SCRIPT else command


@amends(runtime._is_refused)
def _is_refused(newer: Rule, name: bytes, version: int) -> bool:
    return name in _POPS or bool(newer(name, version))
