"""Decides whether a script has ended because raftkv refused it. In Lua, a refusal is only the text of an error."""

from __future__ import annotations

import re
from typing import Final

from raftkv.errors import CommandError, LimitError, OutOfMemoryError, RefusedError
from raftkv.protocol.replies import Reply

_BEGINNING: Final = re.compile(r"[ -~]{0,64}")
"""The part of a message that passes through Lua unchanged."""


class Refusals:
    """The refusals that the commands of one script have met."""

    __slots__ = ("_limit", "_marks")

    def __init__(self) -> None:
        self._limit: LimitError | None = None
        self._marks: set[str] = set()
        """For each refusal, a text by which an error that passes it on is recognized."""

    def note(self, error: CommandError, *, in_transaction: bool) -> None:
        """Take note of a command's error. As in Redis, full memory counts only if it discards a transaction."""
        if isinstance(error, RefusedError) or (in_transaction and isinstance(error, OutOfMemoryError)):
            self._marks.add(_mark_of(error))
            if isinstance(error, LimitError) and self._limit is None:
                self._limit = LimitError(error.message, code=error.code)  # without the frames of its traceback

    def verdict(self, reply: Reply, *, reads: bool) -> RefusedError | None:
        """Return the refusal with which the script ends, if any. One that only ``reads`` may catch a limit too."""
        limit = self._limit
        if isinstance(reply, CommandError) and limit is not None and _mark_of(limit) in str(reply):
            return LimitError(reply.message, code=reply.code)  # which names the place in the script
        if limit is not None and not reads:
            return limit
        if isinstance(reply, LimitError):  # the interpreter has stopped it
            return reply
        if isinstance(reply, CommandError) and any(mark in str(reply) for mark in self._marks):
            return RefusedError(reply.message, code=reply.code)
        return None


def _mark_of(error: CommandError) -> str:
    beginning = _BEGINNING.match(error.message)
    return beginning[0] if beginning is not None and error.code == CommandError.code else error.code
