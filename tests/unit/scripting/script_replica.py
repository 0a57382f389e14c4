"""A state machine for tests of scripts."""

from __future__ import annotations

from typing import Any

import raftkv.commands  # noqa: F401 -- fills the table
from raftkv.machine.batch import header, plain
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_command

Argument = str | int | bytes


class Replica:
    """Applies commands in log entries of one version, all with the same timestamp."""

    def __init__(self, version: int) -> None:
        self.machine = StateMachine()
        self.version = version
        self.stamp_ms = 1_000_000

    def apply(self, commands: list[list[Argument]]) -> list[Any]:
        """Apply the commands in one log entry and return their replies."""
        rows = [[word if isinstance(word, bytes) else str(word).encode() for word in args] for args in commands]
        entry = header(self.stamp_ms, self.version) + b"".join(plain(0, len(rows), list(map(encode_command, rows))))
        return self.machine.apply(self.machine.index + 1, entry)[0]

    def run(self, *args: Argument) -> Any:
        return self.apply([list(args)])[0]

    def eval(self, script: str | bytes, *arguments: Argument) -> Any:
        return self.run("EVAL", script, 0, *arguments)
