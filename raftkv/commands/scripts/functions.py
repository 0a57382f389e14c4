"""FUNCTION and FCALL. Function libraries are replicated and persisted like data.

https://redis.io/docs/latest/develop/programmability/functions-intro/
"""

from __future__ import annotations

from functools import partial
from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import parse_int
from raftkv.commands.events import no_events
from raftkv.commands.glob import compile_glob
from raftkv.commands.help import data_help
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import new_budget
from raftkv.commands.routing import ANY_SHARD, BUSY_SHARD, CATALOG
from raftkv.commands.scripts.evaluation import check_flush, not_busy_error
from raftkv.commands.scripts.function_index import get_function_index, set_libraries
from raftkv.commands.scripts.runtime import get_runtime, keys_of_script, number_of_keys
from raftkv.commands.traits import Growth
from raftkv.errors import CommandError, LimitError
from raftkv.protocol.replies import OK, Reply, SetReply
from raftkv.rules import versioned
from raftkv.scripting import compiler_bytes, parse_library_shebang
from raftkv.store.extensions import check_may_set_libraries
from raftkv.store.jobs import table_bytes_max
from raftkv.store.library import Library
from raftkv.store.rdb.functions import dump_functions, load_functions

_WRITES: Final = "logged noscript stale skip_monitor no_mandatory_keys"
_READS: Final = "readonly noscript stale skip_monitor no_mandatory_keys"
_SYNTAX: Final = "function numkeys [key [key ...]] [arg [arg ...]]"
_FLAG_ORDER: Final = ("no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys")
_POLICIES: Final = (b"FLUSH", b"APPEND", b"REPLACE")
_function_command = partial(command, group="scripting", since="7.0.0")


# ------------------------------------------------------------------ calls
def _require_library(ctx: Context) -> Library:
    """Return the replicated store of scripts and function libraries.

    Raises CommandError if the selected database is eventually consistent, since functions run only in linearizable
    ones.
    """
    if ctx.db.eventual:
        raise LimitError(f"database {ctx.db_index} is eventual: load functions in a linearizable one, where they run")
    return ctx.keyspace.library


def _call(ctx: Context, argv: Argv, *, read_only: bool) -> Reply:
    function = get_function_index(_require_library(ctx), ctx.version).find(argv[1])
    if function is None:
        raise CommandError("Function not found")
    parse_int(argv[2], "Bad number of keys provided")
    count = number_of_keys(argv)
    reads = b"no-writes" in function.flags
    if read_only and not reads:
        raise CommandError("Can not execute a script with write flag using *_ro command.")
    return function.runtime.run(ctx, function.program, argv, count, function.flags, reads=reads)


@_function_command(
    "FCALL",
    arity=-3,
    flags=_WRITES,
    version=2,
    syntax=_SYNTAX,
    key_finder=keys_of_script,
    complexity="Depends on the function",
    summary="Call a library function atomically.",
    events=no_events,
    growth=Growth.SCRIPT,
)
def fcall(ctx: Context, argv: Argv) -> Reply:
    return _call(ctx, argv, read_only=False)


@_function_command(
    "FCALL_RO",
    arity=-3,
    flags=_READS,
    version=2,
    syntax=_SYNTAX,
    key_finder=keys_of_script,
    complexity="Depends on the function",
    summary="Call a read-only function on any node, without writing to the Raft log.",
)
def fcall_ro(ctx: Context, argv: Argv) -> Reply:
    return _call(ctx, argv, read_only=True)


# ------------------------------------------------------------------ libraries
@versioned
def _too_many_arguments(_ctx: Context, argv: Argv) -> CommandError:
    return CommandError(f"unknown subcommand or wrong number of arguments for '{argv[1].decode()}'. Try FUNCTION HELP.")


@versioned
def _listed_flags(_ctx: Context, flags: list[bytes]) -> Reply:
    """Return a function's flags as Redis lists them: each once, as simple strings in a fixed order."""
    return SetReply([flag for flag in _FLAG_ORDER if flag.encode() in flags])


@versioned
def _library_name(_ctx: Context, code: bytes) -> bytes:
    name = parse_library_shebang(code).name
    assert name is not None
    return name


@_function_command(
    "FUNCTION LOAD",
    arity=-3,
    flags="write denyoom noscript",
    version=2,
    syntax="[REPLACE] function-code",
    complexity="O(1)",
    summary="Load a function library on all nodes. Returns the library name.",
    routing=CATALOG,
)
@versioned
def function_load(ctx: Context, argv: Argv) -> Reply:
    library = _require_library(ctx)
    for word in argv[2:-1]:
        if word.upper() != b"REPLACE":
            raise CommandError(f"Unknown option given: {word[:100].decode('utf-8', 'backslashreplace')}")
    name = _library_name(ctx, argv[-1])
    if name in library.functions and len(argv) == 3:
        raise CommandError(f"Library '{name.decode()}' already exists")
    others = {item: code for item, code in library.functions.items() if item != name}
    libraries = {**others, name: argv[-1]}
    _load_libraries(ctx, library, libraries)
    return name


@_function_command(
    "FUNCTION DELETE",
    arity=3,
    flags="write noscript",
    version=2,
    syntax="library-name",
    summary="Delete a library and its functions, on all nodes.",
    routing=CATALOG,
)
def function_delete(ctx: Context, argv: Argv) -> Reply:
    library = _require_library(ctx)
    if argv[2] not in library.functions:
        raise CommandError("Library not found")
    libraries = {name: code for name, code in library.functions.items() if name != argv[2]}
    check_may_set_libraries(ctx.keyspace, libraries)
    library.set_functions(libraries)
    return OK


