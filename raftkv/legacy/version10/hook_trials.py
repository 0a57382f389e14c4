"""Tries a transaction on copies of its keys, so that one with a refused write can be discarded before it begins.

A transaction continues after an error. Without the trial, ``DEL`` followed by a refused ``HSET`` would lose a value.
The trial only adds refusals: each command still passes through its hooks when it really runs. It leaves out AFTER
hooks, and ends at the first step whose effect it cannot predict.

A plugin call promises more: no write at all if one is refused. So its AFTER hooks wait for its last write, and it is
refused if its trial ends before a write that a hook could refuse.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Command, Context, lookup
from raftkv.commands.traits import KeyRef
from raftkv.errors import CommandError
from raftkv.hooks.hook import HookIndex
from raftkv.legacy.version10.dry_run import Copies, footprint, fork
from raftkv.rules import versioned


class Step(NamedTuple):
    """One write of a transaction."""

    database: int
    command: Command
    argv: Argv
    keys: list[tuple[KeyRef, str]]

    @property
    def written(self) -> list[KeyRef]:
        """The keys that it may change."""
        return [key_ref for key_ref, mode in self.keys if mode != "RO"]


def _reads_unnamed(command: Command, argv: Argv) -> bool:
    """Return whether a call needs more than the present values of the keys that it names. Copies have no past."""
    return command.reads_any_key(argv) or command.group == "history"


@versioned
def _ends_trial(_ctx: Context, command: Command, argv: Argv) -> bool:
    """Return whether a write may use keys that it does not name, as a script does."""
    if "write" not in command.flags or not command.keys_of(argv):
        return True
    return command.checks_writes and _reads_unnamed(command, argv)


def _steps(ctx: Context, commands: Sequence[Argv]) -> Iterator[Step]:
    """Yield the writes up to the first that ends the trial."""
    view = fork(ctx, ctx.keyspace)
    for argv in commands:
        ctx.keyspace.loads.between_commands()  # finding the keys that a time series links to loads it
        with suppress(CommandError):  # the command will fail by itself
            command = lookup(argv)
            if command.name == "SELECT":
                view.db_index = parse_int(argv[1], low=0, high=len(ctx.keyspace.databases) - 1)
            elif command.write:
                if _ends_trial(ctx, command, argv):
                    return
                yield Step(view.db_index, command, argv, footprint(view, command, argv))


class Trial:
    """The writes of a transaction, and copies of the keys on which the verdicts of checks depend."""

    def __init__(
        self, ctx: Context, commands: Sequence[Argv], checks: HookIndex, copies: Copies, *, is_full: bool
    ) -> None:
        """A trial that ``is_full`` runs every step, and not only those that checks depend on."""
        self.steps = [*_steps(ctx, commands)]
        self.is_undecided = False
        """Whether a BEFORE hook has needed data that the trial lacks, so that its result means nothing."""
        self._needs_full = False
        """Whether a full trial would have had that data."""
        self._needed: set[int] = set()
        used: set[KeyRef] = set()
        for at, step in reversed([*enumerate(self.steps)]):
            if is_full or any(key_ref in used or checks.find(*key_ref) for key_ref in step.written):
                self._needed.add(at)
                used.update(key_ref for key_ref, _ in step.keys)
        self._unknown: set[KeyRef] = set()
        self.copies = copies
        self.copies.add([found for at in sorted(self._needed) for found in self.steps[at].keys])

    def run(self, at: int, argv: Argv) -> bool:
        """Run ``argv`` as step ``at``. Return False instead if no check depends on it, as its keys may be large."""
        if at not in self._needed:
            self._unknown.update(self.steps[at].written)
            return False
        self.copies.run(argv)
        return True

    @versioned
    def must_repeat(self, _ctx: Context) -> bool:
        """Return whether a full trial must follow this one."""
        return self._needs_full

    def before_read(self, ctx: Context, called: Command, argv: Argv) -> None:
        """Fetch the keys that a BEFORE hook is about to read. Raises CommandError if their values are not known."""
        if called.name == "TIME":
            return
        keys = [(ctx.db_index, key) for key in called.keys_of(argv)]
        reads_more = not keys or _reads_unnamed(called, argv)
        if reads_more or not self._unknown.isdisjoint(keys):
            self.is_undecided, self._needs_full = True, not reads_more
            raise CommandError("the trial of a transaction cannot answer this command")
        self.copies.add([(key_ref, "RO") for key_ref in keys])
