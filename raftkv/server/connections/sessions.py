"""RAFT.SESSION: requests that execute at most once, however often they are retried."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftkv.commands.args import parse_int
from raftkv.commands.registry import TABLE, Argv, lookup
from raftkv.errors import CommandError, RaftKVError
from raftkv.machine.batch import OPEN, PLAIN, SESSION_ID_BYTES, Group, Run
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_command
from raftkv.protocol.replies import Raw, Reply
from raftkv.server.access import signature
from raftkv.server.clients import Client, GroupTicket
from raftkv.server.connections.blocking import patience_ms, wait
from raftkv.server.connections.transactions import exec_, is_answered, run_reply
from raftkv.server.connections.turns import PENDING, PipelineTicket, Turns

RUN: Final = "RAFT.SESSION RUN"


@dataclass(frozen=True, slots=True)
class SessionRequest:
    """Returned in place of a reply. The connection turns it into a pending request, which allows pipelining."""

    inner: Argv
    group: Group


class SessionTicket(PipelineTicket):
    """A pending RAFT.SESSION RUN."""

    __slots__ = ("_argv", "_started", "group")

    def __init__(self, connection: Turns, argv: Argv, request: SessionRequest, *, mute: bool) -> None:
        super().__init__(connection, [request.inner], 1, bytes(request.group.data), None, mute=mute)
        self.group = request.group
        self._argv = argv
        self._started = connection.node.clock.monotonic()

    def answer(self, replies: Sequence[Reply]) -> None:
        connection = self._connection
        try:
            value = run_reply(connection, replies[0])
            connection.node.account.count(lookup(self._argv), self._argv, self._started, value, connection.client)
            if isinstance(value, RaftKVError):
                connection.node.metrics.error(value.code)
            self.answer_raw(encode(value, connection.client.proto))
        except Exception as error:  # noqa: BLE001 -- the caller answers other clients next
            connection.abandon("reply", error)

    def fail(self, error: RaftKVError) -> None:
        self.answer([error])


def session_open(connection: Turns, argv: Argv) -> Reply:
    """RAFT.SESSION OPEN: create a session through the log."""
    ttl_ms = connection.node.settings.session_ttl_s * 1000
    group = Group(OPEN, 0, 0, b"", numbers=(ttl_ms,))
    done = connection.later(lookup(argv), argv, lambda identity: _signed(connection.client, identity))
    connection.writer.submit(GroupTicket(group, [], connection.client.proto, done))
    return PENDING


def _signed(client: Client, answer: bytes | Raw) -> bytes:
    identity: bytes = ReplyParser().feed(encode(answer, 2))[0]
    return identity + signature(client, identity)


def session_run(connection: Turns, argv: Argv) -> Reply:
    """RAFT.SESSION RUN id sequence acknowledged command [arg ...]: run at most once; a retry gets the first reply."""
    client, guard, inner = connection.client, connection.node.guard, argv[5:]
    run = _parse_run(argv)
    if inner[0].upper() == b"EXEC" and len(inner) == 1:
        return exec_(connection, inner, run)
    if client.transaction is not None:
        raise CommandError("RAFT.SESSION RUN inside MULTI takes EXEC only")
    if lookup(inner).scope != "data":
        raise CommandError(f"'{lookup(inner).full_name.lower()}' is not a data command: a session cannot repeat it")
    refusal = connection.node.routing.refusal(lookup(inner))
    if refusal is not None and not is_answered(connection, run):
        raise refusal
    if waits(connection, argv):
        wait(connection, lookup(inner), inner, patience_ms(lookup(inner), inner) or 0, run)
        return PENDING
    inner = guard.limited(client, inner)
    return SessionRequest(inner, Group(PLAIN, client.db, 1, encode_command(inner), run=run))


def waits(connection: Turns, argv: Argv) -> bool:
    """Return whether a RAFT.SESSION RUN wraps a blocking command, and so cannot be pipelined."""
    inner = argv[5:]
    if connection.client.eventual or not inner:
        return False
    command = TABLE.get(inner[0].upper())
    return command is not None and patience_ms(command, inner) is not None


def _parse_run(argv: Argv) -> Run:
    try:
        identity = bytes.fromhex(argv[2].decode())
        if len(identity) == 2 * SESSION_ID_BYTES:  # with its signature
            identity = identity[:SESSION_ID_BYTES]
    except ValueError:
        identity = b""
    if len(identity) != SESSION_ID_BYTES:
        raise CommandError(f"session id must be {2 * SESSION_ID_BYTES} hex digits, as RAFT.SESSION OPEN returns")
    sequence = parse_int(argv[3], "session sequence must be a positive integer", low=1)
    acknowledged = parse_int(argv[4], "acknowledged sequence must be below the sequence", low=0, high=sequence - 1)
    return Run(identity, sequence, acknowledged)
