"""The state machine before hooks and the other extensions."""

from __future__ import annotations

from typing import Any

from raftkv.access import scripts
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError
from raftkv.legacy import amends
from raftkv.machine import memory
from raftkv.machine.catalog import Catalog, Copy, ExtendedCopy
from raftkv.protocol.replies import Reply
from raftkv.rules import Rule


@amends(scripts._resolve)
def _resolve(newer: Rule, rules: bytes, caller: bytes, word: bytes, version: int) -> Any:
    if word.upper() == b"HOOK.ADD":
        raise CommandError("RAFT.AS runs only EVAL, EVALSHA, FCALL and their _RO forms")
    return newer(rules, caller, word, version)


@amends(Catalog._copy)
def _copy(newer: Rule, catalog: Catalog, context: Context, order: Copy) -> None:
    if isinstance(order, ExtendedCopy):
        raise CommandError("hooks need cluster version 9 on every shard; upgrade the nodes of this shard")
    newer(catalog, context, order)


@amends(memory.MemoryState.apply)
def _without_reclaiming(newer: Rule, state: memory.MemoryState, context: Context, args: Argv) -> Reply:
    if args[:1] == [b"RECLAIM"]:
        raise memory._unknown_order(args)
    return newer(state, context, args)
