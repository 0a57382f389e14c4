"""The reply of a script did not tell which keys it had read."""

from __future__ import annotations

from raftkv.access import scripts
from raftkv.commands.registry import TABLE, Argv
from raftkv.legacy import amends, replaces
from raftkv.rules import Rule


@replaces(scripts.ask_for_reads)
def _ask_for_reads(argv: Argv, _version: int) -> Argv:
    return argv


@amends(scripts._resolve)
def _resolve(newer: Rule, rules: bytes, caller: bytes, word: bytes, version: int) -> tuple[object, ...]:
    name, restricted, via_proxy, _ = newer(rules, caller, word, version)
    return name, restricted, via_proxy, TABLE[name]
