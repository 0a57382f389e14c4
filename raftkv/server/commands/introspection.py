"""COMMAND: describes the command table to clients, in Redis 7.0's formats.

Cluster clients route by COMMAND and COMMAND GETKEYS, and redis-cli builds completions and hints from COMMAND DOCS.
Sources: https://redis.io/docs/latest/commands/command/, command-docs, command-list. The RESP3 types (sets, maps) were
checked against redis-server 7.0.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from raftkv.commands.glob import compile_glob
from raftkv.commands.key_specs import key_flags_for_call, key_spec_flags
from raftkv.commands.registry import TABLE, Argv, Command, all_commands, command, lookup
from raftkv.commands.traits import KeywordKeys
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply, SetReply
from raftkv.server.commands.common import declare_help, unknown_subcommand
from raftkv.server.commands.syntax import Argument, parse_syntax

FLAG_ORDER: Final = (
    "write",
    "readonly",
    "denyoom",
    "admin",
    "pubsub",
    "noscript",
    "blocking",
    "loading",
    "stale",
    "skip_monitor",
    "skip_slowlog",
    "fast",
    "no_auth",
    "may_replicate",
    "no_mandatory_keys",
    "no_async_loading",
    "no_multi",
    "movablekeys",
    "allow_busy",
)
"""The flags reported to clients, in Redis' order. Other flags (``dangerous``) only determine ACL categories."""
_introspection_command = partial(command, flags="loading stale", group="server", scope="server")


def subcommands(declared: Command) -> list[Command]:
    """Return the distinct subcommands of a command such as CONFIG, sorted by name."""
    return sorted({id(sub): sub for sub in declared.subcommands.values()}.values(), key=lambda sub: sub.name)


def is_container(declared: Command) -> bool:
    """Return whether the command only holds subcommands. COMMAND is not a container, because it also runs alone."""
    return bool(declared.subcommands) and declared.syntax.startswith("subcommand ")


def with_subcommands(commands: Iterable[Command]) -> list[Command]:
    """Return the commands, each followed by its subcommands."""
    return [found for command in commands for found in (command, *subcommands(command))]


def find(name: bytes) -> Command | None:
    """Look up a command by a case-insensitive name such as ``get``, ``config`` or ``config|set``."""
    parent, _, sub = name.upper().partition(b"|")
    found = TABLE.get(parent)
    if found is None or not sub:
        return None if sub or b"|" in name else found
    return found.subcommands.get(sub)


# ---------------------------------------------------------------- COMMAND, COMMAND INFO
def visible_flags(declared: Command) -> list[str]:
    """Return the command's flags that are reported to clients."""
    flags = declared.flags | {"movablekeys"} if declared.key_finder is not None else declared.flags
    return [flag for flag in FLAG_ORDER if flag in flags]


def _key_specs(declared: Command) -> list[Reply]:
    """Return the command's key specs: a single spec for all keys, or one for the first key and one for the rest."""
    first, last, step = declared.keys
    uses = key_spec_flags(declared)
    if declared.keyword_keys:
        fixed = [_key_range(uses[0], first, last, step)] if first else []
        return [*fixed, *map(_keyword_keys, declared.keyword_keys)]
    if not first:
        words = declared.syntax.split()
        step = 2 if "numkeys key value" in declared.syntax else 1
        counted = declared.key_finder is not None and "numkeys" in words
        return [_counted_keys(uses[0], words.index("numkeys") + 1, step)] if counted else []
    if len(uses) == 1:
        return [_key_range(uses[0], first, last, step)]
    others = _counted_keys(uses[1], first + 1) if last == first else _key_range(uses[1], first + 1, last, step)
    return [_key_range(uses[0], first, first, step), others]


def _key_range(use: list[str], first: int, last: int, step: int) -> Reply:
    where: Reply = {b"lastkey": last - first if last >= 0 else last, b"keystep": step, b"limit": 0}
    return _key_spec(use, first, b"range", where)


