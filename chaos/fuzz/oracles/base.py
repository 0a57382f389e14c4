"""What an oracle learns about each log entry."""

from __future__ import annotations

from random import Random
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from chaos.fuzz.cases import Step
from chaos.fuzz.contents import Contents
from raftkv.commands.registry import Argv
from raftkv.errors import CommandError
from raftkv.machine.batch import PLAIN, commands_in
from raftkv.machine.machine import StateMachine
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode_many


class Applied(NamedTuple):
    """A log entry with one request, which has just been applied."""

    step: Step
    result: Any
    before: Contents
    """The keys before the entry, without those that have expired by its time."""
    after: Contents
    machine: StateMachine
    has_unblocked: bool
    """Whether the entry may have served a blocked client, whose command changes further keys."""

    @property
    def command(self) -> Argv | None:
        """The command, if the request is a single one outside a transaction or session."""
        groups = self.step.groups
        return commands_in(groups[0])[0] if groups and groups[0].kind == PLAIN and groups[0].run is None else None

    @property
    def has_succeeded(self) -> bool:
        """Whether :attr:`command` has replied with anything but an error."""
        return not isinstance(self.result[0], CommandError)

    @property
    def may_have_side_effects(self) -> bool:
        """Whether keys may have changed for another reason than the request: for a blocked client, or by eviction."""
        return self.has_unblocked or self.machine.runner.growth.ceiling is not None

    def read(self, database: int, *argv: bytes) -> Any:
        """Return the reply to a read, as a RESP3 client decodes it. Errors are returned, not raised."""
        keyspace = self.machine.keyspace
        limits = keyspace.job_limits
        keyspace.job_limits = limits and replace(limits, request_bytes_max=0)  # a case may set a budget of one byte
        replies = self.machine.read(database, [[*argv]], self.machine.stamp_ms, Random(0))  # noqa: S311 -- seeded on purpose
        keyspace.job_limits = limits
        return ReplyParser().feed(encode_many(replies, 3))[0]


class Oracle(Protocol):
    """Follows one case from its first entry."""

    def check(self, applied: Applied, /) -> None:
        """Raise CheckError if the entry, or the state after it, breaks a promise."""
        ...
