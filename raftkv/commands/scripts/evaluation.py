"""EVAL, EVALSHA and SCRIPT. Every replica runs a script when it applies the log entry. The _RO variants run
as reads.
"""

from __future__ import annotations

from functools import partial

from raftkv.commands import costs
from raftkv.commands.events import no_events
from raftkv.commands.help import data_help
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import ANY_SHARD, BUSY_SHARD, CATALOG, Route, Routing
from raftkv.commands.scripts.locks import LOCK_SCRIPTS
from raftkv.commands.scripts.runtime import (
    SMALL_COUNTS,
    UNCHECKED_CODE_BYTES_MAX,
    Script,
    digest_of,
    get_runtime,
    keys_of_script,
    number_of_keys,
)
from raftkv.commands.traits import Growth
from raftkv.errors import CommandError, RefusedError
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import versioned
from raftkv.store.jobs import table_bytes_max
from raftkv.store.library import Library
from raftkv.versions import LATEST

_WRITES = "logged noscript stale skip_monitor no_mandatory_keys"
_READS = "readonly noscript stale skip_monitor no_mandatory_keys"
_SYNTAX = "numkeys [key [key ...]] [arg [arg ...]]"
_COST = "Depends on the script"
_SHA_LENGTH = 40
_script_command = partial(command, group="scripting")


def not_busy_error() -> CommandError:
    """Return the reply to a SCRIPT KILL or FUNCTION KILL that reaches the state machine, where no other script can be
    running. The server answers them itself while a script is interrupted (:mod:`raftkv.consensus.repair.slow_scripts`).
    """
    return CommandError("No scripts in execution right now.", code="NOTBUSY")


@versioned
def no_debugger_error(_version: int = LATEST) -> CommandError:
    """Return the error that says that there is no Lua debugger.

    It is the reply to SCRIPT DEBUG, and to every EVAL on that connection until SCRIPT DEBUG NO.
    """
    return RefusedError(
        "the Lua debugger is not supported, because scripts run on every replica and cannot pause. Use redis.log, or "
        "debug the script on Redis. This connection refuses EVAL until you send SCRIPT DEBUG NO"
    )


def _is_read_only(script: Script, *, read_only: bool) -> bool:
    """Return whether the script must run read-only. Raises CommandError if an _RO command runs a script whose flags
    allow writes.
    """
    if script.flags is None:
        return read_only
    reads = b"no-writes" in script.flags
    if read_only and not reads:
        raise CommandError("Can not execute a script with write flag using *_ro command.")
    return reads


# ------------------------------------------------------------------ by source
@_script_command(
    "EVAL",
    arity=-3,
    flags=_WRITES,
    since="2.6.0",
    version=2,
    syntax=f"script {_SYNTAX}",
    key_finder=keys_of_script,
    complexity=_COST,
    summary="Run a Lua script atomically.",
    events=no_events,
    growth=Growth.SCRIPT,
)
@versioned
def eval_(ctx: Context, argv: Argv) -> Reply:
    count = 1 if argv[2] == b"1" and len(argv) > 3 else number_of_keys(argv)
    library = ctx.keyspace.library
    runtime = library.runtimes.get(ctx.version) or get_runtime(library, ctx.version)
    script = runtime.scripts.get(argv[1])
    if script is None or len(argv[1]) > UNCHECKED_CODE_BYTES_MAX:
        script = runtime.script(ctx, argv[1])
    if script.program.digest not in library.scripts:
        library.cache_transient(script.program.digest, argv[1], table_bytes_max(ctx.keyspace.job_limits))
    reads = script.flags is not None and b"no-writes" in script.flags
    return runtime.run(ctx, script.program, argv, count, script.flags, reads)


@_script_command(
    "EVAL_RO",
    arity=-3,
    flags=_READS,
    since="7.0.0",
    version=2,
    syntax=f"script {_SYNTAX}",
    key_finder=keys_of_script,
    complexity=_COST,
    summary="Run a read-only Lua script on any node, without writing to the Raft log.",
)
def eval_ro(ctx: Context, argv: Argv) -> Reply:
    count = number_of_keys(argv)
    runtime = get_runtime(ctx.keyspace.library, ctx.version)
    script = runtime.script(ctx, argv[1])
    return runtime.run(ctx, script.program, argv, count, script.flags, reads=_is_read_only(script, read_only=True))


# ------------------------------------------------------------------ by SHA-1
@_script_command(
    "EVALSHA",
    arity=-3,
    flags=_WRITES,
    since="2.6.0",
    version=2,
    syntax=f"sha1 {_SYNTAX}",
    key_finder=keys_of_script,
    complexity=_COST,
    summary="Run a script from the cluster-wide script cache by its SHA-1.",
    events=no_events,
    growth=Growth.SCRIPT,
)
@versioned
def evalsha(ctx: Context, argv: Argv, read_only: bool = False) -> Reply:
    library = ctx.keyspace.library
    try:
        count, text, runtime = SMALL_COUNTS[argv[2]], library.scripts[argv[1]], library.runtimes[ctx.version]
    except KeyError:
        count, text = 0, b""
    if not text or count + 3 > len(argv):
        count, text = _find_script(library, argv)
        runtime = get_runtime(library, ctx.version)
    script = runtime.scripts.get(text) or runtime.compiled(ctx, text)
    reads = read_only if script.flags is None else _is_read_only(script, read_only=read_only)
    return runtime.run(ctx, script.program, argv, count, script.flags, reads)


