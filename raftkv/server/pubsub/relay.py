"""Passes the messages of ordinary channels to one node of every other shard, which publishes them there.

Each shard has one call in flight, which keeps a node's messages in order. As in Redis, delivery is at most once: the
messages of a failed call are lost.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.machine.shards.state import ShardState
from raftkv.server.client_state import CHANNEL
from raftkv.server.pubsub.service import PubSub
from raftkv.server.shards import Method, ShardService
from raftkv.server.telemetry import Logger

PUBLISH: Final = Method[list[tuple[bytes, bytes]], int]("publish", list[tuple[bytes, bytes]], int, repeatable=False)
QUEUED_BYTES_MAX: Final = 8 * 1024 * 1024
"""Further messages for a shard are dropped while this much is waiting for it."""
_OVERHEAD_BYTES: Final = 100


@dataclass(slots=True)
class _Outbox:
    messages: list[tuple[bytes, bytes]] = field(default_factory=list)
    size: int = 0
    is_sending: bool = False
    is_losing: bool = False
    """Whether a loss has been logged since the last call that succeeded."""


class ShardRelay:
    """Connects the pub/sub service of a node to those of the other shards."""

    def __init__(
        self, pubsub: PubSub, state: ShardState, shards: ShardService, is_leader: Callable[[], bool], log: Logger
    ) -> None:
        self._pubsub = pubsub
        self._state = state
        self._shards = shards
        self._is_leader = is_leader
        self._log = log
        self._outboxes: dict[int, _Outbox] = {}
        shards.register(PUBLISH, self._receive)

    def relay(self, channel: bytes, message: bytes, is_logged: bool) -> None:
        """Queue a message for the other shards. ``is_logged`` says whether a log entry has published it."""
        if self._state.number is None or (is_logged and not self._is_leader()):  # every member applies a logged message
            return
        for shard in self._state.directory.shards:
            if shard.number == self._state.number or shard.state == "retired":
                continue
            outbox = self._outboxes.get(shard.number) or self._outboxes.setdefault(shard.number, _Outbox())
            if outbox.size >= QUEUED_BYTES_MAX:
                self._report_loss(shard.number, "it is receiving them too slowly")
                continue
            outbox.messages.append((channel, message))
            outbox.size += _OVERHEAD_BYTES + len(channel) + len(message)
            if not outbox.is_sending:
                outbox.is_sending = True
                self._pubsub.peers.call_later(0, partial(self._send, shard.number))

    def _send(self, shard: int) -> None:
        outbox = self._outboxes[shard]
        messages, outbox.messages, outbox.size = outbox.messages, [], 0
        outbox.is_sending = bool(messages)
        if messages:
            self._shards.call(shard, PUBLISH, messages, partial(self._sent, shard))

    def _sent(self, shard: int, _result: object, error: RaftKVError | None) -> None:
        if error is None:
            self._outboxes[shard].is_losing = False
        else:
            self._report_loss(shard, error.message)
        self._send(shard)

    def _report_loss(self, shard: int, reason: str) -> None:
        if not self._outboxes[shard].is_losing:
            self._outboxes[shard].is_losing = True
            self._log.warning("published messages are not reaching a shard", shard=shard, reason=reason)

    def _receive(self, messages: list[tuple[bytes, bytes]], done: Callable[[int, RaftKVError | None], None]) -> None:
        done(sum(self._pubsub.publish_in_shard(CHANNEL, channel, message) for channel, message in messages), None)