def _counted_keys(use: list[str], at: int, step: int = 1) -> Reply:
    """Return the COMMAND key spec for keys that are preceded by their number, as in ``numkeys key [key ...]``."""
    return _key_spec(use, at, b"keynum", {b"keynumidx": 0, b"firstkey": 1, b"keystep": step})


def _key_spec(use: list[str], at: int, kind: bytes, where: Reply) -> Reply:
    begin: Reply = {b"type": b"index", b"spec": {b"index": at}}
    return {b"flags": SetReply(use), b"begin_search": begin, b"find_keys": {b"type": kind, b"spec": where}}


def _keyword_keys(keys: KeywordKeys) -> Reply:
    """Return the COMMAND key spec for keys that follow a keyword. If ``keys`` has no keyword, the spec has type
    ``unknown``, so clients must use COMMAND GETKEYS to find the keys.
    """
    flags: Reply = SetReply(keys.flags.split())
    if keys.keyword is None:
        unknown: Reply = {b"type": b"unknown", b"spec": {}}
        return {b"flags": flags, b"begin_search": unknown, b"find_keys": unknown}
    begin: Reply = {b"type": b"keyword", b"spec": {b"keyword": keys.keyword.encode(), b"startfrom": keys.start}}
    where: Reply = {b"lastkey": keys.last, b"keystep": 1, b"limit": keys.limit}
    return {b"flags": flags, b"begin_search": begin, b"find_keys": {b"type": b"range", b"spec": where}}


def info_entry(declared: Command) -> list[Reply]:
    """Return the ten elements of a command's COMMAND INFO entry."""
    subs = [info_entry(sub) for sub in subcommands(declared)]
    return [
        declared.wire_name.encode(),
        declared.arity,
        SetReply(visible_flags(declared)),
        *declared.keys,
        SetReply(f"@{category}" for category in declared.categories()),
        SetReply(declared.routing.tips() if declared.routing else ()),
        SetReply(_key_specs(declared)),
        subs or SetReply(),
    ]


@_introspection_command(
    "COMMAND",
    arity=-1,
    acl_categories="connection",
    since="2.8.13",
    summary="Return details of every command.",
    complexity="O(N) with N the number of commands",
)
def command_(_context: object, argv: Argv) -> Reply:
    if len(argv) > 1:
        raise unknown_subcommand(argv)
    return [info_entry(command) for command in all_commands()]


@_introspection_command(
    "COMMAND INFO",
    arity=-2,
    since="2.8.13",
    syntax="[command-name [command-name ...]]",
    summary="Return details of the given commands, with nil for each unknown name.",
    complexity="O(N) with N the number of commands requested",
)
def command_info(_context: object, argv: Argv) -> Reply:
    if len(argv) == 2:
        return [info_entry(command) for command in all_commands()]
    found = [find(name) for name in argv[2:]]
    distinct = {command.full_name: command for command in found if command is not None}
    entries = {name: info_entry(command) for name, command in distinct.items()}
    return [None if command is None else entries[command.full_name] for command in found]


@_introspection_command(
    "COMMAND COUNT",
    arity=2,
    since="2.8.13",
    summary="Return the number of commands.",
)
def command_count(_context: object, _argv: Argv) -> Reply:
    return len(all_commands())


# ---------------------------------------------------------------- COMMAND DOCS
def _argument_entry(argument: Argument) -> Reply:
    entry: dict[bytes, Reply] = {b"name": argument.name.encode(), b"type": argument.type.encode()}
    if argument.type == "key":
        entry[b"key_spec_index"] = 0
    if argument.token:
        entry[b"token"] = argument.token.encode()
    flags = [name for name in ("optional", "multiple") if getattr(argument, name)]
    if flags:
        entry[b"flags"] = SetReply(flags)
    if argument.arguments:
        entry[b"arguments"] = [_argument_entry(argument) for argument in argument.arguments]
    return entry


