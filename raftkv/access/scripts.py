"""Enforces ACLs inside the scripts of restricted users.

The commands that a script calls are known only when it runs, which happens on every replica. The client's node
therefore wraps the script in RAFT.AS together with the user's current rules, so that the log entry holds everything the
check needs. HOOK.ADD is wrapped in the same way, and keeps the rules for the hook. From cluster version
10 it is wrapped for unrestricted users too, so that missing rules are an error. The caller's name also
says whether a script came through the proxy, and whether it is to report its reads. For HOOK.ADD, it names the user.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, TypeAlias

from raftkv.access.permissions import CACHED_RULES_BYTES_MAX, HOOK_ADD, NEED_RIGHTS, SCRIPTS, Rights
from raftkv.access.rules import extend_selector, format_selector
from raftkv.access.script_reads import run_and_report
from raftkv.access.users import EVERYTHING, Selector
from raftkv.commands.events import no_events
from raftkv.commands.registry import TABLE, Argv, Command, Context, command
from raftkv.commands.routing import Route, Routing
from raftkv.commands.traits import Growth
from raftkv.errors import CommandError, LimitError
from raftkv.fast.plain import Permit
from raftkv.protocol.encoder import encode_command, encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.scripting.native import EXTENSION
from raftkv.util.bounded_cache import BoundedCache
from raftkv.versions import LATEST

AS: Final = b"RAFT.AS"
ALL_RULES: Final = format_selector(EVERYTHING)
"""The rules of an unrestricted user."""
_VIA_PROXY: Final = b"proxy "
"""The prefix of the caller of a script that came through the proxy."""
_WANTS_READS: Final = b" reads"
"""The suffix of the caller of a script whose reply is to include the keys that it reads."""
_USER: Final = b"user:"
"""The prefix of the caller of HOOK.ADD, before the name of its user."""
_CANNOT: Final = {
    "command": "run this command or subcommand",
    "key": "access at least one of the keys mentioned in the command arguments",
    "channel": "publish to the channel mentioned in the command",
}


def wrap_script(argv: Argv, rights: Rights, caller: bytes) -> Argv:
    """Wrap a script command in RAFT.AS with the caller's permissions. Return any other command unchanged."""
    return [AS, rights.rules, caller, *argv] if argv[0].upper() in NEED_RIGHTS else argv


def script_wrapper(rights: Rights, caller: bytes) -> Callable[[bytes], bytes]:
    """Return a function that applies :func:`wrap_script` to each of several commands in canonical RESP."""
    if EXTENSION is None:
        return lambda raw: encode_commands([wrap_script(argv, rights, caller) for argv in parse_commands(raw)])
    prefix_commands, prefix = EXTENSION.prefix_commands, encode_command([AS, rights.rules, caller])
    return lambda raw: prefix_commands(raw, NEED_RIGHTS, prefix)


def as_unrestricted(argv: Argv, version: int = LATEST) -> Argv:
    """Return the form in which a command of an unrestricted user enters the log of a cluster at ``version``."""
    if argv[0].upper() != HOOK_ADD or len(argv) < 3:
        return argv
    # Below the command's own version, as in a cluster that has just started, it can run only after an upgrade.
    return _with_all_rules(argv, version if version >= TABLE[HOOK_ADD].version else LATEST)


@versioned
def _with_all_rules(argv: Argv, _version: int) -> Argv:
    return [AS, ALL_RULES, b"", *argv]


@versioned
def with_creator(argv: Argv, user: str, _version: int = LATEST) -> Argv:
    """Record the user in HOOK.ADD, wrapped or not. Return any other command unchanged."""
    inner = argv[3:] if argv[0].upper() == AS and len(argv) > 3 else argv  # a client may use any case
    if inner[0].upper() != HOOK_ADD or len(inner) < 3:
        return argv
    return [AS, ALL_RULES if inner is argv else argv[1], _USER + user.encode(), *inner]


@versioned
def creator_of(ctx: Context) -> str:
    """Return the user that :func:`with_creator` has recorded, or an empty string."""
    name = ctx.caller.name if isinstance(ctx.caller, RestrictedCaller) else b""
    return name.removeprefix(_USER).decode(errors="replace") if name.startswith(_USER) else ""


def mark_proxied(argv: Argv) -> Argv:
    """Record in a script command, wrapped or not, that it came through the proxy. Return any other unchanged."""
    return _with_caller(argv, lambda caller: _VIA_PROXY + caller.removeprefix(_VIA_PROXY))


@versioned
def ask_for_reads(argv: Argv, _version: int) -> Argv:
    """Like :func:`mark_proxied`, to have the script report its reads (:mod:`raftkv.access.script_reads`)."""
    return _with_caller(argv, lambda caller: caller.removesuffix(_WANTS_READS) + _WANTS_READS)


