"""The sans-I/O logic of one shard's changes: tracks the log index to resume from, and handles compacted history."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from raftkv.client.errors import ResponseError
from raftkv.client.policy import Policy
from raftkv.client.subscription import Link
from raftkv.errors import NoLeaderError, RaftKVError
from raftkv.protocol.change_merge import ShardStream
from raftkv.protocol.replies import Push

_TOO_OLD: Final = "TOOOLD"


class ChangeStream(ShardStream, Link):
    """Receives the changes of one shard, or of an unsharded cluster."""

    _subject = "changes"

    def __init__(self, policy: Policy, watch_args: Sequence[bytes], shard: int, after: int | None) -> None:
        ShardStream.__init__(self, shard, after)
        Link.__init__(self, policy, shard)
        self._watch_args = watch_args
        self._too_old: dict[str, RaftKVError] = {}

    def restart(self) -> None:
        self._disconnect()
        super().restart()

    def _requests(self) -> list[list[bytes]]:
        return [self.watch_command(self._watch_args, sharded=self._reads_map)]

    def _on_replies(self, replies: Iterable[Any]) -> None:
        for reply in replies:
            if isinstance(reply, Push):
                self._on_push(*reply)
            elif not self._on_handshake_reply(reply):
                if isinstance(reply, RaftKVError):
                    raise reply
                self.on_started(reply)
                self._subscribed = True

    def _on_push(self, kind: bytes, index: int, content: Any, markers: Sequence[Any] = ()) -> None:
        if index != self.received_index:
            self.received_index, self._budget, self._too_old = index, None, {}
        if kind == b"unwatched":
            raise ResponseError(content.decode())
        # Once the connection has outlasted the retry budget, it counts as stable even if no changes arrived.
        if self._budget is not None and self._budget.left_s() <= 0:
            self._budget = None
        self.on_changes(index, content, markers)

    def _on_error(self, error: RaftKVError) -> float:
        if error.code == "RETIRED":
            self._disconnect()
            self.has_ended = True
            return 0.0
        if error.code == "SHARDED":  # the next handshake finds that out, and the watch resumes with MOVES
            error = ResponseError(f"TRYAGAIN {error.message}")
        pause_s = super()._on_error(error)
        if error.code == _TOO_OLD:
            self._too_old[self._address] = error
        if len(self._too_old) >= len(self._nodes().known):
            self._failure = error
        elif self._too_old and isinstance(self._failure, NoLeaderError):  # more informative than a timeout
            self._failure = next(iter(self._too_old.values()))
        return 0.0 if self._failure else pause_s
