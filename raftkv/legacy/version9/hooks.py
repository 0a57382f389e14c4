"""Hooks, schemas and the rights that they run with."""

from __future__ import annotations

from raftkv.access import scripts
from raftkv.commands.registry import Argv, Command, Context
from raftkv.hooks import commands, gate
from raftkv.hooks.gate import HookGate
from raftkv.hooks.hook import CHECK, Hook
from raftkv.hooks.lua import LuaCalls
from raftkv.hooks.table import check_limits, put_hook
from raftkv.legacy import amends, replaces
from raftkv.legacy.version10 import hook_trials, hooks
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import Rule
from raftkv.schemas.commands import KIND, schema_set
from raftkv.schemas.dialects import Dialect
from raftkv.schemas.validator import SchemaValidator
from raftkv.work import WorkBudget


@replaces(scripts._with_all_rules)
def _with_all_rules(argv: Argv, _version: int) -> Argv:
    """Version 9 would take explicit rules for a restriction."""
    return argv


@amends(scripts._resolve)
def _resolve(newer: Rule, rules: bytes, caller: bytes, word: bytes, version: int) -> tuple[object, ...]:
    """A script that came through the proxy was like any other."""
    name, _, _, wrapped = newer(rules, caller, word, version)
    return name, scripts.RestrictedCaller.of(rules, caller.removeprefix(scripts._VIA_PROXY)), False, wrapped


@replaces(commands._creator_rules)
def _creator_rules(ctx: Context) -> bytes | None:
    return None if ctx.caller is None else ctx.caller.rules


@replaces(LuaCalls._call_with_command)
def _call_with_whole_command(
    lua: LuaCalls,
    ctx: Context,
    hook: Hook,
    key: bytes,
    _command: Command,
    args: Argv,
    budget: WorkBudget,
    *,
    reads: bool,
) -> tuple[Reply, Argv]:
    return lua._call(ctx, hook, key, args, budget, reads=reads), args


@amends(gate._has_keys)
def _has_keys(newer: Rule, ctx: Context, command: Command) -> bool:
    return command.name != "FT.DROPINDEX" and newer(ctx, command)


@replaces(HookGate._ask_before, HookGate._note_replaced)
def _skip(*_args: object) -> None:
    """BEFORE hooks saw only the keys that a command named, and hooks ON XADD saw only that command."""


@replaces(hooks._may_refuse)
def _may_refuse(_gate: HookGate, _ctx: Context, argv: Argv, refusable: tuple[bytes, ...]) -> bool:
    return any(word.startswith(refusable) for word in argv[1:])


@amends(hook_trials._ends_trial)
def _ends_trial(newer: Rule, ctx: Context, command: Command, argv: Argv) -> bool:
    return bool(newer(ctx, command, argv)) or command.checks_writes


@replaces(hook_trials.Trial.must_repeat)
def _must_repeat(*_args: object) -> bool:
    return False


@replaces(schema_set)
def _schema_set(ctx: Context, argv: Argv) -> Reply:
    name, pattern, source = argv[1:]
    hook = Hook(KIND, name, pattern, CHECK, source)
    check_limits(ctx, hook)  # these errors come first
    SchemaValidator(source, Dialect.V9_ENTRY)
    put_hook(ctx, hook)
    return OK
