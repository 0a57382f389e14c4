"""The commands that bind Lua functions to key patterns, and show the hooks and their errors."""

from __future__ import annotations

import heapq
from functools import partial
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final

from msgspec.structs import replace

from raftkv.access.scripts import ALL_RULES, creator_of, no_rights_error
from raftkv.commands.args import parse_int, printable_arg, syntax_error
from raftkv.commands.events import no_events
from raftkv.commands.registry import TABLE, Argv, Context, command
from raftkv.commands.routing import CATALOG, all_shards
from raftkv.commands.scripts.function_index import Function, get_function_index
from raftkv.commands.traits import Growth, KeyPrefix, always
from raftkv.errors import CommandError
from raftkv.hooks.checks import pattern_access
from raftkv.hooks.failures import FAILURES_MAX
from raftkv.hooks.hook import AFTER, BEFORE, CHECK, LUA, Hook, Phase
from raftkv.hooks.table import find_hook, find_table, list_hooks, put_hook, remove_hook
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import versioned
from raftkv.versions import V9

_hook_command = partial(command, group="hooks", since="raftkv 0.1.0", version=V9, acl_categories="admin scripting")
_PHASES: Final[dict[bytes, Phase]] = {b"BEFORE": BEFORE, b"CHECK": CHECK, b"AFTER": AFTER}
_ANY_PATTERN: Final = [KeyPrefix(b"", "update")]
"""Removing a hook needs write access to all keys, because the call does not show which keys the hook protects."""


def _replaces(argv: Argv) -> bool:
    return len(argv) > 5 and argv[5].upper() == b"REPLACE"


def _parse_commands(ctx: Context, words: Argv, phase: Phase) -> tuple[str, ...]:
    """Parse the ON option, if ``words`` is not empty."""
    if not words:
        return ()
    if words[0].upper() != b"ON" or len(words) == 1:
        raise syntax_error()
    if phase == CHECK:
        raise CommandError("a CHECK hook cannot have ON, because other commands would bypass it")
    names = set()
    for word in words[1:]:
        found = TABLE.get(word.upper())
        is_known = found is not None and found.scope == "data" and not found.is_unknown_in(ctx.version)
        if found is None or not is_known or not found.write or "logged" in found.flags:
            raise CommandError(f"ON takes the names of write commands, which '{printable_arg(word)}' is not")
        names.add(found.name)
    return tuple(sorted(names))


def _find_function(ctx: Context, name: bytes, phase: Phase) -> Function:
    function = get_function_index(ctx.keyspace.library, ctx.version).find(name)
    if function is None:
        raise CommandError(f"there is no function '{printable_arg(name)}'; load its library with FUNCTION LOAD first")
    if function.runtime.legacy:
        raise CommandError("the function's library loads only in the interpreter of cluster version 3; update its code")
    if phase == AFTER and b"no-writes" in function.flags:
        raise CommandError("an AFTER hook can act only by writing, so its function cannot have the flag no-writes")
    return function


@versioned
def _creator_rules(ctx: Context) -> bytes | None:
    """Return the rules for a new hook, or None if its user is unrestricted. Raises CommandError if they are missing."""
    if ctx.caller is not None:
        return None if ctx.caller.rules == ALL_RULES else ctx.caller.rules
    # Shards have one route for HOOK.ADD, the catalog, and its orders may come from a shard that is not upgraded yet.
    if ctx.keyspace.slot_states is None:
        raise no_rights_error()
    return None


