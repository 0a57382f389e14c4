"""Presents a command to the hooks of one of its keys, and takes over the changes that a BEFORE hook makes.

A command that only repeats one operation for several keys, like MSET or DEL, is narrowed to each key. So a function
sees ``MSET key value`` however many keys the client has sent, and need not search for its own.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final

from raftkv.access.scripts import RestrictedCaller
from raftkv.commands.args import parse_int
from raftkv.commands.key_specs import key_flags_for_call
from raftkv.commands.registry import Argv, Command, Context, lookup
from raftkv.commands.streams.args import parse_trim
from raftkv.commands.traits import KeyRef
from raftkv.errors import CommandError
from raftkv.hooks.hook import Hook
from raftkv.protocol.replies import Reply

_MSETEX_OPTIONS: Final = re.compile(rb"((NX|XX|KEEPTTL|[EP]X(AT)? [0-9]+) ){0,2}", re.IGNORECASE)


def key_modes(command: Command, argv: Argv) -> list[tuple[bytes, str]]:
    """Return the keys of a call, each with RO, RW, OW or RM (:mod:`raftkv.commands.key_specs`)."""
    keys = command.keys_of(argv)
    return [(key, flags[0]) for key, flags in zip(keys, key_flags_for_call(command, argv, len(keys)), strict=True)]


def key_spans(command: Command, argv: Argv) -> list[tuple[bytes, slice]] | None:
    """Return each key with the arguments that belong to it, or None if the command cannot be narrowed."""
    first, last, step = command.keys
    if (first, last) != (1, -1) or command.key_finder is not None or len(command.key_flags) > 1:
        return None
    return [(argv[at], slice(at, at + step)) for at in range(1, len(argv), step)]


def destination(ctx: Context, command: Command, argv: Argv) -> KeyRef | None:
    """Return the key that MOVE or COPY ... DB writes, with its database. Return None for any other call."""
    if not command.cross_database(argv):
        return None
    numbers = [argv[2], *(number for word, number in pairwise(argv[3:]) if word.upper() == b"DB")]
    try:
        return parse_int(numbers[-1], low=0, high=len(ctx.keyspace.databases) - 1), command.keys_of(argv)[-1]
    except CommandError:
        return None  # the command will fail by itself


def visible_to(hook: Hook, key: bytes, command: Command, args: Argv) -> Argv:
    """Return as much of a command as the creator of ``hook`` may see, which is ``args`` itself if that is all.

    If the command names a key that the creator may not read, any argument may be data of that key. So all but the
    readable keys become empty strings, unless the command can be narrowed to ``key``.
    """
    if hook.rules is None:
        return args
    keys = command.keys_of(args)
    readable = {*filter(RestrictedCaller.of(hook.rules).rights.may_read, keys)}
    if readable.issuperset(keys):
        return args
    if command.name == "MSETEX":
        end = 2 + 2 * len(keys)
        values = dict(zip(keys, args[3:end:2], strict=False))
        # After a wrong count, further keys and values would stand in place of the options.
        options = args[end:] if _MSETEX_OPTIONS.fullmatch(b" ".join([*args[end:], b""])) else []
        return [args[0], b"1", key, values.get(key, b""), *options]
    return [args[0], *(word if word in readable else b"" for word in args[1:])]


def as_executed(ctx: Context, command: Command, argv: Argv, reply: Reply) -> Argv:
    """Return the form of a command for AFTER hooks, in which XADD has no options and the ID that its entry got."""
    if command.name != "XADD":
        return argv
    return [argv[0], argv[1], reply, *argv[parse_trim(argv, adds=True, version=ctx.version).end + 1 :]]


def rewritten(command: Command, args: Argv, result: Reply) -> Argv:
    """Return the command that a BEFORE hook returned for ``args``. Raises CommandError if it cannot replace them."""
    if type(result) is not list or not result or not {bytes, int}.issuperset(map(type, result)):
        raise CommandError("a BEFORE function must return nil, an error, or the command as an array of strings")
    argv = [word if type(word) is bytes else b"%d" % word for word in result]
    if argv[0].upper() != args[0] or lookup(argv) is not command or command.keys_of(argv) != command.keys_of(args):
        raise CommandError("a BEFORE function cannot change the name or the keys of a command")
    if (
        command.blocking is not None and argv[1:] != args[1:]
    ):  # its undo follows from the arguments that the client sent
        raise CommandError("a BEFORE function cannot change a blocking command")
    if len(argv) != len(args) and key_spans(command, args) is not None:
        raise CommandError(f"a BEFORE function cannot change the number of arguments of {command.full_name}")
    return argv
