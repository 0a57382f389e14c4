"""A parsed command together with its declaration, so that later steps need no registry lookup."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from raftkv.commands.registry import Argv, Command, lookup
from raftkv.errors import CommandError
from raftkv.protocol.parser import Oversized

SESSION_RUN: Final = "RAFT.SESSION RUN"
SESSION_RUN_WORDS: Final = 5
"""The number of words before the wrapped command: RAFT.SESSION RUN id sequence acknowledged."""


@dataclass(slots=True)
class ResolvedCommand:
    """A known command with a valid number of arguments."""

    command: Command
    argv: Argv
    wrapped: ResolvedCommand | CommandError | None = None
    """For RAFT.SESSION RUN, the command that it wraps, or the error from looking that command up. The error is raised
    later, so that other errors take precedence.
    """
    authorized: Argv = field(init=False, repr=False, compare=False)
    """The command as it is to run, with its user's rights. It is unset until the command has passed its ACL check
    (:mod:`raftkv.server.connections.admission`).
    """
    reports_reads: bool = False
    """Whether to authorize a script so that its reply tells which keys it has read."""

    def unwrap(self) -> ResolvedCommand:
        """Return the inner command of this RAFT.SESSION RUN request. Raises CommandError if the inner command is
        unknown or has the wrong number of arguments.
        """
        if isinstance(self.wrapped, CommandError):
            raise self.wrapped.with_traceback(None)
        assert self.wrapped is not None, "only RAFT.SESSION RUN wraps a command"
        return self.wrapped


def request_too_large(limit: int, name: bytes = b"") -> CommandError:
    """Return the error for the command ``name``, or a transaction, that is above ``max_request_bytes``."""
    # A client would take OOM for the stored reply, although a node with more RAM may have applied an earlier attempt.
    may_be_retry = name.upper() in {b"RAFT.SESSION", b"RAFT.ONCE"}
    return CommandError(
        f"the request is above max_request_bytes ({limit}), so it was not executed. Send less data at once, or give "
        "the nodes more RAM",
        code="TRYAGAIN" if may_be_retry else "OOM",
    )


def resolve(argv: Argv, *, nested: bool = False) -> ResolvedCommand | CommandError:
    """Look up the declaration of a command. For an unknown command or a wrong number of arguments, return the error.

    ``RAFT.SESSION RUN`` wraps another command, which is looked up too, with ``nested`` set. Only one level is
    unwrapped, so a client cannot cause unbounded recursion.
    """
    try:
        command = lookup(argv)
    except CommandError as error:
        return request_too_large(argv.limit, argv.name) if type(argv) is Oversized else error.with_traceback(None)
    if command.parent and not nested and command.full_name == SESSION_RUN:
        return ResolvedCommand(command, argv, resolve(argv[SESSION_RUN_WORDS:], nested=True))
    return ResolvedCommand(command, argv)