@_hook_command(
    "HOOK.ADD",
    arity=-5,
    flags="logged denyoom admin noscript",
    syntax="name pattern <BEFORE | CHECK | AFTER> function [REPLACE] [ON command [command ...]]",
    complexity="O(N) for N hooks",
    summary="Bind a library function to the keys that match a pattern, to transform writes (BEFORE), validate their "
    "results (CHECK) or react to them (AFTER). It runs with the caller's permissions, and refuses writes once it needs "
    "one that was revoked.",
    key_prefixes=lambda argv: pattern_access(argv[2]) + _ANY_PATTERN * _replaces(argv),
    events=no_events,
    growth=Growth.PROPORTIONAL,
    routing=CATALOG,
)
def hook_add(ctx: Context, argv: Argv) -> Reply:
    _, name, pattern, phase_name, function_name = argv[:5]
    old = find_hook(ctx, LUA, name)
    phase = _PHASES.get(phase_name.upper())
    if phase is None:
        raise CommandError("the phase of a hook is BEFORE, CHECK or AFTER")
    commands = _parse_commands(ctx, argv[5 + _replaces(argv) :], phase)
    function = _find_function(ctx, function_name, phase)
    hook = Hook(LUA, name, pattern, phase, function.program.digest, function.library, commands, _creator_rules(ctx))
    if old is not None and replace(old, user="") != hook and not _replaces(argv):
        raise CommandError(f"the {old} already exists with another definition; add REPLACE to change it")
    put_hook(ctx, replace(hook, user=creator_of(ctx)))
    return OK


@_hook_command(
    "HOOK.DEL",
    arity=2,
    flags="logged admin noscript",
    syntax="name",
    complexity="O(N) for N hooks",
    summary="Remove a hook and its errors. Returns 1 if it existed.",
    key_prefixes=lambda _argv: _ANY_PATTERN,
    events=no_events,
    routing=CATALOG,
)
def hook_del(ctx: Context, argv: Argv) -> Reply:
    return int(remove_hook(ctx, LUA, argv[1]))


def _merge_hooks(_argv: Argv, replies: list[Any]) -> Reply:
    hooks: dict[bytes, dict[bytes, Any]] = {}
    for hook in chain.from_iterable(replies):
        if (first := hooks.setdefault(hook[b"name"], hook)) is not hook:
            first[b"failures"] += hook[b"failures"]
    return [*hooks.values()]


@_hook_command(
    "HOOK.LIST",
    arity=1,
    flags="readonly admin noscript",
    complexity="O(N) for N hooks",
    summary="List the hooks of the selected database in the order in which they run, with their numbers of failures.",
    routing=all_shards(_merge_hooks),
)
def hook_list(ctx: Context, _argv: Argv) -> Reply:
    table = find_table(ctx)
    if table is None:
        return []
    return [
        {
            b"name": hook.name,
            b"pattern": hook.pattern,
            b"phase": hook.phase.encode(),
            b"function": hook.source,
            b"commands": [name.encode() for name in hook.commands],
            b"rights": hook.rules,
            b"failures": table.failures.counts[ctx.db_index, LUA, hook.name],
            **({b"user": hook.user.encode()} if hook.user else {}),
        }
        for hook in list_hooks(ctx, LUA)
    ]


def _merge_errors(argv: Argv, replies: list[Any]) -> Reply:
    """Merge the shards' errors, newest first. The shards have validated COUNT."""
    return [*islice(heapq.merge(*replies, key=itemgetter(b"time"), reverse=True), int(argv[2]) if argv[1:] else None)]


@_hook_command(
    "HOOK.ERRORS",
    arity=-1,
    flags="readonly admin noscript",
    syntax="[COUNT count]",
    complexity="O(N) for N errors",
    summary=f"List the errors of the selected database's AFTER hooks, newest first. The last {FAILURES_MAX} are kept.",
    reads_any_key=always,
    routing=all_shards(_merge_errors),
)
def hook_errors(ctx: Context, argv: Argv) -> Reply:
    table, count = find_table(ctx), FAILURES_MAX
    if len(argv) == 3 and argv[1].upper() == b"COUNT":
        count = min(count, parse_int(argv[2], "COUNT must be a positive integer", low=1))
    elif len(argv) != 1:
        raise syntax_error()
    if table is None:
        return []
    failures = (failure for failure in reversed(table.failures.latest) if failure.hook[0] == ctx.db_index)
    return [
        {
            b"index": failure.index,
            b"time": failure.time_ms,
            b"hook": failure.hook[2],
            b"key": failure.key,
            b"command": [*failure.command],
            b"error": failure.error,
        }
        for failure in islice(failures, count)
    ]
