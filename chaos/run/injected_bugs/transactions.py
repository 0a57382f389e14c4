"""Injected bugs that break the atomicity or isolation of transactions, and the anomalies that each must produce."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from chaos.run.injected_bugs import replication
from chaos.run.injected_bugs.bug import InjectedBug, Replacement
from raftkv.commands.registry import Argv, Context
from raftkv.machine import machine, nested_groups
from raftkv.machine.batch import Group
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.locks import Claim
from raftkv.machine.transactions import run_transaction
from raftkv.machine.watches import Watches
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.replies import NIL_ARRAY, OK, Reply

_pass_time = StateMachine._expire_state
_conflicts_with = Claim.conflicts_with
SLICE: Final = 50
RUNS: Final = 6
"""A run on a slow machine may show a bug without its rarer anomalies, such as G2-item."""
_deferred: list[tuple[int, Sequence[Argv]]] = []


def _run_a_slice(host: StateMachine, context: Context, group: Group, commands: Sequence[Argv], limit: int = 0) -> Reply:
    """Break atomicity on purpose: run only the first ``SLICE`` commands of a transaction, report the rest as
    successful, and defer them to the next log entry.
    """
    done = run_transaction(host, context, group, commands[:SLICE], limit)
    if isinstance(done, list) and commands[SLICE:]:
        _deferred.append((group.database, commands[SLICE:]))
        done += [OK] * len(commands[SLICE:])
    return done


def _run_deferred(self: StateMachine) -> None:
    _pass_time(self)
    while _deferred:
        database, commands = _deferred.pop(0)
        self.runner.run(Context(self.keyspace, database, self.index), commands)


def _is_append(argv: Argv) -> bool:
    return argv[0].upper() == b"RPUSH"


def _defer_last_append(
    host: StateMachine, context: Context, group: Group, commands: Sequence[Argv], limit: int = 0
) -> Reply:
    if len(commands) < 2 or not _is_append(commands[-1]):
        return run_transaction(host, context, group, commands, limit)
    done = run_transaction(host, context, group, commands[:-1], limit)
    if isinstance(done, list):
        _deferred.append((group.database, commands[-1:]))
        done.append(1)
    return done


def _watch_written_keys(
    host: StateMachine, context: Context, group: Group, commands: Sequence[Argv], limit: int = 0
) -> Reply:
    written = {argv[1] for argv in commands if _is_append(argv)}
    watches = tuple(watched for watched in group.watches if watched.key in written)
    return run_transaction(host, context, group._replace(watches=watches), commands, limit)


def _apply_aborted(
    host: StateMachine, context: Context, group: Group, commands: Sequence[Argv], limit: int = 0
) -> Reply:
    done = run_transaction(host, context, group, commands, limit)
    if done is NIL_ARRAY:
        host.runner.run(context, commands)
    return done


def _run_reordered(
    host: StateMachine, context: Context, group: Group, commands: Sequence[Argv], limit: int, appends_first: bool
) -> Reply:
    order = sorted(range(len(commands)), key=lambda place: _is_append(commands[place]) != appends_first)
    moved = [commands[place] for place in order]
    done = run_transaction(host, context, group._replace(data=encode_commands(moved)), moved, limit)
    return [done[order.index(place)] for place in range(len(order))] if isinstance(done, list) else done


def _buffer_writes(
    host: StateMachine, context: Context, group: Group, commands: Sequence[Argv], limit: int = 0
) -> Reply:
    return _run_reordered(host, context, group, commands, limit, appends_first=False)


def _write_first(host: StateMachine, context: Context, group: Group, commands: Sequence[Argv], limit: int = 0) -> Reply:
    return _run_reordered(host, context, group, commands, limit, appends_first=True)


def _only_writes_conflict(self: Claim, other: Claim) -> bool:
    return self.writes and other.writes and _conflicts_with(self, other)


def _replacing_exec(run: Callable[..., Reply]) -> list[Replacement]:
    return [
        (machine, "run_transaction", run),
        (nested_groups, "run_transaction", run),
        (StateMachine, "_expire_state", _run_deferred),
    ]


def _in_exec(description: str, seen_in: str, run: Callable[..., Reply], *anomalies: str) -> InjectedBug:
    """Return a bug that replaces the code of EXEC. It needs no fault to show."""
    return InjectedBug(
        description, seen_in, _replacing_exec(run), "txn", "none", "txn", runs=RUNS, seconds=5.0, anomalies=anomalies
    )


def _under_transactions(bug: InjectedBug, *anomalies: str) -> InjectedBug:
    """Return a bug of another workload, with the same faults."""
    return replace(bug, workload="txn", model="txn", runs=RUNS, anomalies=anomalies)


BUGS: Final[dict[str, InjectedBug]] = {
    "slices-transactions": InjectedBug(
        "a large transaction is applied in slices, which breaks atomicity",
        "folklore",
        _replacing_exec(_run_a_slice),
        "blocks",
        "none",
        "block",
        seconds=2.0,
    ),
    "ignores-watch": InjectedBug(
        "a transaction commits although a watched key has changed",
        "RedisRaft",
        [(Watches, "unchanged", lambda _self, _watched: True)],
        "register",
        "none",
        "register",
        seconds=2.0,
    ),
    "reads-ignore-locks": InjectedBug(
        "a read passes the locks of a transaction across shards, and sees it committed on one shard only",
        "folklore",
        [(Claim, "conflicts_with", _only_writes_conflict)],
        "bank",
        "none",
        "bank",
        seconds=2.0,
        shards=2,
    ),
}
BUGS.update(
    {
        "txn-ignores-watch": _under_transactions(
            replace(BUGS["ignores-watch"], seconds=8.0), "lost-update", "G-single"
        ),
        "txn-watches-writes": _in_exec(
            "WATCH protects only the keys that the transaction writes, and not those that it only reads",
            "folklore",
            _watch_written_keys,
            "G2-item",
        ),
        "txn-defers-write": _in_exec(
            "the last write of a transaction is applied with the next log entry, after other transactions",
            "folklore",
            _defer_last_append,
            "G0",
            "G1b",
            "G1c",
        ),
        "txn-applies-aborted": _in_exec(
            "a transaction is applied although EXEC reports that a watched key has changed",
            "folklore",
            _apply_aborted,
            "G1a",
        ),
        "txn-buffers-writes": _in_exec(
            "a transaction does not see its own writes", "folklore", _buffer_writes, "internal"
        ),
        "txn-writes-first": _in_exec(
            "the writes of a transaction are applied before its reads", "folklore", _write_first, "future-read"
        ),
        "txn-reads-locally": _under_transactions(replication.BUGS["reads-locally"], "G-single-realtime"),
        "txn-counts-sent": _under_transactions(replication.BUGS["counts-what-was-sent"], "lost-append"),
        "txn-repeats-writes": _under_transactions(replication.BUGS["repeats-writes"], "duplicate-elements"),
    }
)
