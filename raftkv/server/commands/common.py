"""Helpers shared by the server commands: HELP, name validation and timeouts."""

from __future__ import annotations

import weakref
from collections.abc import Awaitable, Coroutine
from typing import Any, Final

from raftkv.commands.args import parse_int
from raftkv.commands.help import generated_help
from raftkv.commands.registry import Argv, command
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply, Verbatim
from raftkv.server.context import ServerContext

_NAME_BYTES_MAX: Final = 64 * 1024
_PRINTABLE: Final = range(ord("!"), ord("~") + 1)


def declare_help(parent: str, group: str, since: str) -> None:
    """Declare ``<parent> HELP``. Its reply is generated from the command table, so it cannot go stale."""

    def show_help(_context: object, _argv: Argv) -> Reply:
        return generated_help(parent)

    command(
        f"{parent} HELP",
        arity=2,
        flags="loading stale",
        group=group,
        since=since,
        scope="server",
        summary=f"List the {parent} subcommands.",
        complexity="O(N) with N the number of subcommands",
    )(show_help)


def unknown_subcommand(argv: Argv) -> CommandError:
    """Return Redis' error for an unknown sub-command of a container command."""
    word = argv[1].decode("utf-8", "replace")[:128]
    return CommandError(f"unknown subcommand '{word}'. Try {argv[0].decode('utf-8', 'replace').upper()} HELP.")


def printable(raw: bytes, what: str) -> str:
    """Decode a name that must not contain spaces or control characters.

    Raises CommandError with Redis' message, in which ``what`` is the subject ("Client names", "lib-name").
    """
    if len(raw) > _NAME_BYTES_MAX:
        raise CommandError(f"{what} cannot be longer than {_NAME_BYTES_MAX} bytes.")
    if any(byte not in _PRINTABLE for byte in raw):
        raise CommandError(f"{what} cannot contain spaces, newlines or special characters.")
    return raw.decode("ascii")


def on_off(raw: bytes) -> bool:
    """Parse a case-insensitive ``ON`` or ``OFF``. Anything else raises a syntax error."""
    word = raw.upper()
    if word not in {b"ON", b"OFF"}:
        raise CommandError("syntax error")
    return word == b"ON"


def text(lines: str) -> Verbatim:
    """Return human-readable text as a verbatim string, as INFO and CLIENT LIST do."""
    return Verbatim(lines.encode("utf-8", "surrogateescape"))


def host_port(address: str) -> tuple[str, int]:
    """Split ``[::1]:7379`` into ``("::1", 7379)``. Return ``("", 0)`` for an empty or unknown address."""
    host, _, port = address.rpartition(":")
    return (host.strip("[]"), int(port)) if port.isdigit() else ("", 0)


def flat_text(pairs: dict[str, Any]) -> Reply:
    """Return a map whose keys and values are all bulk strings, as in SENTINEL replies."""
    return {name.encode(): str(value).encode() for name, value in pairs.items()}


# ---------------------------------------------------------------- blocking
def read_timeout_ms(word: bytes) -> int:
    """Parse a timeout in milliseconds, where 0 means no timeout."""
    timeout_ms = parse_int(word, "timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise CommandError("timeout is negative")
    return timeout_ms


def while_blocked(context: ServerContext, work: Awaitable[Reply]) -> Awaitable[Reply]:
    """Mark the client as blocked until ``work`` completes. If the client disconnects, the wait is cancelled."""
    client = context.client
    client.blocked = True

    async def waiting() -> Reply:
        try:
            return await work
        finally:
            client.blocked = False

    wrapped = waiting()
    if isinstance(work, Coroutine):
        weakref.finalize(wrapped, work.close)  # a task that is cancelled before its first step never awaits it
    return wrapped


def check_max_one_argument(argv: Argv) -> None:
    """Raise Redis' error if a subcommand with one optional argument has more."""
    if len(argv) > 3:
        name, parent = argv[1].decode(), argv[0].decode().upper()
        raise CommandError(f"unknown subcommand or wrong number of arguments for '{name}'. Try {parent} HELP.")
