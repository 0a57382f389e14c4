"""A state machine with a manual clock, for the tests of the HISTORY commands."""

from __future__ import annotations

from random import Random

from raftkv.access.scripts import as_unrestricted
from raftkv.errors import CommandError
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.versions import LATEST, V9
from tests.unit.commands.json_nodes import to_argv


def error_of(reply):
    return str(reply) if isinstance(reply, CommandError) else f"no error: {reply!r}"


class Node:
    def __init__(self, *commands):
        """Apply each command in an entry of its own, so that the first has index 1 and time 1010."""
        self.machine, self.now_ms = StateMachine(), 1000
        for command in commands:
            assert not isinstance(reply := self.write(command), CommandError), reply

    @property
    def index(self):
        return self.machine.index

    def apply_group(self, group, *, after_ms=10, version=LATEST):
        self.now_ms += after_ms
        return self.machine.apply(self.index + 1, header(self.now_ms, version) + encode_group(group))[0]

    def apply(self, *commands, kind=PLAIN, database=0, watches=(), **entry):
        raw = encode_commands(
            [as_unrestricted(to_argv(command), max(V9, entry.get("version", LATEST))) for command in commands]
        )
        return self.apply_group(Group(kind, database, len(commands), raw, watches), **entry)

    def write(self, command, **options):
        return self.apply(command, **options)[0]

    def read(self, command, *, ahead_ms=0, database=0):
        return self.machine.read(database, [to_argv(command)], self.now_ms + ahead_ms, Random(0))[0]

    def restart(self):
        old, self.machine = self.machine, StateMachine()
        self.machine.load(old.dump())
        assert self.machine.digest() == old.digest()
