"""Links to the nodes of the other shards, over which subscriber counts are exchanged as among peers (:mod:`.peers`).

So PUBLISH knows its number of receivers without a round trip. A link is a series of calls, one at a time. It is up from the
first contact with a run of the other node until a call fails. Nodes without subscribers make no calls.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import RaftKVError
from raftkv.machine.shards.state import ShardState
from raftkv.server.client_state import CHANNEL
from raftkv.server.pubsub.peers import PeerSubscriptions
from raftkv.server.pubsub.service import PubSub
from raftkv.server.runtime import Component
from raftkv.server.shards import Method, ShardService

CHECK_STEPS: Final = 10
"""The number of housekeeping steps between the empty calls that find failed, restarted and new nodes."""


class _Batch(NamedTuple):
    sender: str
    run_id: str
    messages: list[bytes]


SUBSCRIPTIONS: Final = Method[_Batch, str]("subscriptions", _Batch, str, repeatable=False, needs_quorum=False)
"""The response is the recipient's run id."""


class ShardLinks(Component):
    """Implements :class:`raftkv.server.pubsub.peers.Links`. A node is named by its shard and its id."""

    def __init__(self, pubsub: PubSub, state: ShardState, shards: ShardService, node_id: str) -> None:
        self._pubsub, self._state, self._shards, self._node_id = pubsub, state, shards, node_id
        self._run_id, self._steps = secrets.token_hex(8), 0
        self._run_ids: dict[str, str] = {}
        """The run id of each node whose link is up."""
        self._failed: set[str] = set()
        self._outboxes: dict[str, list[bytes]] = {}
        """The messages that wait for the call in flight to each node."""
        self._counts = PeerSubscriptions(self, self._targets, pubsub.peers.call_later)
        pubsub.count_other_shards(self._counts)
        shards.register(SUBSCRIPTIONS, self._receive)

    def _targets(self) -> dict[str, TunnelTarget]:
        own = self._state.number
        others = () if own is None else (item.number for item in self._state.directory.live_shards)
        return {f"{at}/{item.node_id}": item for at in others if at != own for item in self._shards.targets(at)}

    def shards_subscribed_to(self, channel: bytes) -> list[int]:
        return [int(peer.partition("/")[0]) for peer in self._counts.subscribed_to(CHANNEL, channel)]

    def note_dropped(self, shard: int, channel: bytes) -> None:
        """Have the nodes of a shard disconnect the subscribers who should have received a message."""
        for target in self._shards.targets(shard):
            self._counts.ask_again(peer := f"{shard}/{target.node_id}")
            self._counts.note_dropped(peer, CHANNEL, channel)
            if not (peer in self._run_ids or peer in self._failed or peer in self._outboxes):
                self._call(peer, [])  # or the notice would wait for the node's next subscriber, and disconnect that one

    def can_send(self, peer: str, _mark: bytes) -> bool:
        return peer not in self._failed

    def send_application(self, peer: str, data: bytes) -> bool:
        if peer in self._outboxes:
            self._outboxes[peer].append(data)
        else:
            self._call(peer, [data])
        return True  # after a loss, the link goes down and up, which sends the full state

    def step(self) -> None:
        self._steps += 1
        if self._steps % CHECK_STEPS == 0:
            targets = self._targets() if self._pubsub.has_subscribers else ()
            for peer in sorted({*targets, *self._counts.with_subscribers(), *self._failed} - self._outboxes.keys()):
                self._call(peer, [])

    def _call(self, peer: str, messages: list[bytes]) -> None:
        if (target := self._targets().get(peer)) is None:
            self._set_link(peer, None)
            self._failed.discard(peer)
        else:
            self._outboxes[peer] = []
            batch = _Batch(f"{self._state.number}/{self._node_id}", self._run_id, messages)
            self._shards.call_node(target, SUBSCRIPTIONS, batch, partial(self._answered, peer))

    def _answered(self, peer: str, run_id: str | None, _error: RaftKVError | None) -> None:
        self._set_link(peer, run_id)
        if (messages := self._outboxes.pop(peer)) and run_id is not None:
            self._call(peer, messages)

    def _receive(self, batch: _Batch, done: Callable[[str, None], None]) -> None:
        done(self._run_id, None)
        self._set_link(batch.sender, batch.run_id)
        for data in batch.messages:
            self._counts.on_message(batch.sender, data)

    def _set_link(self, peer: str, run_id: str | None) -> None:
        if run_id is None:
            self._failed.add(peer)
            self._run_ids.pop(peer, None)
            self._counts.on_link(peer, False)
        elif self._run_ids.get(peer) != run_id:
            self._failed.discard(peer)
            self._run_ids[peer] = run_id
            self._counts.on_link(peer, True)
