"""Batches of unpipelined commands, one from each of many clients.

These clients have nothing else in flight, so their commands need no :class:`PendingRequest`. The batch is executed and
replied to as a unit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final, Protocol

from raftkv import fast
from raftkv.commands.registry import Context
from raftkv.errors import RaftKVError
from raftkv.fast.plain import ClientSocket, CommandBatch
from raftkv.machine.results import EncodedReplies, encode_replies
from raftkv.machine.runner import Runner
from raftkv.protocol.parser import parse_commands
from raftkv.server.client_state.client import Client
from raftkv.server.telemetry import containment

MAX_ERROR_BYTES: Final = 1 << 16
"""The size limit for an encoded error reply. Errors are always shorter."""


class UnpipelinedConnection(Protocol):
    """The interface that an :class:`UnpipelinedBatch` needs from a client's connection."""

    client: Client

    @property
    def max_reply_bytes(self) -> int:
        """The maximum size of the encoded replies, in bytes."""
        ...

    def check_replies(self, result: EncodedReplies) -> bytes:
        """Add the error replies in ``result`` to the statistics, and return the encoded replies. Return empty bytes if
        the replies exceed this client's output size limit.
        """
        ...

    def finish_reply(self, rest: bytes) -> None:
        """Send ``rest``, the unwritten tail of the reply, then process the input that arrived meanwhile."""
        ...


class UnpipelinedBatch:
    """One command from each of several clients that use the same database and protocol version."""

    def __init__(self, batch: CommandBatch) -> None:
        (self.database, self.proto, _), self._socket_states, self.rows, self.writes, self.counts = batch
        self.reply_bytes = 0
        """The number of reply bytes produced so far."""

    def __len__(self) -> int:
        return len(self.rows)

    def __iter__(self) -> Iterator[tuple[UnpipelinedConnection, bytes]]:
        """Yield (connection, encoded command) for every connection that is still open."""
        return (
            (socket_state.owner, row)
            for socket_state, row in zip(self._socket_states, self.rows, strict=True)
            if socket_state.owner is not None
        )

    # ------------------------------------------------------------ run
    def run(self, runner: Runner, context: Context) -> tuple[list[bytes], int]:
        """Execute the batch's commands in an optimized loop, stopping at the first command that the loop cannot handle.

        Return the encoded replies so far, and how many of them are nil.
        """
        context.db_index = self.database
        return runner.run_unpipelined(context, self.rows, self.proto, writes=self.writes)

    def run_one(self, runner: Runner, context: Context, index: int) -> EncodedReplies:
        """Execute only the command at ``index``, with the ordinary command runner. Used for commands that the optimized
        loop in :meth:`run` cannot handle.
        """
        owner: UnpipelinedConnection | None = self._socket_states[index].owner
        context.db_index = self.database
        limit = 0 if owner is None else owner.max_reply_bytes
        return runner.run_encoded(context, self.rows[index], 1, self.proto, limit, writes=self.writes)

    # ------------------------------------------------------------ replies
    def send_replies(self, replies: list[bytes]) -> None:
        """Send the replies to the first ``len(replies)`` commands."""
        self._write_replies(self._socket_states, replies)

    def send_reply(self, index: int, result: EncodedReplies) -> None:
        """Send the reply to the command at ``index``."""
        socket_state = self._socket_states[index]
        owner: UnpipelinedConnection | None = socket_state.owner
        if owner is not None:
            self._write_replies([socket_state], [owner.check_replies(result)])

    def fail(self, error: RaftKVError) -> None:
        """Reply to every command with the same error."""
        for index in range(len(self.rows)):
            self.fail_one(index, error)

    def fail_one(self, index: int, error: RaftKVError) -> None:
        """Reply to the command at ``index`` with an error."""
        self.send_reply(index, encode_replies(parse_commands(self.rows[index]), [error], self.proto, MAX_ERROR_BYTES))

    def _write_replies(self, socket_states: list[ClientSocket], replies: list[bytes]) -> None:
        self.reply_bytes += sum(map(len, replies))
        try:
            unfinished = fast.write_replies(socket_states, replies)
        except Exception as error:  # noqa: BLE001 -- which of the replies were written is unknown
            containment.handle("reply", error)
            for socket_state in socket_states[: len(replies)]:
                if socket_state.owner is not None:
                    socket_state.owner.client.close()
            return
        for index, sent in unfinished:
            owner: UnpipelinedConnection | None = socket_states[index].owner
            if owner is not None:
                owner.finish_reply(replies[index][sent:])

    # ------------------------------------------------------------ splitting
    def split_off(self, indexes: list[int]) -> UnpipelinedBatch:
        """Remove the commands at the given indexes and return them as a new batch."""
        rows = [self.rows[index] for index in indexes]
        counts: Counter[bytes] = Counter()
        for row in rows:
            found = fast.scan(row, len(row))
            assert found is not None, "the row was already scanned as a known command"
            counts[found[3]] += 1
        socket_states = [self._socket_states[index] for index in indexes]
        gone = set(indexes)
        self._socket_states = [socket for index, socket in enumerate(self._socket_states) if index not in gone]
        self.rows = [row for index, row in enumerate(self.rows) if index not in gone]
        self.counts = {name: left for name, count in self.counts.items() if (left := count - counts[name])}
        return UnpipelinedBatch(((self.database, self.proto, self.writes), socket_states, rows, self.writes, counts))
