"""Runs a case with every value spilled after every command, and expects the results of replicas that spill nothing.

Values are spilled only between entries, and in an ordinary case most commands find their keys loaded by an earlier
command of the same entry. So here each command of a pipeline gets an entry of its own.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final

from chaos.fuzz import arguments
from chaos.fuzz.cases import Step, format_command, group_of
from chaos.fuzz.checks import CheckError
from chaos.fuzz.replicated import Replicas
from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv, lookup
from raftkv.errors import CommandError
from raftkv.history.state import History
from raftkv.machine import batch
from raftkv.machine.batch import Group, commands_in
from raftkv.machine.machine import StateMachine
from raftkv.store.value_types.timeseries import TIME_SERIES

_UNPREDICTED: Final = frozenset({"MEMORY USAGE", "SWAPDB", "FT.GET", "FT.MGET"})
"""MEMORY USAGE declares what it reads outside the log, and SWAPDB changes what the keys after it refer to. The others
finish an index first, as a logged query does.
"""


def one_command_per_entry(steps: Sequence[Step]) -> list[Step]:
    """Return the case with one entry for each command of a pipeline, and for each other request."""
    found, positions = [steps[0]], {0: 0, 1: 1}
    for step in steps[1:]:
        for at, group in enumerate(_split(step.groups, positions)):
            watches = tuple(replace(watched, index=positions[watched.index]) for watched in group.watches)
            groups, fault = [group._replace(watches=watches)], step.fault and not at
            found.append(Step(len(found) + 1, step.timestamp_ms, step.version, groups, fault=fault))
        found += [
            Step(len(found) + at, step.timestamp_ms, step.version, [group_of(batch.PLAIN, 0, [[b"DBSIZE"]])], [argv])
            for at, argv in enumerate((_renumbered(read, positions) for read in step.reads), 1)
        ]
        positions[step.position] = len(found)
    return found


def _renumbered(argv: Argv, positions: dict[int, int]) -> Argv:
    """Return the call with the new index of the entry that its INDEX option refers to."""
    if b"INDEX" not in argv:
        return argv
    new = {b"%d" % old: b"%d" % position for old, position in positions.items()}
    return [argv[0], *(new.get(word, word) if previous == b"INDEX" else word for previous, word in pairwise(argv))]


def _split(groups: Sequence[Group], positions: dict[int, int]) -> Iterator[Group]:
    for group in groups:
        if group.kind == batch.PLAIN and group.run is None:
            yield from (
                group_of(batch.PLAIN, group.database, [_renumbered(argv, positions)]) for argv in commands_in(group)
            )
        else:
            yield group


def _may_read_unnamed_keys(argv: Argv) -> bool:
    try:
        command = lookup(unwrap_script(argv))
    except CommandError:
        return False
    if command.key_prefixes is not None:
        return True
    return command.group == "scripting" or command.reads_any_key(argv) or command.full_name in _UNPREDICTED


def _check_prefetching(step: Step, missed: set[bytes]) -> None:
    """Check that an entry has read no value that a node would not have fetched for it."""
    if missed and all(group.kind in {batch.PLAIN, batch.TXN, batch.WAITING} for group in step.groups):
        commands = [argv for group in step.groups for argv in commands_in(group)]
        if not any(map(_may_read_unnamed_keys, commands)):
            detail = f"{min(missed)!r} in {'; '.join(map(format_command, commands))}"
            raise CheckError("a command read a value that was not prefetched", detail)


def _time_series_keys(machine: StateMachine) -> set[bytes]:
    """Return the keys that a compaction rule may have led a command to, although it does not name them."""
    return {
        key for db in machine.keyspace.databases if db.size for key in arguments.KEYS if db.type_at(key) is TIME_SERIES
    }


def _without_history(machine: StateMachine, keys: set[bytes]) -> set[bytes]:
    """Leave out the keys with a history, whose values are read at the end of an entry, whatever its commands need."""
    history = History.find(machine.keyspace)
    if history is None:
        return keys
    numbers = range(machine.database_count)
    return {key for key in keys if not any(history.rule_for(number, key) for number in numbers)}


def run(steps: Sequence[Step]) -> None:
    """Apply the steps to tiered and resident replicas. Raises CheckError if a check fails."""
    replicas = Replicas()
    for step in steps:
        machine = replicas.tiered
        # Serving a blocked client, evicting under a ceiling and running a hook read the values of other keys.
        is_alone = not machine.blocked.by_origin and machine.runner.growth.ceiling is None
        is_alone = is_alone and machine.keyspace.write_gate is None
        replicas.apply(step)
        if is_alone:
            _check_prefetching(step, _without_history(machine, replicas.keys_missed - _time_series_keys(machine)))
    replicas.check_round_trips(replicas.leader)
