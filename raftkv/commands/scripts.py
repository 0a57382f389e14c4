"""EVAL, EVALSHA and SCRIPT. Every replica runs a script when it applies its entry; the _RO forms are reads."""

from __future__ import annotations

from raftkv.commands.json_versions import note_script
from raftkv.commands.lock_scripts import LOCK_SCRIPTS, is_built_in, run_natively
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.script_runs import Script, digest_of, keys_of_script, number_of_keys, runs_of
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply

_WRITES = "logged noscript stale skip_monitor no_mandatory_keys"
_READS = "readonly noscript stale skip_monitor no_mandatory_keys"
_SYNTAX = "numkeys [key [key ...]] [arg [arg ...]]"
_COST = "Depends on the script"
_SHA_LENGTH = 40
_HELP = [
    "SCRIPT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "DEBUG (YES|SYNC|NO)",
    "    Refused: every replica runs a script, and none can wait for a person.",
    "EXISTS <sha1> [<sha1> ...]",
    "    Return information about the existence of the scripts in the script cache.",
    "FLUSH [ASYNC|SYNC]",
    "    Flush the Lua scripts cache, on all nodes.",
    "KILL",
    "    Nothing to kill: a script is stopped by itself after a number of steps.",
    "LOAD <script>",
    "    Load a script into the scripts cache of all nodes, without executing it.",
    "HELP",
    "    Prints this help.",
]


def not_busy() -> CommandError:
    """Commands wait for a script: when one of them runs, there is none."""
    return CommandError("No scripts in execution right now.", code="NOTBUSY")


def no_debugger() -> CommandError:
    """Of SCRIPT DEBUG, and of the scripts that were to be debugged."""
    return CommandError(
        "the debugger is not there: every replica runs a script, and none can wait for a person. Use redis.log, or try the "
        "script on a Redis. This connection runs no EVAL until SCRIPT DEBUG NO"
    )


def _reads(script: Script, *, read_only: bool) -> bool:
    """Whether the script may not write. Raises CommandError when it declares no such thing and would have to."""
    if script.flags is None:
        return read_only
    reads = b"no-writes" in script.flags
    if read_only and not reads:
        raise CommandError("Can not execute a script with write flag using *_ro command.")
    return reads


# ------------------------------------------------------------------ by their texts
@command(
    "EVAL", arity=-3, flags=_WRITES, group="scripting", since="2.6.0", version=2, syntax=f"script {_SYNTAX}",
    key_finder=keys_of_script, complexity=_COST, summary="Run a script in Lua, in one step.",
)  # fmt: skip
def eval_(ctx: Context, argv: Argv) -> Reply:
    count = number_of_keys(argv)
    library = ctx.keyspace.library
    runs = runs_of(library, ctx.version)
    script = runs.script(argv[1])
    if script.program.digest not in library.scripts:
        library.pass_by(script.program.digest, argv[1])
    note_script(ctx, argv[1])
    reads = script.flags is not None and b"no-writes" in script.flags
    return runs.run(ctx, script.program, argv, count, script.flags, reads=reads)


@command(
    "EVAL_RO", arity=-3, flags=_READS, group="scripting", since="7.0.0", version=2, syntax=f"script {_SYNTAX}",
    key_finder=keys_of_script, complexity=_COST, summary="Run a script that only reads, on any node and without the log.",
)  # fmt: skip
def eval_ro(ctx: Context, argv: Argv) -> Reply:
    count = number_of_keys(argv)
    runs = runs_of(ctx.keyspace.library, ctx.version)
    script = runs.script(argv[1])
    return runs.run(ctx, script.program, argv, count, script.flags, reads=_reads(script, read_only=True))


# ------------------------------------------------------------------ by their digests
def _run_known(ctx: Context, argv: Argv, *, read_only: bool) -> Reply:
    name = argv[1] if len(argv[1]) == _SHA_LENGTH else b""
    count = number_of_keys(argv) if name else 0
    if ctx.native_locks:
        return run_natively(ctx, name, argv[3 : 3 + count], argv[3 + count :])
    library = ctx.keyspace.library
    text = library.scripts.get(name) or library.scripts.get(name.lower()) or LOCK_SCRIPTS.get(name.lower())
    if text is None:
        raise CommandError("No matching script. Please use EVAL.", code="NOSCRIPT")
    runs = runs_of(library, ctx.version)
    script = runs.script(text)
    return runs.run(ctx, script.program, argv, count, script.flags, reads=_reads(script, read_only=read_only))


