"""Finds out what commands would store, by running them on copies of their keys in a scratch keyspace.

So a check sees the result of APPEND, RENAME or RESTORE without knowing these commands, and a refusal needs no undo.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from copy import copy
from typing import Final

from raftkv.commands.registry import Argv, Command, Context, lookup
from raftkv.commands.traits import KeyRef
from raftkv.hooks.arguments import key_modes
from raftkv.hooks.hook import HookIndex
from raftkv.hooks.outcomes import KEYSPACE_STEPS, Outcome, empty_like
from raftkv.legacy.version10.work import pass_on
from raftkv.store.cold import is_cold
from raftkv.store.key_filter import Claim, KeyCallback, KeyFilter
from raftkv.store.keyspace import Keyspace
from raftkv.store.sizes import freeing_work
from raftkv.store.value_types.registry import known_type_of, value_type_of
from raftkv.work import WorkBudget

_KEY_STEPS: Final = 300
_COPY_STEPS: Final = 1600
"""The steps to copy and then change a value, for each unit of :func:`freeing_work` (32 elements)."""


def fork(ctx: Context, keyspace: Keyspace) -> Context:
    """Return a context in which a command does to ``keyspace`` what it would do in ``ctx``, with the same random draws."""
    rng = None if ctx._rng is None else copy(ctx._rng)
    return Context(keyspace, ctx.db_index, ctx.index, rng, version=ctx.version, in_script=ctx.in_script)


def footprint(ctx: Context, command: Command, argv: Argv) -> list[tuple[KeyRef, str]]:
    """Return all keys that a call may use, each with RO, RW, OW or RM. Only RW keys are edited in place."""
    db, selected = ctx.db, ctx.db_index
    named = key_modes(command, argv)
    found = [((selected, key), mode) for key, mode in named]
    for key, mode in named:
        value_type = known_type_of(db.stored(key)) if mode == "RW" else None
        if value_type is not None and value_type.has_links:
            found += [((selected, other), "RW") for other in value_type.linked_keys(db.raw(key))]
    if command.cross_database(argv):  # in a transaction, a BEFORE hook may yet change the destination
        others = [number for number in range(len(ctx.keyspace.databases)) if number != selected]
        found += [((number, key), "OW") for number in others for key, _ in named]
    return found


class Copies:
    """A scratch keyspace that holds some keys of the real one, and a context for running commands in it."""

    def __init__(self, ctx: Context, checks: HookIndex, budget: WorkBudget) -> None:
        budget.spend(KEYSPACE_STEPS)
        self._source, self._budget = ctx.keyspace, budget
        self._added: set[KeyRef] = set()
        self._scratch = empty_like(ctx.keyspace)
        self.ctx = fork(ctx, self._scratch)
        changed: dict[KeyRef, None] = {}
        self.outcome = Outcome(self.ctx.keyspace, changed)
        """That of the last command."""
        self._checks, self._changed = checks, changed
        self._report: KeyCallback = lambda database, key: changed.setdefault((database, key))

    def close(self) -> None:
        """Free the copies now."""
        self._scratch.drop_values()

    def add(self, keys: Sequence[tuple[KeyRef, str]]) -> None:
        """Copy the keys that have not been added yet. Only the values of RW keys are cloned. Raises CommandError."""
        self._budget.spend(_KEY_STEPS * len(keys))
        targets = self._scratch.databases
        edited = {key_ref for key_ref, mode in keys if mode == "RW"}
        for key_ref, _ in keys:
            if key_ref in self._added:
                continue
            self._added.add(key_ref)
            number, key = key_ref
            source = self._source.databases[number]
            if number in self._checks.prefixes and targets[number].key_filter is None:
                targets[number].key_filter = KeyFilter(number, [Claim(self._checks.prefixes[number], self._report)])
            if source.stored(key) is None or key not in source:  # the first test spares an eventual placeholder
                continue
            if key_ref in edited:
                self._budget.spend(_COPY_STEPS * freeing_work(source.stored(key)))
            target = targets[number]
            value = source.stored(key)  # a stub is as good as a copy, and is loaded only if a command needs it
            target.set(key, value_type_of(value).clone(value) if key_ref in edited and not is_cold(value) else value)
            if (at_ms := source.expire_at(key)) is not None:
                target.set_expiry(key, at_ms)

    def run(self, argv: Argv) -> None:
        """Run a command whose keys have been added. Raises CommandError."""
        self._changed.clear()
        self.ctx.keyspace.loads.between_commands()
        lookup(argv).function(self.ctx, argv)


@contextmanager
def dry_run(
    ctx: Context, command: Command, argv: Argv, checks: HookIndex, budget: WorkBudget
) -> Iterator[Outcome | None]:
    """Yield the outcome of a command, or None if it cannot change a key that has checks. Raises its CommandError."""
    keys = footprint(ctx, command, argv)
    if not any(mode != "RO" and checks.find(*key_ref) for key_ref, mode in keys):
        yield None
        return
    with closing(Copies(ctx, checks, budget)) as copies:
        copies.add(keys)
        copies.ctx.work = []
        try:
            copies.run(argv)
        finally:
            pass_on(ctx, copies.ctx.work)
        yield copies.outcome
