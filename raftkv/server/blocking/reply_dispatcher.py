"""Delivers replies to blocked clients, on whichever node they are connected to (their *origin*).

By the time an element is popped for a client, its connection or its whole node may be gone. The element must then be
put back, unless the client did receive it. **A node therefore tells all members just before it delivers a reply.**
These announcements still arrive if the process exits right after sending them, so the members know which replies a dead
node delivered. A node that is merely silent may still deliver the replies that it was sent, but no others. If the
announcements are lost because all their recipients died too, every reply that may have been sent to the dead node
counts as delivered.

The leader may have been cut off from the dead node, so it asks every member that it can reach for its announcements
before it puts anything back. An announcement that none of them has looks like a node that exited before it delivered.
Counting such replies as delivered would lose elements in an ordinary crash, so they are put back, and the origin logs
each delivery soon afterwards (:data:`raftkv.server.blocking.blocked_clients.SLOT_IDLE_S`).

The leader sends the replies produced in its own term. If an origin may have missed a reply, it resubmits the request
and takes the reply from the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, Literal, Protocol, TypeAlias

import msgspec
from msgspec import UNSET

from raftkv.errors import ProtocolError, RaftKVError
from raftkv.machine.batch import Group
from raftkv.machine.blocked_clients import BlockedCommand, node_of, origin_exited_group, origin_unreachable_group
from raftkv.machine.machine import StateMachine
from raftkv.replicator import Applied
from raftkv.serialization import encode_msgpack
from raftkv.server.blocking.blocked_clients import BlockedClients, EncodedReply
from raftkv.store.slots import SLOTS

BLOCKING_MARK: Final = b"W"
"""The type prefix of these messages. A forwarding message, which is a MessagePack array, cannot start with it."""
MAX_REPLY_BYTES: Final = 1 << 20
"""A larger reply is not sent: the origin takes it from its own log instead."""
MAX_ORIGINS: Final = 100
"""The maximum number of origins (the nodes of blocked clients) whose delivery announcements are tracked. For an origin
that has been dropped, every reply counts as delivered.
"""
REPORT_WAIT_S: Final = 3.0
"""How long the leader waits for final reports. A removed node that hangs can keep its connections open forever, and
members of releases before 0.3.0 ignore the query.
"""

OriginState: TypeAlias = Literal["reachable", "silent", "ended"]
_RequestId: TypeAlias = tuple[int, int]
"""(client, sequence number of its blocking command)."""


class BlockedReply(msgspec.Struct, array_like=True):
    """The reply to a blocked client's command."""

    client: int
    sequence: int
    index: int
    """The log entry that produced the reply."""
    reply: EncodedReply | None
    """None means that the origin must recover the reply from the log."""


class Message(msgspec.Struct, array_like=True):
    """A peer message about replies to blocked clients. The *origin* is the node that those clients are connected to.

    The message carries one of these: replies from the leader to the origin, the origin's announcement that it is
    delivering replies, the leader's query for such announcements, or a copy of them for the leader or for a node that
    has reconnected.
    """

    origin: bytes
    replies: list[BlockedReply] = []
    delivered: list[tuple[int, int, int]] = []
    """The replies that the origin is delivering now, as (client, sequence number, log index)."""
    before: int = 0
    """Replies from entries up to this index may have been delivered without being listed. Origins of releases before
    0.3.0 send it instead of repeating their announcements.
    """
    is_relayed: bool = False
    """Whether the sender is not the origin, but has tracked its announcements."""
    is_query: bool = False
    """Whether the leader asks for a report, because the origin has exited."""
    is_final: bool = False
    """Whether ``delivered`` answers a query, and the sender will get no more announcements from the origin."""


_decode = msgspec.msgpack.Decoder(Message).decode


class LeadershipView(Protocol):
    """What :class:`ReplyDispatcher` needs from the Raft layer: this node's leadership status, the liveness of the other
    members, and a way to send them messages.
    """

    @property
    def term(self) -> int: ...

    @property
    def is_leader(self) -> bool: ...

    @property
    def has_caught_up(self) -> bool:
        """Whether all entries of earlier terms are applied."""
        ...

    def monotonic(self) -> float: ...

    def is_from_current_term(self, index: int) -> bool:
        """Return whether the log entry at ``index`` was created in the current term."""
        ...

    def origin_state(self, origin: bytes) -> OriginState:
        """Return whether the process ``origin`` is reachable, not responding, or known to have exited. ``origin``
        identifies one run of a node.
        """
        ...

    def may_hear_from(self, origin: bytes) -> bool:
        """Return whether messages from the process ``origin`` can still arrive."""
        ...

    def reachable_peers(self) -> Sequence[str]:
        """Return the other members that are connected and have been heard from recently."""
        ...

    def send(self, node: str, data: bytes) -> bool:
        """Send a message. Return False if it definitely was not sent."""
        ...

    def send_all(self, data: bytes) -> None:
        """Send a message to every reachable peer."""
        ...