@command(
    "EVALSHA", arity=-3, flags=_WRITES, group="scripting", since="2.6.0", version=2, syntax=f"sha1 {_SYNTAX}",
    key_finder=keys_of_script, complexity=_COST, summary="Run a script that any node has seen, named by the SHA-1 of its text.",
)  # fmt: skip
def evalsha(ctx: Context, argv: Argv) -> Reply:
    return _run_known(ctx, argv, read_only=False)


@command(
    "EVALSHA_RO", arity=-3, flags=_READS, group="scripting", since="7.0.0", version=2, syntax=f"sha1 {_SYNTAX}",
    key_finder=keys_of_script, complexity=_COST, summary="EVALSHA of a script that only reads, on any node and without the log.",
)  # fmt: skip
def evalsha_ro(ctx: Context, argv: Argv) -> Reply:
    return _run_known(ctx, argv, read_only=True)


# ------------------------------------------------------------------ SCRIPT
@command(
    "SCRIPT LOAD", arity=3, flags="logged noscript stale", group="scripting", since="2.6.0", version=2, syntax="script",
    complexity="O(N) in the length of the script", summary="Make a script known to all nodes; the SHA-1 of its text.",
)  # fmt: skip
def script_load(ctx: Context, argv: Argv) -> Reply:
    library = ctx.keyspace.library
    name = digest_of(argv[2])
    if ctx.native_locks and not is_built_in(name):
        raise CommandError("scripting is not supported yet: only the scripts of redis-py's Lock are known")
    if ctx.version > 1:
        runs_of(library, ctx.version).script(argv[2])
        library.load(name, argv[2])
        note_script(ctx, argv[2])
    return name


@command(
    "SCRIPT EXISTS", arity=-3, flags="noscript", group="scripting", since="2.6.0", version=2, syntax="sha1 [sha1 ...]",
    complexity="O(N)", summary="Of each SHA-1 whether EVALSHA knows it: 1 or 0.",
)  # fmt: skip
def script_exists(ctx: Context, argv: Argv) -> Reply:
    if ctx.native_locks:
        return [int(is_built_in(name)) for name in argv[2:]]
    return [int(name.lower() in ctx.keyspace.library.scripts) for name in argv[2:]]


def check_flush(argv: Argv, refusal: str) -> None:
    """Raise CommandError unless ``argv`` ends with SYNC, ASYNC or neither; both mean the same here."""
    if len(argv) > 3 or (len(argv) == 3 and argv[2].upper() not in {b"SYNC", b"ASYNC"}):
        raise CommandError(refusal)


@command(
    "SCRIPT FLUSH", arity=-2, flags="logged noscript", group="scripting", since="2.6.0", version=2, syntax="[ASYNC | SYNC]",
    complexity="O(N) with N the number of scripts", summary="Forget all scripts, on all nodes.",
)  # fmt: skip
def script_flush(ctx: Context, argv: Argv) -> Reply:
    check_flush(argv, "SCRIPT FLUSH only support SYNC|ASYNC option")
    ctx.keyspace.library.flush()
    return OK


@command(
    "SCRIPT KILL", arity=2, flags="noscript allow_busy", group="scripting", since="2.6.0", version=2,
    summary="Nothing to kill: a script is stopped by itself after a number of steps, and others wait for it.",
)  # fmt: skip
def script_kill(_ctx: Context, _argv: Argv) -> Reply:
    raise not_busy()


@command(
    "SCRIPT DEBUG", arity=3, flags="noscript", group="scripting", since="3.2.0", version=2, syntax="<YES | SYNC | NO>",
    summary="Refused, but for NO: every replica runs a script, and none can wait for a person.",
)  # fmt: skip
def script_debug(_ctx: Context, argv: Argv) -> Reply:
    mode = argv[2].upper()
    if mode == b"NO":
        return OK
    if mode not in {b"YES", b"SYNC"}:
        raise CommandError("Use SCRIPT DEBUG YES/SYNC/NO")
    raise no_debugger()


@command(
    "SCRIPT HELP", arity=2, flags="loading stale", group="scripting", since="5.0.0", version=2,
    summary="What the sub-commands of SCRIPT are.",
)  # fmt: skip
def script_help(_ctx: Context, _argv: Argv) -> Reply:
    return list(_HELP)
