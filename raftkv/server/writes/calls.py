"""RPCs between members, other than forwarded writes. A member can ask a peer to fsync its log, to compact its log, to
prepare for removal from the cluster, to confirm that an ACL change is in effect, or to check new memory settings.

Repeated or unnecessary calls are harmless. A lost response is therefore reported as an error, and the caller may retry.
These calls use the same connections as forwarded writes, and are distinguished by their first byte.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

import msgspec

from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.errors import BusyError, ForwardedError, NoLeaderError, ProtocolError, RaftKVError
from raftkv.replicator import Compacted
from raftkv.serialization import encode_msgpack
from raftkv.server.runtime import Component, GroupEvents
from raftkv.util.clock import Clock

CALL_MARK: Final = b"C"
"""The type prefix of these messages. A forwarding message, which is a MessagePack array, cannot start with it."""
EVENTUAL_MARK: Final = b"E"
"""The type prefix of messages about eventual databases (:mod:`raftkv.server.eventual`)."""
CALLS_MAX: Final = 10_000
"""Maximum outstanding calls from this node. Further calls fail as busy."""
GRACE_S: Final = 1.0
"""How much longer than the request timeout to wait for a response, since the peer gives up within that timeout."""
COMPACT_S: Final = 600.0
"""The timeout of a compaction call. A snapshot of a large state takes minutes."""
MEMORY_CHECK_S: Final = 60.0
"""The timeout of a check of memory settings, which may visit every key."""

Task: TypeAlias = Literal["sync", "compact", "part", "users", "memory"]
CallDone: TypeAlias = Callable[[Compacted | None, RaftKVError | None], None]


class _Message(msgspec.Struct, array_like=True):
    """A call, or its response if ``is_response`` is set."""

    number: int
    task: Task
    is_response: bool
    index: int = 0
    """For ``sync``, the committed entry that must be on disk. For ``users``, the entry that must be in effect."""
    compacted: tuple[int, int, int] | None = None
    error: tuple[str, str, bool] | None = None
    """(code, message, definite)."""
    settings: dict[str, str] = {}
    """For ``memory``, the cluster-wide settings that are about to be set."""


_decode = msgspec.msgpack.Decoder(_Message).decode


@dataclass(slots=True)
class _PendingCall:
    peer: str
    deadline: float
    done: CallDone


class PeerCalls(Component):
    """Sends calls to peers and serves the calls that they send."""

    def __init__(self, raft: RaftNode, clock: Clock, compact: Callable[[CallDone], None], *, request_s: float) -> None:
        """``compact`` is the function that compacts this node's log when a peer requests a compaction."""
        self._raft = raft
        self.request_s = request_s
        self._clock = clock
        self._compact = compact
        self._number = int(raft.me.boot_id[:15], 16)  # so that responses to an earlier incarnation match no call
        self._pending: dict[int, _PendingCall] = {}
        self.prepare_removal: Callable[[Callable[[], None]], None] = lambda done: done()
        """Prepares this node for its removal."""
        self.enforce: Callable[[int, Callable[[RaftKVError | None], None]], None] = lambda _index, done: done(None)
        """Calls back once the ACL change in the given entry is in effect on this node."""
        self.check_memory_settings: Callable[[dict[str, str], Callable[[RaftKVError | None], None]], None] = (
            lambda _settings, done: done(None)
        )
        """Calls back with the reason why this node cannot follow new memory settings, if there is one."""

    def attach(self, events: GroupEvents) -> None:
        events.link_changed.subscribe(self.on_link)
        events.messages.register(CALL_MARK, self.on_message)

    def apply_settings(self, settings: Settings) -> None:
        self.request_s = settings.request_timeout_ms / 1000

    def call(self, peer: str, task: Task, index: int, done: CallDone, settings: dict[str, str] | None = None) -> None:
        """Request ``task`` from ``peer``.

        ``index`` is the log entry that the peer must fsync (task ``sync``) or whose ACL change it must have in effect
        (task ``users``). It is 0 for the other tasks. ``settings`` belong to the task ``memory``.
        """
        if len(self._pending) >= CALLS_MAX:
            done(None, BusyError(f"{CALLS_MAX} calls to other nodes are outstanding; try again"))
            return
        self._number += 1
        call = _Message(self._number, task, is_response=False, index=index, settings=settings or {})
        if not (self._raft.links.both_ways(peer) and self._send(peer, call)):
            done(None, NoLeaderError(f"{peer} cannot be reached"))
            return
        timeout_s = {"compact": COMPACT_S, "memory": MEMORY_CHECK_S}.get(task, self.request_s + GRACE_S)
        self._pending[self._number] = _PendingCall(peer, self._clock.monotonic() + timeout_s, done)

    def _send(self, peer: str, message: _Message) -> bool:
        return self._raft.send_application(peer, CALL_MARK + encode_msgpack(message), answers=message.is_response)

    # ------------------------------------------------------------ events
    def on_link(self, peer: str, up: bool) -> None:
        """Fail the outstanding calls to a peer whose link broke in either direction."""
        if not up:
            self._fail([number for number, call in self._pending.items() if call.peer == peer], "the link broke")

    def step(self) -> None:
        """Fail the calls that have timed out."""
        if self._pending:
            now = self._clock.monotonic()
            self._fail([number for number, call in self._pending.items() if call.deadline <= now], "timed out")

    def _fail(self, numbers: list[int], why: str) -> None:
        for number in numbers:
            lost = self._pending.pop(number)
            lost.done(None, NoLeaderError(f"{lost.peer} did not report the outcome: {why}"))

    def on_message(self, peer: str, data: bytes) -> None:
        """Handle a call or a response from ``peer``. Raises ProtocolError if it is malformed."""
        try:
            message = _decode(data[len(CALL_MARK) :])
        except (msgspec.DecodeError, UnicodeDecodeError) as error:  # the latter for invalid UTF-8
            msg = f"call of {len(data)} bytes cannot be read ({error})"
            raise ProtocolError(msg) from error
        if not message.is_response:
            self._serve(peer, message)
            return
        pending = self._pending.pop(message.number, None)
        if pending is not None:
            failed = None if message.error is None else ForwardedError(*message.error)
            pending.done(None if message.compacted is None else Compacted(*message.compacted), failed)

    def _serve(self, peer: str, call: _Message) -> None:
        def respond(compacted: Compacted | None, error: RaftKVError | None) -> None:
            response = _Message(call.number, call.task, is_response=True)
            if compacted is not None:
                response.compacted = (compacted.index, compacted.first_index, compacted.freed_bytes)
            if error is not None:
                response.error = (error.code, error.message, error.definite)
            self._send(peer, response)

        if call.task == "sync":
            self._raft.await_synced(call.index, lambda error: respond(None, error))
            return
        if call.task == "users":
            self.enforce(call.index, lambda error: respond(None, error))
            return
        if call.task == "memory":
            self.check_memory_settings(call.settings, lambda error: respond(None, error))
            return
        if call.task == "part":
            self.prepare_removal(lambda: respond(None, None))
            return
        try:
            self._compact(respond)
        except RaftKVError as error:
            respond(None, error)