class ReplyDispatcher:
    """Routes replies from the state machine to blocked clients, and cancels the blocked commands of dead nodes.

    It runs on every node, as a :class:`raftkv.machine.blocked_clients.BlockedClientListener`.
    """

    def __init__(
        self,
        clients: BlockedClients,
        machine: StateMachine,
        leadership: LeadershipView,
        propose: Callable[[Group, Applied], None],
        call_soon: Callable[[Callable[[], None]], object],
        when_room: Callable[[Callable[[], None]], None] = lambda action: action(),
    ) -> None:
        """``propose`` appends commands to the Raft log if this node is the leader, and does not retry. ``call_soon``
        runs a function after the current entry has been applied, and ``when_room`` once the client buffers can take more
        large replies.
        """
        self._when_room = when_room
        self._clients = clients
        self._machine = machine
        self._leadership = leadership
        self._propose = propose
        self._call_soon = call_soon
        self._scheduled = self._must_resubmit = self._awaits_room = False
        self._from_log: list[BlockedReply] = []
        """Replies for local clients that were taken from the log."""
        self._delivered: dict[bytes, dict[int, _RequestId]] = {}
        """The last reply that each origin has delivered to each client, as (sequence number, log index)."""
        self._known_since: dict[bytes, int] = {}
        """For each origin, the index after which all its deliveries are known here. The latest to connect is last."""
        self._term = 0
        """The leadership term that the fields below belong to."""
        self._term_start: int | None = None
        """The index before this term's first reply. Later replies were sent by this node or not at all."""
        self._to_send: list[BlockedCommand] = []
        """Replies waiting to be sent."""
        self._unsent: dict[bytes, set[_RequestId]] = {}
        """Replies that have not been sent successfully, by origin."""
        self._cleaning_up: set[bytes] = set()
        """Origins with a cleanup entry in flight. They are sent no replies, because the elements may be put back."""
        self._queries: dict[bytes, tuple[float, set[str]]] = {}
        """For each origin that has exited, the deadline for final reports, and the members that have sent one."""
        clients.announce = self._announce
        machine.shards.listeners.append(self._on_shards_changed)

    # ------------------------------------------------------------ during apply
    def on_reply(self, blocked: BlockedCommand) -> None:
        if blocked.origin == self._clients.origin and blocked.origin in self._machine.blocked.unconfirmed_bytes:
            self._schedule()  # a follower has usually delivered the reply by now, and may have to confirm that
        if blocked.retried:
            if blocked.origin == self._clients.origin:
                self._from_log.append(_reply_of(blocked))
                self._schedule()
        elif self._check_leader() and self._leadership.is_from_current_term(self._machine.index):
            if self._term_start is None:
                self._term_start = self._machine.index - 1
            self._to_send.append(blocked)
            self._unsent.setdefault(blocked.origin, set()).add((blocked.client, blocked.sequence))
            self._schedule()

    def on_origin_dropped(self, origin: bytes) -> None:
        self._cleaning_up.discard(origin)
        if origin == self._clients.origin:
            self.replaced()

    def replaced(self) -> None:
        applied = self._machine.index  # after a failed apply, the answers of the unfinished entry must not be sent
        self._to_send = [command for command in self._to_send if command.reply_index <= applied]
        self._from_log = [reply for reply in self._from_log if reply.index <= applied]
        self._must_resubmit = True
        self._schedule()

    def _leaving_slots(self) -> range:
        """Return the slots whose keys may be about to get another owner."""
        return self._machine.keyspace.frozen_slots if self._machine.shards.directory.placing is UNSET else range(SLOTS)

    def _on_shards_changed(self) -> None:
        if self._leaving_slots() and self._clients.origin in self._machine.blocked.by_origin:
            self._schedule()

    def _check_leader(self) -> bool:
        """Return whether this node is the leader. On the first call in a new term as leader, also discard the unsent
        replies and other state from earlier terms.
        """
        leads = self._leadership.is_leader
        if leads and self._term != self._leadership.term:
            self._term = self._leadership.term
            self._term_start, self._to_send, self._unsent, self._cleaning_up = None, [], {}, set()
            self._queries = {}
        return leads

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._call_soon(self._flush)

    # ------------------------------------------------------------ after apply
    def _flush(self) -> None:
        self._scheduled = False
        from_log, self._from_log = self._from_log, []
        self._deliver(from_log)
        if self._to_send and self._check_leader():
            fresh, self._to_send = self._to_send, []
            self._send_replies(fresh)
        if self._must_resubmit:
            self._must_resubmit = False
            self._clients.resubmit_all()
        self._confirm_deliveries()

    def _confirm_deliveries(self) -> None:
        """Log the outcome of this node's replies from frozen slots, which cannot move before that, and of large
        replies, which delay further ones.
        """
        if not self._awaits_room and self._machine.blocked.needs_confirmations(self._clients.origin):
            self._awaits_room = True
            self._when_room(self._confirm_large)
        if leaving := self._leaving_slots():
            for blocked in [*self._machine.blocked.by_origin.get(self._clients.origin, {}).values()]:
                if blocked.may_return_to(leaving, self._machine.keyspace.placement):
                    self._clients.confirm(blocked.client)

    def _confirm_large(self) -> None:
        self._awaits_room = False
        for blocked in [*self._machine.blocked.by_origin.get(self._clients.origin, {}).values()]:
            if blocked.counted_bytes:
                self._clients.confirm(blocked.client)

    def _send_replies(self, waits: Iterable[BlockedCommand]) -> None:
        by_origin: dict[bytes, list[BlockedReply]] = {}
        for wait in waits:
            if self._holds_reply(wait.origin, wait.client, wait.sequence) and wait.origin not in self._cleaning_up:
                by_origin.setdefault(wait.origin, []).append(_reply_of(wait))
        for origin, replies in by_origin.items():
            if origin == self._clients.origin:
                self._unsent.pop(origin, None)
                self._deliver(replies)
            elif self._leadership.origin_state(origin) == "reachable" and self._send(origin, replies):
                self._unsent[origin] -= {(reply.client, reply.sequence) for reply in replies}
            else:
                self.step()

    def _send(self, origin: bytes, replies: Sequence[BlockedReply]) -> bool:
        for reply in replies:
            if reply.reply is not None and len(reply.reply[0]) > MAX_REPLY_BYTES:
                reply.reply = None
        return self._leadership.send(node_of(origin), _encode_message(Message(origin, list(replies))))

    def _deliver(self, replies: Sequence[BlockedReply]) -> None:
        """Announce the deliveries to all peers, then deliver the replies to the local clients."""
        may_deliver = self._clients.may_deliver
        replies = [
            item for item in replies if item.reply is None or may_deliver(item.client, item.sequence, item.reply)
        ]
        delivered = [
            (reply.client, reply.sequence, reply.index)
            for reply in replies
            if reply.reply is not None and self._clients.must_announce(reply.client, reply.sequence, reply.reply)
        ]
        if delivered:
            self._announce(delivered)
        for reply in replies:
            self._clients.deliver(reply.client, reply.sequence, reply.reply, reply.index)

    def _announce(self, delivered: list[tuple[int, int, int]]) -> None:
        self._leadership.send_all(_encode_message(Message(self._clients.origin, delivered=delivered)))
        self._record(self._clients.origin, delivered)

    def _record(self, origin: bytes, delivered: Iterable[tuple[int, int, int]]) -> None:
        known = self._delivered.setdefault(origin, {})
        for client, sequence, index in delivered:  # a relayed announcement may be out of date
            known[client] = max((sequence, index), known.get(client, (0, 0)))

    def on_message(self, peer: str, data: bytes) -> None:
        """Handle a peer's :class:`Message`: record the replies that it announces as delivered, answer its query, and
        deliver any replies that it carries for this node's blocked clients.

        Raises ProtocolError if the message is malformed.
        """
        try:
            message = _decode(data[len(BLOCKING_MARK) :])
        except msgspec.DecodeError as error:
            msg = f"a message of {len(data)} bytes about blocked clients cannot be read ({error})"
            raise ProtocolError(msg) from error
        if message.delivered:
            self._record(message.origin, message.delivered)
        if message.is_final and message.origin in self._queries:
            self._queries[message.origin][1].add(peer)
        elif message.is_query:
            self._report(peer, message.origin, is_final=not self._leadership.may_hear_from(message.origin))
        if message.is_relayed:
            if message.origin not in self._known_since:  # it must not displace an origin that is connected
                self._known_since = {message.origin: message.before} | self._known_since
        elif message.before:
            self._known_since[message.origin] = max(self._known_since.get(message.origin, 0), message.before)
        if message.origin == self._clients.origin:  # otherwise it is for an earlier incarnation
            self._deliver(message.replies)
            self._confirm_deliveries()

    def resend_deliveries(self, node: str, *, of_all_origins: bool = True) -> None:
        """Tell ``node``, which has just reconnected, which replies to blocking commands are known to have been
        delivered to their clients.

        ``node`` may have missed the earlier announcements of those deliveries, or forgotten them in a restart.
        ``of_all_origins`` includes those without blocked clients, whose commands may be in entries not yet applied here.
        """
        if delivered := self._deliveries_of(self._clients.origin):
            self._leadership.send(node, _encode_message(Message(self._clients.origin, delivered=delivered)))
        for origin in reversed(self._known_since):
            if of_all_origins or origin in self._machine.blocked.by_origin:
                self._report(node, origin)

    def _report(self, node: str, origin: bytes, *, is_final: bool = False) -> None:
        """Tell ``node`` all that is known here about the deliveries of ``origin``."""
        since = self._known_since.get(origin)
        report = Message(origin, [], self._deliveries_of(origin), since or 0, since is not None, is_final=is_final)
        self._leadership.send(node, _encode_message(report))

    def _deliveries_of(self, origin: bytes) -> list[tuple[int, int, int]]:
        return [(client, sequence, index) for client, (sequence, index) in self._delivered.get(origin, {}).items()]

    def track_origin(self, origin: bytes) -> None:
        """Start tracking the deliveries of the newly connected node ``origin``.

        A node announces to its peers each reply that it delivers to a blocked client. Those announcements show which
        replies were delivered if the node dies.
        """
        self._known_since[origin] = self._known_since.pop(origin, 0)
        while len(self._known_since) > MAX_ORIGINS:
            del self._known_since[next(iter(self._known_since))]

    # ------------------------------------------------------------ unreachable origins
    def step(self) -> None:
        """On the leader, cancel the blocking commands of clients whose node has exited or is unreachable.

        Called periodically, and when a reply cannot be sent.
        """
        for origin in list(self._delivered):
            self._prune_delivered(origin)
        self._confirm_deliveries()
        origins = self._machine.blocked.by_origin
        # An origin can seem to have exited and come back, which makes the reports about it incomplete.
        state_of = self._leadership.origin_state
        self._queries = {
            origin: query
            for origin, query in self._queries.items()
            if origin in origins and state_of(origin) == "ended"
        }
        if not origins or not self._check_leader():
            return
        for origin in [origin for origin in origins if origin not in self._cleaning_up]:
            state = state_of(origin)
            # Wait until this leader has caught up. Before that, replies that were delivered would look undelivered.
            if state == "ended" and self._leadership.has_caught_up and self._collect_reports(origin):
                since = self._known_since.get(
                    origin, self._machine.index if self._term_start is None else self._term_start
                )
                delivered = [(client, sequence) for client, sequence, _ in self._deliveries_of(origin)]
                self._clean_up(origin, origin_exited_group(origin, since, delivered))
            elif state != "reachable":
                unsent = [
                    sequence
                    for sequence in sorted(self._unsent.get(origin, ()))
                    if self._holds_reply(origin, *sequence)
                ]
                # Without unsent replies, the origin's clients keep their queue positions, as it may return in time.
                if unsent:
                    self._clean_up(origin, origin_unreachable_group(origin, unsent))

    def _collect_reports(self, origin: bytes) -> bool:
        """Ask the reachable members for the announcements of ``origin``. Return whether the wait for them is over."""
        now = self._leadership.monotonic()
        deadline, reported = self._queries.setdefault(origin, (now + REPORT_WAIT_S, set()))
        missing = [peer for peer in self._leadership.reachable_peers() if peer not in reported]
        for peer in missing:
            self._leadership.send(peer, _encode_message(Message(origin, is_query=True)))
        return not missing or now >= deadline

    def _clean_up(self, origin: bytes, group: Group) -> None:
        self._cleaning_up.add(origin)
        self._propose(group, partial(self._cleanup_done, origin))

    def _cleanup_done(self, origin: bytes, _result: object, error: RaftKVError | None) -> None:
        """Handle the outcome of proposing the log entry that cancels the blocking commands of the node ``origin``.

        If the proposal definitely failed, allow it to be made again. Success needs no handling here, because the state
        machine reports it when it applies the entry.
        """
        if error is not None and error.definite:
            self._cleaning_up.discard(origin)

    def _prune_delivered(self, origin: bytes) -> None:
        """Forget which replies the node ``origin`` delivered to its blocked clients, once the state machine no longer
        stores those replies.
        """
        known = self._delivered[origin]
        for client, (sequence, index) in list(known.items()):
            if index <= self._machine.index and not self._holds_reply(origin, client, sequence):
                del known[client]
        if not known:
            del self._delivered[origin]

    def _holds_reply(self, origin: bytes, client: int, sequence: int) -> bool:
        """Return whether the state machine still stores the reply to blocking command number ``sequence`` of
        ``client``, which is connected to the node ``origin``.
        """
        wait = self._machine.blocked.by_origin.get(origin, {}).get(client)
        return wait is not None and wait.sequence == sequence and wait.reply is not None


def _reply_of(wait: BlockedCommand) -> BlockedReply:
    return BlockedReply(wait.client, wait.sequence, wait.reply_index, wait.reply)


def _encode_message(message: Message) -> bytes:
    return BLOCKING_MARK + encode_msgpack(message)
