"""RPCs between members other than forwarded writes: sync the log, compact it, drain before removal, confirm an ACL
change.

Repeated or unnecessary calls are harmless. A lost response is therefore reported as an error, and the caller may retry.
Calls share the links with forwarded writes, and are distinguished by their first byte.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

import msgspec

from raftkv.clock import Clock
from raftkv.consensus.node import RaftNode
from raftkv.errors import BusyError, ForwardedError, NoLeaderError, ProtocolError, RaftKVError
from raftkv.replicator import Compacted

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

Task: TypeAlias = Literal["sync", "compact", "part", "users"]
CallDone: TypeAlias = Callable[[Compacted | None, RaftKVError | None], None]


class _Message(msgspec.Struct, array_like=True):
    """A call, or its response if ``is_response`` is set."""

    number: int
    task: Task
    is_answer: bool
    index: int = 0
    """For ``sync``, the committed entry that must be on disk. For ``users``, the entry that must be in effect."""
    compacted: tuple[int, int, int] | None = None
    error: tuple[str, str, bool] | None = None
    """(code, message, definite)."""


_decode = msgspec.msgpack.Decoder(_Message).decode
_encode = msgspec.msgpack.Encoder().encode


@dataclass(slots=True)
class _Asked:
    peer: str
    deadline: float
    done: CallDone


class PeerCalls:
    """Sends calls to peers and serves the calls that they send."""

    def __init__(self, raft: RaftNode, clock: Clock, compact: Callable[[CallDone], None], *, request_s: float) -> None:
        """``compact`` compacts the log of this node."""
        self._raft = raft
        self.request_s = request_s
        self._clock = clock
        self._compact = compact
        self._number = int(raft.me.boot_id[:15], 16)  # so that responses to an earlier incarnation match no call
        self._asked: dict[int, _Asked] = {}
        self.part: Callable[[Callable[[], None]], None] = lambda done: done()
        """Prepares this node for its removal."""
        self.enforce: Callable[[int, Callable[[RaftKVError | None], None]], None] = lambda _index, done: done(None)
        """Calls back once the ACL change in the given entry is in effect on this node."""

    def ask(self, peer: str, task: Task, index: int, done: CallDone) -> None:
        """Request ``task`` from ``peer``. ``index`` is the entry to sync or enforce, and 0 for the other tasks."""
        if len(self._asked) >= CALLS_MAX:
            done(None, BusyError(f"{CALLS_MAX} calls to other nodes are outstanding; try again"))
            return
        self._number += 1
        call = _Message(self._number, task, is_answer=False, index=index)
        if not (self._raft.links.both_ways(peer) and self._send(peer, call)):
            done(None, NoLeaderError(f"{peer} cannot be reached"))
            return
        patience_s = COMPACT_S if task == "compact" else self.request_s + GRACE_S
        self._asked[self._number] = _Asked(peer, self._clock.monotonic() + patience_s, done)

    def _send(self, peer: str, message: _Message) -> bool:
        return self._raft.send_application(peer, CALL_MARK + _encode(message), answers=message.is_answer)

    # ------------------------------------------------------------ events
    def on_link(self, peer: str, up: bool) -> None:
        """Fail the outstanding calls to a peer whose link broke in either direction."""
        if not up:
            self._give_up([number for number, one in self._asked.items() if one.peer == peer], "the link broke")

    def sweep(self) -> None:
        """Fail the calls that have timed out."""
        if self._asked:
            now = self._clock.monotonic()
            self._give_up([number for number, one in self._asked.items() if one.deadline <= now], "timed out")

    def _give_up(self, numbers: list[int], why: str) -> None:
        for number in numbers:
            lost = self._asked.pop(number)
            lost.done(None, NoLeaderError(f"{lost.peer} did not report the outcome: {why}"))

    def on_message(self, peer: str, data: bytes) -> None:
        """Handle a call or a response from ``peer``. Raises ProtocolError if it is malformed."""
        try:
            message = _decode(data[len(CALL_MARK) :])
        except (msgspec.DecodeError, UnicodeDecodeError) as error:  # the latter for invalid UTF-8
            msg = f"call of {len(data)} bytes cannot be read ({error})"
            raise ProtocolError(msg) from error
        if not message.is_answer:
            self._serve(peer, message)
            return
        asked = self._asked.pop(message.number, None)
        if asked is not None:
            failed = None if message.error is None else ForwardedError(*message.error)
            asked.done(None if message.compacted is None else Compacted(*message.compacted), failed)

    def _serve(self, peer: str, call: _Message) -> None:
        def answer(compacted: Compacted | None, error: RaftKVError | None) -> None:
            said = _Message(call.number, call.task, is_answer=True)
            if compacted is not None:
                said.compacted = (compacted.index, compacted.first_index, compacted.freed_bytes)
            if error is not None:
                said.error = (error.code, error.message, error.definite)
            self._send(peer, said)

        if call.task == "sync":
            self._raft.await_synced(call.index, lambda error: answer(None, error))
            return
        if call.task == "users":
            self.enforce(call.index, lambda error: answer(None, error))
            return
        if call.task == "part":
            self.part(lambda: answer(None, None))
            return
        try:
            self._compact(answer)
        except RaftKVError as error:
            answer(None, error)
