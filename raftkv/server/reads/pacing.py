"""Runs reads no faster than their replies leave, on a node where one pipeline could exceed ``maxmemory_clients``.

A pipeline is cut once its replies fill a slice, and the rest waits while the client has much left to read. Many clients
read nothing until they have sent their whole pipeline, so waiting for one that has stopped reading could deadlock. Its
reads go on, and the limits on output apply.

Proxies and other nodes are never evicted. Their reads wait while they have much left to read together.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.commands.registry import Argv, Context
from raftkv.errors import RaftKVError
from raftkv.fast import parse
from raftkv.machine.machine import StateMachine
from raftkv.machine.results import EncodedReplies, RowResults, encode_replies
from raftkv.protocol.encoder import encode_short
from raftkv.server.client_state import PATIENCE_S, POLL_S, Client, ClientRegistry, PendingRequest
from raftkv.server.telemetry import contain

SLICE_BYTES: Final = 128 * 1024
_PARSED_MAX: Final = 32
"""How many commands go to their handlers before the fast path is tried again."""


class ReplyPacer:
    """Decides how much of a pipeline runs, and when."""

    def __init__(
        self,
        clients: ClientRegistry,
        machine: StateMachine,
        monotonic: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], object],
    ) -> None:
        self._clients, self._machine = clients, machine
        self._monotonic, self._call_later = monotonic, call_later
        self._waiting: list[tuple[Client, Callable[[], None]]] = []
        self._relayed: list[tuple[Client, int]] = []
        """The large replies that proxies and other nodes may not have taken yet, and their sizes."""
        self._has_timer = False

    @property
    def is_needed(self) -> bool:
        return self._clients.memory.is_scarce

    # ------------------------------------------------------------ slices
    def divisible(self, request: PendingRequest) -> PendingRequest | None:
        """Return the request to pass to :meth:`run_slice`, or None if its replies would be collected anyway."""
        client = request.client
        if request.count == 1 or client is None or client.is_relayed or client.socket_state.socket < 0:
            return None
        return request.divisible()

    def run_slice(self, context: Context, request: PendingRequest, most: int) -> tuple[RowResults, int]:
        """Like :meth:`Runner.run_rows`, but cut the request after ``most`` commands or a slice of replies."""
        raw, proto, room = request.raw or b"", request.proto, request.max_reply_bytes
        parts: list[bytes] = []
        errors: list[tuple[Argv, RaftKVError]] = []
        parsed: list[Argv] = []
        at = count = size = misses = 0
        while count < most and size < SLICE_BYTES:
            if parsed:
                reply = self._machine.runner.run_one(context, argv := parsed.pop())
                if (part := encode_short(reply, proto, room)) is None:
                    part, length, _, failed = encode_replies((argv,), (reply,), proto, room)
                    size += length - len(part)
                    errors += failed
                done, missed = 1, int(reply is None)
            else:
                database = context.keyspace.databases[context.db_index]
                at, done, missed, part = database.run(raw, at, most - count, proto, writes=False)
                parsed, at = parse(raw, at, min(most - count - done, _PARSED_MAX), len(raw), len(raw))
                assert done or parsed, "a request holds as many commands as it declares"
                parsed.reverse()
            if part:
                parts.append(part)
            count, size, misses = count + done, size + len(part), misses + missed
        if count < request.count:
            request.cut(count)
        return [EncodedReplies(b"".join(parts), size, misses, errors).as_row(room)], misses

    # ------------------------------------------------------------ waiting
    def must_wait(self, client: Client) -> bool:
        """Return whether the client's next read must wait for earlier replies to leave."""
        clients = self._clients
        if client.is_relayed:
            return sum([size for _, size in self._relayed]) > clients.memory.window
        return self._draining_bytes(client) * clients.count > clients.memory.limit / 4

    def wait(self, client: Client, resume: Callable[[], None]) -> None:
        """Call ``resume`` once the client need not wait any more."""
        self._waiting.append((client, resume))
        self._poll_later()

    def note_replies(self, client: Client, replies: bytes | EncodedReplies) -> None:
        """Count replies that are about to be sent."""
        if client.is_relayed and (size := len(replies) if isinstance(replies, bytes) else replies.size) > SLICE_BYTES:
            client.unread = 0, 0.0
            self._relayed.append((client, size))
            self._poll_later()

    def _draining_bytes(self, client: Client) -> int:
        """Return the client's unsent output, or 0 if it has stopped reading."""
        (before, since), now = client.unread, self._monotonic()
        size = 0 if client.closing else client.buffers()[1]
        if size < before or not before:
            since = now
        client.unread = size, since
        return size if now - since < PATIENCE_S else 0

    def _poll_later(self) -> None:
        if not self._has_timer:
            self._has_timer = True
            self._call_later(POLL_S, self._poll)

    def _poll(self) -> None:
        self._relayed = [item for item in self._relayed if self._draining_bytes(item[0])]
        waiting, self._waiting, self._has_timer = self._waiting, [], False
        for client, resume in waiting:
            if self.must_wait(client):
                self._waiting.append((client, resume))
            else:
                with contain("read", client.close):
                    resume()
        if self._waiting or self._relayed:
            self._poll_later()