def docs_entry(declared: Command) -> dict[bytes, Reply]:
    """Return a command's COMMAND DOCS entry."""
    entry: dict[bytes, Reply] = {
        b"summary": declared.summary.encode(),
        b"since": declared.since.encode(),
        b"group": declared.group.encode(),
        b"complexity": declared.complexity.encode(),
    }
    subs = subcommands(declared)
    if subs:
        entry[b"subcommands"] = {sub.wire_name.encode(): docs_entry(sub) for sub in subs}
    elif declared.syntax:
        entry[b"arguments"] = [_argument_entry(argument) for argument in parse_syntax(declared.syntax)]
    return entry


@_introspection_command(
    "COMMAND DOCS",
    arity=-2,
    since="7.0.0",
    syntax="[command-name [command-name ...]]",
    summary="Return the documentation of commands. Unknown names are skipped.",
    complexity="O(N) with N the number of commands requested",
)
def command_docs(_context: object, argv: Argv) -> Reply:
    found = map(find, dict.fromkeys(argv[2:])) if len(argv) > 2 else all_commands()
    return {command.wire_name.encode(): docs_entry(command) for command in found if command is not None}


# ---------------------------------------------------------------- COMMAND LIST
def _name_filter(kind: bytes, value: bytes) -> Callable[[Command], bool]:
    if kind == b"ACLCAT":
        category = value.decode("utf-8", "replace").lower()
        return lambda command: category in command.categories()
    if kind == b"PATTERN":
        matches = compile_glob(value, ignore_case=True)
        return lambda command: matches(command.wire_name.encode())
    if kind == b"MODULE":
        return lambda _command: False
    raise CommandError("syntax error")


@_introspection_command(
    "COMMAND LIST",
    arity=-2,
    since="7.0.0",
    syntax="[FILTERBY <MODULE module-name | ACLCAT category | PATTERN pattern>]",
    summary="List command names.",
    complexity="O(N) with N the number of commands",
)
def command_list(_context: object, argv: Argv) -> Reply:
    every = with_subcommands(all_commands())
    if len(argv) == 2:
        return [command.wire_name.encode() for command in every]
    if len(argv) != 5 or argv[2].upper() != b"FILTERBY":
        raise CommandError("syntax error")
    wanted = _name_filter(argv[3].upper(), argv[4])
    return [command.wire_name.encode() for command in every if wanted(command)]


# ---------------------------------------------------------------- COMMAND GETKEYS
def _keys_in(words: Argv) -> tuple[Command, list[bytes]]:
    if find(words[0]) is None or b"|" in words[0]:
        raise CommandError("Invalid command specified")
    try:
        command = lookup(words)
    except CommandError:
        raise CommandError("Invalid number of arguments specified for command") from None
    if command.key_finder is None and not command.keys[0]:
        raise CommandError("The command has no key arguments")
    keys = command.keys_of(words)
    if not keys and "no_mandatory_keys" not in command.flags:
        raise CommandError("Invalid arguments specified for command")
    return command, keys


@_introspection_command(
    "COMMAND GETKEYS",
    arity=-4,
    since="2.8.13",
    syntax="command [arg [arg ...]]",
    summary="Extract the keys from a command.",
    complexity="O(N) with N the number of arguments",
)
def command_getkeys(_context: object, argv: Argv) -> Reply:
    return _keys_in(argv[2:])[1]


@_introspection_command(
    "COMMAND GETKEYSANDFLAGS",
    arity=-4,
    since="7.0.0",
    syntax="command [arg [arg ...]]",
    summary="Extract the keys from a command, each with its access flags.",
    complexity="O(N) with N the number of arguments",
)
def command_getkeysandflags(_context: object, argv: Argv) -> Reply:
    command, keys = _keys_in(argv[2:])
    uses = key_flags_for_call(command, argv[2:], len(keys))
    return [[key, SetReply(use)] for key, use in zip(keys, uses, strict=True)]


declare_help("COMMAND", "server", "5.0.0")