def _find_script(library: Library, argv: Argv) -> tuple[int, bytes]:
    """Return the number of keys and the text of any EVALSHA. Raises CommandError."""
    if len(name := argv[1].lower()) == _SHA_LENGTH:
        count = number_of_keys(argv)
        if text := library.scripts.get(name) or LOCK_SCRIPTS.get(name):
            return count, text
    raise CommandError("No matching script. Please use EVAL.", code="NOSCRIPT")


@_script_command(
    "EVALSHA_RO",
    arity=-3,
    flags=_READS,
    since="7.0.0",
    version=2,
    syntax=f"sha1 {_SYNTAX}",
    key_finder=keys_of_script,
    complexity=_COST,
    summary="Run a cached read-only script by its SHA-1 on any node, without writing to the Raft log.",
)
def evalsha_ro(ctx: Context, argv: Argv) -> Reply:
    return evalsha(ctx, argv, read_only=True)


# ------------------------------------------------------------------ SCRIPT
@_script_command(
    "SCRIPT LOAD",
    arity=3,
    flags="logged noscript stale",
    since="2.6.0",
    version=2,
    syntax="script",
    complexity="O(N) in the length of the script",
    summary="Load a script into the cache of all nodes. Returns its SHA-1.",
    routing=CATALOG,
)
@versioned
def script_load(ctx: Context, argv: Argv) -> Reply:
    library = ctx.keyspace.library
    name = digest_of(argv[2])
    if not library.is_loaded(name):
        library.check_room(len(argv[2]), table_bytes_max(ctx.keyspace.job_limits))
    get_runtime(library, ctx.version).script(ctx, argv[2])  # raises if it does not compile
    library.load(name, argv[2])
    return name


@_script_command(
    "SCRIPT EXISTS",
    arity=-3,
    flags="noscript",
    since="2.6.0",
    version=2,
    syntax="sha1 [sha1 ...]",
    complexity="O(N)",
    summary="Check whether scripts are in the cache. Returns 1 or 0 for each SHA-1.",
    routing=Routing(Route.SCRIPT_CACHE),
)
@versioned
def script_exists(ctx: Context, argv: Argv) -> Reply:
    return [int(name.lower() in ctx.keyspace.library.scripts) for name in argv[2:]]


def check_flush(argv: Argv, message: str) -> None:
    """Raise CommandError(message) unless the option is SYNC, ASYNC or absent. Both modes behave the same here."""
    if len(argv) > 3 or (len(argv) == 3 and argv[2].upper() not in {b"SYNC", b"ASYNC"}):
        raise CommandError(message)


@_script_command(
    "SCRIPT FLUSH",
    arity=-2,
    flags="logged noscript",
    since="2.6.0",
    version=2,
    syntax="[ASYNC | SYNC]",
    complexity="O(N) with N the number of scripts",
    summary="Empty the script cache on all nodes.",
    routing=CATALOG,
)
def script_flush(ctx: Context, argv: Argv) -> Reply:
    check_flush(argv, "SCRIPT FLUSH only support SYNC|ASYNC option")
    ctx.keyspace.library.flush()
    return OK


@_script_command(
    "SCRIPT KILL",
    arity=2,
    flags="noscript allow_busy",
    since="2.6.0",
    version=2,
    summary="Abort the slow script or function that blocks this node's log, even if it has written.",
    routing=BUSY_SHARD,
)
def script_kill(_ctx: Context, _argv: Argv) -> Reply:
    raise not_busy_error()


@_script_command(
    "SCRIPT DEBUG",
    arity=3,
    flags="noscript",
    since="3.2.0",
    version=2,
    syntax="<YES | SYNC | NO>",
    summary="Only NO is accepted. Scripts run on every replica, so they cannot pause for a debugger.",
    routing=ANY_SHARD,
)
def script_debug(ctx: Context, argv: Argv) -> Reply:
    mode = argv[2].upper()
    if mode == b"NO":
        return OK
    if mode not in {b"YES", b"SYNC"}:
        raise CommandError("Use SCRIPT DEBUG YES/SYNC/NO")
    raise no_debugger_error(ctx.version)


@_script_command(
    "SCRIPT HELP",
    arity=2,
    flags="loading stale",
    since="5.0.0",
    version=2,
    summary="List the SCRIPT subcommands.",
    script_cost=costs.fixed(800),
    routing=ANY_SHARD,
)
def script_help(ctx: Context, _argv: Argv) -> Reply:
    return data_help(ctx, "SCRIPT")