@_function_command(
    "FUNCTION FLUSH",
    arity=-2,
    flags="write noscript",
    version=2,
    syntax="[ASYNC | SYNC]",
    complexity="O(N) with N the number of functions",
    summary="Delete all libraries, on all nodes.",
    routing=CATALOG,
)
def function_flush(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 3:
        raise _too_many_arguments(ctx, argv)
    check_flush(argv, "FUNCTION FLUSH only supports SYNC|ASYNC option")
    check_may_set_libraries(ctx.keyspace, {})
    _require_library(ctx).set_functions({})
    return OK


@_function_command(
    "FUNCTION LIST",
    arity=-2,
    flags="noscript",
    version=2,
    syntax="[LIBRARYNAME library-name-pattern] [WITHCODE]",
    complexity="O(N) with N the number of functions",
    summary="List the libraries and their functions.",
    routing=ANY_SHARD,
)
def function_list(ctx: Context, argv: Argv) -> Reply:
    args, with_code, pattern = iter(argv[2:]), False, None
    for word in args:
        if not with_code and word.upper() == b"WITHCODE":
            with_code = True
        elif pattern is None and word.upper() == b"LIBRARYNAME":
            pattern = next(args, None)
            if pattern is None:
                raise CommandError("library name argument was not given")
        else:
            raise CommandError(f"Unknown argument {word[:100].decode('utf-8', 'backslashreplace')}")
    library = ctx.keyspace.library
    matches = compile_glob(pattern, ignore_case=True) if pattern is not None else lambda _name: True
    found = []
    for name, code in library.functions.items():
        if not matches(name):
            continue
        functions: Reply = [
            {b"name": item, b"description": function.description, b"flags": _listed_flags(ctx, function.flags)}
            for item, function in get_function_index(library, ctx.version).by_name.items()
            if function.library == name
        ]
        entry: Reply = {b"library_name": name, b"engine": b"LUA", b"functions": functions}
        found.append({**entry, b"library_code": code} if with_code else entry)
    return found


@_function_command(
    "FUNCTION STATS",
    arity=2,
    flags="noscript allow_busy",
    version=2,
    summary="Count the libraries and functions. Never reports a running function, because functions run atomically.",
    routing=ANY_SHARD,
)
def function_stats(ctx: Context, _argv: Argv) -> Reply:
    library = ctx.keyspace.library
    functions = get_function_index(library, ctx.version).by_name
    counts: Reply = {b"libraries_count": len(library.functions), b"functions_count": len(functions)}
    return {b"running_script": None, b"engines": {b"LUA": counts}}


@_function_command(
    "FUNCTION KILL",
    arity=2,
    flags="noscript allow_busy",
    version=2,
    summary="The same as SCRIPT KILL.",
    routing=BUSY_SHARD,
)
def function_kill(_ctx: Context, _argv: Argv) -> Reply:
    raise not_busy_error()


@_function_command(
    "FUNCTION DUMP",
    arity=2,
    flags="noscript",
    version=2,
    complexity="O(N) with N the number of functions",
    summary="Serialize all libraries in a format that Redis can restore.",
    routing=ANY_SHARD,
)
def function_dump(ctx: Context, _argv: Argv) -> Reply:
    return dump_functions(ctx.keyspace.library.functions.values())


@_function_command(
    "FUNCTION RESTORE",
    arity=-3,
    flags="write denyoom noscript",
    version=2,
    syntax="serialized-value [FLUSH | APPEND | REPLACE]",
    complexity="O(N) with N the number of functions",
    summary="Load libraries from a FUNCTION DUMP payload of raftkv or Redis.",
    routing=CATALOG,
)
@versioned
def function_restore(ctx: Context, argv: Argv) -> Reply:
    library = _require_library(ctx)
    if len(argv) > 4:
        raise _too_many_arguments(ctx, argv)
    policy = argv[3].upper() if len(argv) > 3 else b"APPEND"
    if policy not in _POLICIES:
        raise CommandError("Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.")
    libraries = {} if policy == b"FLUSH" else dict(library.functions)
    for code in load_functions(argv[2]):
        name = _library_name(ctx, code)
        if name in libraries and policy != b"REPLACE":
            raise CommandError(f"Library {name.decode()} already exists")
        libraries.pop(name, None)
        libraries[name] = code
    _load_libraries(ctx, library, libraries)
    return OK


@_function_command(
    "FUNCTION HELP",
    arity=2,
    flags="loading stale",
    version=2,
    summary="List the FUNCTION subcommands.",
    script_cost=costs.fixed(800),
    routing=ANY_SHARD,
)
def function_help(ctx: Context, _argv: Argv) -> Reply:
    return data_help(ctx, "FUNCTION")


def _load_libraries(ctx: Context, library: Library, libraries: dict[bytes, bytes]) -> None:
    """Replace all libraries, and run the new ones within the request's budget. Raises CommandError."""
    check_may_set_libraries(ctx.keyspace, libraries)
    engine = get_runtime(library, ctx.version).engine
    if (memory := ctx.memory or new_budget(ctx)) is not None:
        stored = get_function_index(library, ctx.version).by_code  # built first, because only some replicas have it
        memory.require(sum([compiler_bytes(code) for code in libraries.values() if code not in stored]))
    added = sum(map(len, libraries.values())) - sum(map(len, library.functions.values()))
    library.check_room(added, table_bytes_max(ctx.keyspace.job_limits))
    engine.budget, engine.watchdog = memory, ctx.watchdog
    try:
        set_libraries(library, libraries, ctx.version)
    finally:
        engine.budget = engine.watchdog = None
