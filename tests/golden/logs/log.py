"""Builds log entries from command lines."""

import shlex

from raftkv.access.scripts import as_unrestricted
from raftkv.commands.registry import TABLE
from raftkv.machine.batch import OPEN, PLAIN, TICK, TXN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.sessions import Sessions
from raftkv.protocol.encoder import encode_commands

CALL = [b"EVAL", b"return redis.pcall(unpack(ARGV))", b"0"]


def words(line):
    return [word.encode() for word in shlex.split(line)]


def repeated(pattern, count):
    return " ".join(pattern.replace("#", str(number)) for number in range(1, count + 1))


def library(name, **bodies):
    functions = (f"redis.register_function('{key}', function(keys, args) {body} end)" for key, body in bodies.items())
    return [b"FUNCTION", b"LOAD", "\n".join([f"#!lua name={name}", *functions]).encode()]


class Log:
    """The entries of a scenario. Commands are lists of bytes, or text in which semicolons and newlines separate them."""

    def __init__(self, version, release_version):
        self.version, self._release_version = version, release_version
        self.entries, self.now_ms = [], 1_000_000
        self.in_scripts = False
        """Whether :meth:`run` wraps commands in scripts, which records their costs."""

    def add(self, *groups):
        """Add an entry for each group."""
        for group in groups:
            self.now_ms += 1
            self.entries.append(header(self.now_ms, self.version) + encode_group(group))

    def _commands(self, given):
        for item in given:
            for argv in [item] if isinstance(item, list) else map(words, item.replace(";", "\n").split("\n")):
                # A release never logged a command that it lacked.
                if argv and (argv[0] not in TABLE or TABLE[argv[0]].version <= self._release_version):
                    yield as_unrestricted(argv, max(self.version, 9))

    def run(self, *given, database=0):
        """Add an entry for each command."""
        for argv in self._commands(given):
            is_wrapped = (
                self.in_scripts and argv[0] in TABLE and "noscript" not in TABLE[argv[0]].as_of(self.version).flags
            )
            self.pipeline([*CALL, *argv] if is_wrapped else argv, database=database)

    def pipeline(self, *given, kind=PLAIN, database=0, run=None):
        if commands := [*self._commands(given)]:
            self.add(Group(kind, database, len(commands), encode_commands(commands), run=run))

    def transaction(self, *given, **options):
        self.pipeline(*given, kind=TXN, **options)

    def tick(self, after_ms=0):
        """Advance the time and record the full digest, which also covers sessions and blocked clients."""
        self.now_ms += after_ms
        self.add(Group(TICK, 0, 0, b""))

    def open_session(self):
        self.add(Group(OPEN, 0, 0, b"", numbers=(60_000,)))
        return bytes.fromhex(Sessions().open(len(self.entries), 0, 60_000, self.now_ms).decode())

    def applied(self):
        """Return a state machine that has applied the log, and the last result."""
        machine = StateMachine()
        results = [machine.apply(index, entry) for index, entry in enumerate(self.entries, 1)]
        return machine, results[-1][0]

    def reply_to(self, *given):
        """Return the last reply to commands that run on an empty state, outside this log."""
        other = Log(self.version, self._release_version)
        other.pipeline(*given)
        return other.applied()[1][-1]
