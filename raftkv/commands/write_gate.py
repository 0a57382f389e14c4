"""The write gate: the one place where a feature can refuse, change or react to writes (:mod:`raftkv.hooks`).

While ``Keyspace.write_gate`` is set, the state machine and scripts pass their commands to it instead of calling the
handlers. The fast path does not, so the gate must select its keys with :meth:`Keyspace.filter_keys`, and must treat
commands for other keys exactly as their handlers do.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from raftkv.commands.registry import Argv, Context, Reactions
from raftkv.commands.write_sets import KeyWrite
from raftkv.protocol.replies import Reply


class WriteGate(Protocol):
    """Decides on writes. Everything that it does must depend on the log alone."""

    def run(self, ctx: Context, argv: Argv) -> Reply:
        """Run a data command in place of its handler. Raises CommandError, with nothing changed."""
        ...

    def check_writes(self, ctx: Context, db_index: int, writes: Sequence[KeyWrite]) -> None:
        """Raise CommandError if the running command, which declares ``checks_writes``, may not make ``writes``."""
        ...

    def steps_of(self, ctx: Context, db_index: int, write: KeyWrite) -> int:
        """Return the steps to reserve for checking ``write`` and reacting to it."""
        ...

    def postponing(self, ctx: Context) -> AbstractContextManager[Reactions]:
        """Hold back the reactions to the writes in a block, and provide the function that runs them afterwards."""
        ...