def _with_caller(argv: Argv, change: Callable[[bytes], bytes]) -> Argv:
    script = unwrap_script(argv)
    if len(script) < 3 or script[0].upper() not in SCRIPTS:
        return argv
    rules, caller = (ALL_RULES, b"") if script is argv else (argv[1], argv[2])
    return [AS, rules, change(caller), *script]


def unwrap_script(argv: Argv) -> Argv:
    """Return the command as the client sent it, without the RAFT.AS wrapper."""
    return argv[3:] if argv[0] == AS and len(argv) > 5 and argv[3].upper() in NEED_RIGHTS else argv


def no_rights_error() -> CommandError:
    """Return the error for a command that should have been wrapped in RAFT.AS."""
    return LimitError(
        "the command did not run, because it does not carry its user's permissions. That can happen while the user or "
        "the cluster version changes; send it again",
        code="NOPERM",
    )


def _decode_rights(rules: bytes) -> Rights:
    return Rights(tuple(extend_selector(Selector(), line.split()) for line in rules.split(b"\n")))


_RIGHTS: Final = BoundedCache(_decode_rights, len, entries_max=1024, bytes_max=CACHED_RULES_BYTES_MAX)


@dataclass(frozen=True, slots=True)
class RestrictedCaller:
    """The restricted user who runs a script. Checks each command that the script calls against the user's ACL rules."""

    rules: bytes
    rights: Rights
    name: bytes
    permit: Permit

    @classmethod
    def of(cls, rules: bytes, name: bytes = b"") -> RestrictedCaller:
        """Parse ``rules``. ``name`` identifies the client in the ACL log. Raises CommandError."""
        rights = _RIGHTS[rules]
        return cls(rules, rights, name, rights.permit_in_scripts)

    def is_allowed(self, called: Command, argv: Argv) -> bool:
        return self.rights.refusal(called, argv) is None

    def check(self, context: Context, called: Command, argv: Argv) -> None:
        refusal = self.rights.refusal(called, argv)
        if refusal is not None:
            if context.on_denied is not None:
                context.on_denied(self.name, *refusal)
            raise CommandError(f"The user executing the script can't {_CANNOT[refusal.reason]}")


_Resolved: TypeAlias = tuple[bytes, RestrictedCaller | None, bool, Command]


@versioned
def _resolve(rules: bytes, caller: bytes, word: bytes, _version: int) -> _Resolved:
    """Interpret the first three arguments of RAFT.AS in a cluster version. Return the upper-case name of the wrapped
    command, its caller, whether it came through the proxy, and its declaration. Raises CommandError.
    """
    name = word.upper()
    if name not in SCRIPTS and name != HOOK_ADD:
        raise CommandError("RAFT.AS runs only EVAL, EVALSHA, FCALL and their _RO forms")
    via_proxy = name in SCRIPTS and caller.startswith(_VIA_PROXY)
    is_unrestricted = via_proxy and rules == ALL_RULES
    client, wrapped = caller.removeprefix(_VIA_PROXY).removesuffix(_WANTS_READS), TABLE[name]
    if name in SCRIPTS and caller.endswith(_WANTS_READS):
        wrapped = replace(wrapped, function=partial(run_and_report, wrapped.function))
    return name, None if is_unrestricted else RestrictedCaller.of(rules, client), via_proxy, wrapped


_RESOLVED: Final[BoundedCache[tuple[bytes, bytes, bytes, int], _Resolved]] = BoundedCache(
    lambda words: _resolve(*words),
    lambda words: len(words[0]) + len(words[1]),
    entries_max=4096,
    bytes_max=CACHED_RULES_BYTES_MAX,
)
"""A client repeats the same words for every script."""


@command(
    "RAFT.AS",
    arity=-6,
    flags="logged admin noscript skip_monitor",
    group="raft",
    since="raftkv 0.1.0",
    version=3,
    syntax="rules caller command arg [arg ...]",
    complexity="Depends on the script",
    summary="Run EVAL, FCALL or a variant under the given ACL rules, one selector per line. Nodes use it to run the scripts "
    "of restricted users.",
    events=no_events,
    growth=Growth.SCRIPT,
    routing=Routing(Route.WRAPPED),
)
def run_as(ctx: Context, argv: Argv) -> Reply:
    """Run the wrapped script under the given rules and return its reply."""
    script = argv[3:]
    ctx.keyspace.cause, ctx.caller, ctx.via_proxy, wrapped = _RESOLVED[argv[1], argv[2], argv[3], ctx.version]
    try:
        if len(script) < -wrapped.arity or wrapped.arity > 0:
            wrapped.check_arity(script)
        return wrapped.function(ctx, script)
    finally:
        ctx.caller, ctx.via_proxy = None, False
