"""Making a database eventual through the log, and the errors of commands that reach across database modes."""

from __future__ import annotations

import pytest

from raftkv.commands.registry import Context
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import MODES, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.modes import modes_group
from raftkv.machine.validation import validate_group
from raftkv.protocol.encoder import encode_command
from raftkv.store.keyspace import DATABASES


def machine_with(*databases):
    machine = StateMachine()
    assert machine.apply(1, header(5) + encode_group(modes_group(databases))) == [len(databases)]
    return machine


def run(machine, *words, database=0):
    return machine.runner.run(Context(machine.keyspace, database), [[word.encode() for word in words]])[0]


def test_only_an_empty_database_becomes_eventual():
    machine = StateMachine()
    run(machine, "SET", "k", "v", database=1)
    (answer,) = machine.apply(1, header(5) + encode_group(modes_group([1, 2])))
    assert isinstance(answer, CommandError)
    assert machine.eventual == ()
    assert run(machine, "GET", "k", database=1) == b"v"


@pytest.mark.parametrize("line", ["SWAPDB 0 1", "SWAPDB 1 0", "MOVE k 1", "COPY k k DB 1", "COPY k k DB 1 REPLACE"])
def test_commands_into_an_eventual_database_fail_and_lose_nothing(line):
    machine = machine_with(1)
    run(machine, "SET", "k", "v")
    assert isinstance(run(machine, *line.split()), CommandError)
    assert run(machine, "GET", "k") == b"v"
    assert run(machine, "DBSIZE") == 1


def test_snapshot_keeps_the_modes():
    machine = machine_with(1, 3)
    other = StateMachine()
    other.load(machine.dump())
    assert other.eventual == (1, 3)
    assert other.digest() == machine.digest()


@pytest.mark.parametrize("commands", [[], [b"EVENTUAL", b"16"], [b"EVENTUAL", b"x"], [b"OTHER", b"1"]])
def test_malformed_modes_group_is_refused_before_the_log(commands):
    data = encode_command(commands) if commands else b""
    with pytest.raises(InvariantError):
        validate_group(Group(MODES, 0, bool(commands), data), StateMachine().components, DATABASES)
