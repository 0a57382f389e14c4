"""Hooks without rollback: checks saw the result of a dry run, and a transaction had a trial."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Final

from raftkv.commands.registry import Argv, Command, Context, lookup
from raftkv.errors import CommandError, RefusedError
from raftkv.hooks.gate import HookGate
from raftkv.hooks.hook import RejectedError
from raftkv.legacy import amends, replaces
from raftkv.legacy.version10.dry_run import Copies, dry_run, footprint
from raftkv.legacy.version10.hook_trials import Trial
from raftkv.machine.batch import WatchedKey
from raftkv.machine.transactions import Host, admit_transaction, discarded
from raftkv.protocol.replies import Reply
from raftkv.rules import Rule, versioned
from raftkv.work import COMMAND_HOOKS, WorkBudget

_UNDECIDED: Final = (
    "its verdict cannot be known before the first write, because of HISTORY.REVERT or a BEFORE hook that lists keys or "
    "reads history; make that write in a call of its own"
)


@amends(HookGate._execute)
def _check_first(
    newer: Rule, gate: HookGate, ctx: Context, command: Command, argv: Argv, *, is_rewritten: bool
) -> Reply:
    if gate._needs_check(command):
        try:
            with dry_run(ctx, command, argv, gate._checks, gate._budget) as outcome:
                if outcome is not None:
                    gate._check(ctx, outcome)
        except RefusedError as error:
            gate._refuse(ctx, argv, error)
        except CommandError:
            if not ctx.is_undo or gate._running:
                raise
    return newer(gate, ctx, command, argv, is_rewritten=is_rewritten)


@replaces(HookGate._check_result)
def _skip(*_args: object) -> None:
    """The dry run has been checked."""


@amends(admit_transaction)
def _admit_after_trial(
    newer: Rule, host: Host, ctx: Context, commands: Sequence[Argv], watches: Sequence[WatchedKey], all_or_nothing: bool
) -> Reply:
    refusal = newer(host, ctx, commands, watches, all_or_nothing)
    if refusal is None and (gate := host.keyspace.write_gate) is not None:
        try:
            _check_transaction(gate, ctx, commands, all_or_nothing=all_or_nothing)
        except CommandError as error:
            return discarded(error)
    return refusal


def _check_transaction(gate: HookGate, ctx: Context, commands: Sequence[Argv], *, all_or_nothing: bool) -> None:
    """Raise CommandError if a command would be refused. With ``all_or_nothing``, it is enough that one might be."""
    refusable = tuple(
        prefix for index in (gate._before, gate._checks) for row in index.prefixes.values() for prefix in row
    )
    if not any(_may_refuse(gate, ctx, argv, refusable) for argv in commands):
        return
    gate._budget = WorkBudget(COMMAND_HOOKS, None)
    for is_full in (False, True):
        with closing(Copies(ctx, gate._checks, gate._budget)) as copies:
            trial = Trial(ctx, commands, gate._checks, copies, is_full=is_full)
            passed = _run_trial(gate, trial)
        if not trial.must_repeat(ctx):
            break
    for argv in commands[passed:] if all_or_nothing else ():
        command = lookup(argv)
        for key_ref, mode in footprint(ctx, command, argv):
            for hook in (*gate._before.find(*key_ref), *gate._checks.find(*key_ref)):
                if mode != "RO" and hook.runs_on(command):
                    raise RejectedError(hook, key_ref[1], _UNDECIDED)


@versioned
def _may_refuse(gate: HookGate, _ctx: Context, argv: Argv, refusable: tuple[bytes, ...]) -> bool:
    """Return False if no hook can refuse the command. A time series also writes to its compactions."""
    if any(word.startswith(refusable) for word in argv[1:]):
        return True
    return bool(gate._checks.prefixes) and argv[0][:3].upper() == b"TS."


def _run_trial(gate: HookGate, trial: Trial) -> int:
    """Return the number of steps that are known not to be refused. Raises CommandError if one is."""
    inner = trial.copies.ctx
    for at, (inner.db_index, command, sent, _) in enumerate(trial.steps):
        try:
            argv = gate._transform(inner, command, sent, trial.before_read)
            if not trial.is_undecided and trial.run(at, argv):
                gate._check(inner, trial.copies.outcome)
        except CommandError as error:
            if error.code == RejectedError.code and not trial.is_undecided:
                raise
        if trial.is_undecided:
            return at
    return len(trial.steps)
