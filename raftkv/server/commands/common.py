"""What several families of server commands share: HELP, name checks, timeouts."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Final

from raftkv.commands.args import parse_int
from raftkv.commands.registry import TABLE, Argv, command
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply, Verbatim
from raftkv.server.context import ServerContext

_PRINTABLE: Final = range(ord("!"), ord("~") + 1)


def declare_help(parent: str, group: str, since: str) -> None:
    """Declare ``<parent> HELP``, which answers the sub-commands that the table has: it cannot go stale."""

    def show_help(_context: object, _argv: Argv) -> Reply:
        lines = [f"{parent} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
        found = {one.name: one for one in TABLE[parent.encode()].subcommands.values()}
        for name in sorted(found):
            lines.append(f"{name} {found[name].syntax}".rstrip())
            lines.append(f"    {found[name].summary}")
        return lines

    command(
        f"{parent} HELP", arity=2, flags="loading stale", group=group, since=since, scope="server",
        summary=f"What the sub-commands of {parent} are.", complexity="O(N) with N the number of sub-commands",
    )(show_help)  # fmt: skip


def unknown_subcommand(argv: Argv) -> CommandError:
    """Redis' error for a container command whose second word it does not know."""
    word = argv[1].decode("utf-8", "replace")[:128]
    return CommandError(f"unknown subcommand '{word}'. Try {argv[0].decode('utf-8', 'replace').upper()} HELP.")


def printable(raw: bytes, what: str) -> str:
    """``raw`` as a name without spaces or control characters.

    Raises CommandError with Redis' text (``what`` is its subject: "Client names", "lib-name").
    """
    if any(byte not in _PRINTABLE for byte in raw):
        raise CommandError(f"{what} cannot contain spaces, newlines or special characters.")
    return raw.decode("ascii")


def on_off(raw: bytes) -> bool:
    """``ON`` or ``OFF`` in any case; raises a syntax error for anything else."""
    word = raw.upper()
    if word not in {b"ON", b"OFF"}:
        raise CommandError("syntax error")
    return word == b"ON"


def text(lines: str) -> Verbatim:
    """Text for people, as INFO and CLIENT LIST answer it."""
    return Verbatim(lines.encode("utf-8", "surrogateescape"))


def host_port(address: str) -> tuple[str, int]:
    """``("::1", 7379)`` of ``[::1]:7379``; ``("", 0)`` of an empty or unknown address."""
    host, _, port = address.rpartition(":")
    return (host.strip("[]"), int(port)) if port.isdigit() else ("", 0)


def flat_text(pairs: dict[str, Any]) -> Reply:
    """A map whose keys and values are all bulk strings, as SENTINEL answers."""
    return {name.encode(): str(value).encode() for name, value in pairs.items()}


# ---------------------------------------------------------------- waiting
def read_timeout_ms(word: bytes) -> int:
    """0: for as long as it takes."""
    timeout_ms = parse_int(word, "timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise CommandError("timeout is negative")
    return timeout_ms


def blocked(context: ServerContext, work: Awaitable[Reply]) -> Awaitable[Reply]:
    """``work``; from now on until it is done the client counts as blocked, and its end ends the wait."""
    client = context.client
    client.blocked = True

    async def waiting() -> Reply:
        try:
            return await work
        finally:
            client.blocked = False

    return waiting()
