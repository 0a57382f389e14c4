"""Adds the keys that a script has read to its reply, for CLIENT TRACKING.

These keys are known only where the script runs, which may be another node or shard. In the reply they reach the client's
node by whichever path the request took. That node asks for them in RAFT.AS, and removes them before it answers.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from raftkv.commands.registry import Argv, Caller, Command, Context
from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode_command
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import Reply

REPORT_BYTES_MAX: Final = 256 * 1024
"""A script whose keys take more reports only that they are too many."""
_KEY_BYTES: Final = 16
"""What each key counts on top of its length."""
_TAG: Final = "raftkv script reads"
_ALL, _TOO_MANY = b"all", b"too many"
_HEAD: Final = b"*3\r\n+%b\r\n$" % _TAG.encode()


class Report(NamedTuple):
    """The parts of a script's reply."""

    keys: list[bytes] | None
    """The keys that the script has read, or None if they were too many."""
    reply: bytes


class _Recorder:
    """A caller that sees each command of a script, but none of the hooks that it sets off."""

    permit = None

    def __init__(self, restricted: Caller | None) -> None:
        self._restricted = restricted
        self.rules = None if restricted is None else restricted.rules
        self.keys: dict[bytes, None] = {}
        self.size = 0

    def is_allowed(self, called: Command, argv: Argv) -> bool:
        return self._restricted is None or self._restricted.is_allowed(called, argv)

    def check(self, context: Context, called: Command, argv: Argv) -> None:
        if self._restricted is not None:
            self._restricted.check(context, called, argv)
        if not called.write:
            with suppress(CommandError):  # the command reports its invalid arguments
                for key in called.keys_of(argv):
                    if key not in self.keys and self.size <= REPORT_BYTES_MAX:
                        self.keys[key] = None
                        self.size += _KEY_BYTES + len(key)


def run_and_report(run_script: Callable[[Context, Argv], Reply], ctx: Context, argv: Argv) -> Reply:
    """Run a script command. An error stays as it is, because it decides on rollbacks and redirects."""
    ctx.caller = recorder = _Recorder(ctx.caller)
    reply = run_script(ctx, argv)
    if isinstance(reply, CommandError):
        return reply
    return [_TAG, encode_command([_TOO_MANY] if recorder.size > REPORT_BYTES_MAX else [_ALL, *recorder.keys]), reply]


def report_in(reply: bytes) -> Report | None:
    """Take an encoded reply of :func:`run_and_report` apart. Return None for any other reply."""
    if not reply.startswith(_HEAD):
        return None
    start = reply.index(b"\n", len(_HEAD)) + 1
    end = start + int(reply[len(_HEAD) : start])
    ((extent, *keys),) = parse_commands(reply[start:end])
    return Report(keys if extent == _ALL else None, reply[end + 2 :])
