"""This node's clients that are blocked in a blocking command.

Each blocking request is a log entry, and the state machine records it (:mod:`raftkv.machine.blocked_clients`). The reply comes
from the leader, or from the log after this node has resubmitted the request. The node resubmits whenever it may have
missed a reply: the leader changed, the link to the leader broke, or the cluster declared this node dead. Resubmitting
the same slot and sequence number is idempotent, so it is safe at any time.

A pop batch (:mod:`raftkv.server.blocking.pop_batch`) takes the same steps, in a slot that belongs to no client.

If the client is a proxy, a reply with elements counts as delivered only once the proxy has given a *receipt* for it.
Until then its record stays in the state machine, so that the elements can still be put back.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Final, TypeAlias

from raftkv.commands.registry import Argv
from raftkv.errors import NO_DATABASE, RaftKVError, UnknownOutcomeError, refused_retry
from raftkv.machine.authors import NO_AUTHOR
from raftkv.machine.batch import Group, SessionRequest, commands_in
from raftkv.machine.blocked_clients import ASK, TRY, BlockedCommand, block_group, leave_group, unblock_group
from raftkv.machine.pop_batches import decode_outcome
from raftkv.replicator import Applied
from raftkv.server.blocking.pop_batch import NIL, PopBatch

RETRY_S: Final = 0.05
"""The delay before retrying a submission whose outcome is unknown."""
LATE_S: Final = 0.05
"""A reply is late after this long."""
CHECK_S_MAX: Final = 0.5
"""A late batch is checked for timeouts and disconnected clients at intervals that grow to this. Under overload, all are late."""
SLOT_IDLE_S: Final = 0.1
"""A client's next blocking command confirms its last reply. If none comes for this long, the delivery is logged by itself.
Until then, the elements would be put back if this node exited and the leader could not find its announcement.
"""
TIMER_S_MAX: Final = 10.0
"""The longest timer. Timers outlive their commands, and a busy consumer with long timeouts must not pile them up."""

EncodedReply: TypeAlias = tuple[bytes, bytes]
"""A reply encoded in both RESP2 and RESP3."""
Done: TypeAlias = Callable[[EncodedReply | None, RaftKVError | None], bool]
"""Receives the reply, or else an error. Returns False if the client is gone."""


class Recipient(Enum):
    """Who gets the reply to a blocking command."""

    CLIENT = auto()
    PROXY = auto()
    """Another node's proxy. It outlives this node, so the delivery is announced when the reply is sent."""
    OWN_PROXY = auto()
    """This node's proxy. The delivery is announced when it gives its receipt."""


@dataclass(slots=True, eq=False)
class BlockedRequest:
    """One blocking command."""

    argv: Argv
    database: int
    timeout_ms: int
    """0 blocks forever."""
    done: Done
    """Called once, unless the client disconnects."""
    on_blocked: Callable[[], None]
    """Called after each submission that may have reached the log, while there is no reply yet."""
    run: SessionRequest | None = None
    """The session request that wraps the command, if any."""
    on_late: Callable[[], None] | None = None
    """Called if there is no reply after LATE_S."""
    recipient: Recipient = Recipient.CLIENT
    lock: bytes = b""
    """The transaction that holds the keys for the command, which then does not wait."""
    has_lost_database: Callable[[], bool] = bool
    """Returns whether the client's branch has been dropped."""
    deadline: float = math.inf
    logged_at: float = math.inf
    """The index of the first log entry that is known to hold the command."""
    has_waited: bool = True
    """Whether the reply is not from that entry. It is set before ``done`` is called."""

    def end(self) -> Done:
        """Return ``done``, and let go of the command, which may be large, because timers keep this object."""
        done, self.done, self.argv = self.done, lambda _reply, _error: False, []
        return done


@dataclass(slots=True)
class _AwaitedReceipt:
    recipient: Recipient
    index: int
    """The log entry that produced the reply."""
    position: int
    must_release: bool = False


@dataclass(slots=True, eq=False)
class ClientSlot:
    """A client's identity in the state machine's queues of blocked clients. It is reused for the client's successive
    blocking commands.
    """

    number: int
    client: int
    """The client's ID, or a negative number if the slot is for pop batches."""
    sequence: int = 0
    """The sequence number of the client's latest blocking command."""
    received: int = 0
    """The sequence number up to which the client has received its replies."""
    request: BlockedRequest | PopBatch | None = None
    maybe_logged: bool = False
    """Whether the request may be in the log."""
    is_submitting: bool = False
    must_resubmit: bool = False
    is_released: bool = False
    idle_since: float = 0.0
    receipt: _AwaitedReceipt | None = None


class BlockedClients:
    """Tracks the clients of this server process that are waiting in a blocking command, such as BLPOP."""

    def __init__(
        self,
        origin: bytes,
        submit: Callable[[Group, Applied], None],
        tick: Callable[[], None],
        call_later: Callable[[float, Callable[[], None]], object],
        monotonic: Callable[[], float],
        *,
        request_s: float,
    ) -> None:
        """``origin`` identifies this run of the node's process. ``submit`` commits commands to the Raft log through the
        leader. ``tick`` proposes an empty entry, whose timestamp advances the state machine's time.
        """
        self.origin = origin
        self._submit_group = submit
        self._tick = tick
        self._call_later = call_later
        self._monotonic = monotonic
        self.request_s = request_s
        self.announce: Callable[[list[tuple[int, int, int]]], None] = lambda _deliveries: None
        """Tells the other members of deliveries, given as (slot, sequence number, log index)."""
        self._number = self._replies_to_proxies = 0
        self._clients: dict[int, ClientSlot] = {}
        self._slots: dict[int, ClientSlot] = {}
        self._batch_slots: list[ClientSlot] = []
        """The slots whose batches have ended, for reuse. Some may have been released since."""
        self._term = 0
        self._releasing: dict[int, int] = {}
        """Slots to remove from the state machine, each with the sequence number of its last received reply."""

    # ------------------------------------------------------------ clients
    def block(self, client: int, request: BlockedRequest) -> None:
        """Submit a blocking command. The client must have no other command in flight."""
        slot = self._clients.get(client) or self._new_slot(client)
        slot.sequence += 1
        slot.request, slot.maybe_logged = request, False
        if request.timeout_ms:
            request.deadline = self._monotonic() + request.timeout_ms / 1000
            self._start_timer(slot, request)
        if (on_late := request.on_late) is not None:
            self._call_later(LATE_S, lambda: on_late() if slot.request is request else None)
        self._submit(slot)

    def try_batch(self, batch: PopBatch) -> None:
        """Submit a pop batch. The cluster version must be 10 or higher."""
        slot = self._free_batch_slot()
        slot.sequence += 1
        slot.request, slot.maybe_logged = batch, False
        self._call_later(LATE_S, partial(self._check_batch, slot, slot.sequence, self._monotonic()))
        self._submit(slot)

    def _free_batch_slot(self) -> ClientSlot:
        slots = self._batch_slots = [slot for slot in self._batch_slots if not slot.is_released]
        for at in reversed(range(len(slots))):
            if not slots[at].is_submitting:
                return slots.pop(at)
        return self._new_slot(-self._number - 1)

    def _check_batch(self, slot: ClientSlot, sequence: int, started: float) -> None:
        batch = slot.request
        if slot.sequence == sequence and isinstance(batch, PopBatch):
            age_s = self._monotonic() - started
            batch.expire(age_s - self.request_s)
            if batch.rows:
                pause_s = max(min(age_s, CHECK_S_MAX, self.request_s - age_s), LATE_S)
                self._call_later(pause_s, partial(self._check_batch, slot, sequence, started))
            else:
                self.release(slot.client)

    def release(self, client: int) -> None:
        """Remove a client's record (its :class:`ClientSlot`) from the state machine.

        An element that was popped for the client but not delivered is put back into its key. If a receipt is missing,
        this waits for :meth:`settle`.
        """
        slot = self._clients.get(client)
        if slot is not None and slot.receipt is not None:
            slot.receipt.must_release = True
        elif slot is not None:
            del self._clients[client]
            self._release_slot(slot)

    def missing_receipt(self, client: int) -> int | None:
        """If a proxy owes a receipt, return the position of its reply among all that this node has sent to proxies."""
        slot = self._clients.get(client)
        return None if slot is None or slot.receipt is None else slot.receipt.position

    def settle(self, client: int, is_delivered: bool) -> None:
        """Stop waiting for a proxy's receipt. Unless the reply ``is_delivered``, its elements are put back."""
        slot = self._clients.get(client)
        if slot is None or (receipt := slot.receipt) is None:
            return
        slot.receipt = None
        if not is_delivered:
            slot.received -= 1
        elif receipt.recipient is Recipient.OWN_PROXY:
            self.announce([(slot.number, slot.sequence, receipt.index)])
        if receipt.must_release or not is_delivered:
            self.release(client)

    def confirm(self, number: int) -> None:
        """Log now, instead of after SLOT_IDLE_S, whether the client of the slot ``number`` received its last reply.

        Nothing is needed while the client has a command in flight: it awaits that reply, or has confirmed it.
        """
        slot = self._slots.get(number)
        if slot is None:
            if number not in self._releasing:  # a copy of a request was logged after its client had left
                self._submit_release(number, 0)
        elif slot.request is None:
            self.release(slot.client)

    def unblock(self, client: int, done: Applied, *, error: bool = False) -> None:
        """Unblock a client now. ``done`` receives 1 if the client was blocked, and otherwise 0."""
        slot = self._clients.get(client)
        if slot is None or slot.request is None:
            done(0, None)
        else:
            self._submit_group(unblock_group(self.origin, slot.number, slot.sequence, error=error), done)

    def logged_command(self, client: int, by_origin: Mapping[bytes, Mapping[int, BlockedCommand]]) -> Argv | None:
        """Return a client's command as the state machine has queued it, or None if it is not in a queue."""
        slot = self._clients.get(client)
        logged = None if slot is None else by_origin.get(self.origin, {}).get(slot.number)
        return logged.argv if logged is not None and logged.reply is None else None

    def client_id(self, origin: bytes, number: int) -> int:
        """Return the ID of the connection that the log knows by this origin and number, or NO_AUTHOR if it is not here."""
        slot = self._slots.get(number) if origin == self.origin else None
        return NO_AUTHOR if slot is None else slot.client

    def _new_slot(self, client: int) -> ClientSlot:
        self._number += 1
        slot = self._clients[client] = self._slots[self._number] = ClientSlot(self._number, client)
        return slot

    def _release_slot(self, slot: ClientSlot) -> None:
        del self._slots[slot.number]
        if isinstance(slot.request, BlockedRequest):
            slot.request.end()
        slot.request, slot.is_released = None, True
        self._releasing[slot.number] = slot.received
        if not slot.is_submitting:  # otherwise the removal could precede the request in the log
            self._submit_release(slot.number, slot.received)

    def _submit_release(self, number: int, received: int) -> None:
        def forgotten(_result: object, error: RaftKVError | None) -> None:
            if error is None:
                self._releasing.pop(number, None)
            else:
                self._call_later(RETRY_S, lambda: self._submit_release(number, received))

        self._releasing[number] = received
        self._submit_group(leave_group(self.origin, number, received), forgotten)

    # ------------------------------------------------------------ submitting
    def resubmit_all(self) -> None:
        """Resubmit every blocked request, because requests or replies may have been lost."""
        for slot in list(self._slots.values()):
            if slot.request is not None:
                self._submit(slot)

    def is_orphaned(self, group: Group) -> bool:
        """Return whether a WAITING group would run commands for a client of this node that has left or lost its branch."""
        name, origin, *args = commands_in(group)[0]
        if name not in {ASK, TRY} or origin != self.origin:
            return False
        slot = self._slots.get(int(args[0]))
        return slot is None or slot.request is None or slot.request.has_lost_database()

    def _submit(self, slot: ClientSlot) -> None:
        request = slot.request
        if request is None or slot.is_submitting:
            slot.must_resubmit = request is not None
            return
        slot.is_submitting, slot.must_resubmit = True, False
        if isinstance(request, PopBatch):
            group = request.group(self.origin, slot.number, slot.sequence, maybe_logged=slot.maybe_logged)
        else:
            left_ms = max(1, math.ceil(1000 * (request.deadline - self._monotonic()))) if request.timeout_ms else 0
            command = request.database, request.argv, request.run, request.lock
            group = block_group(self.origin, slot.number, slot.sequence, left_ms, *command)
        self._submit_group(group, partial(self._submitted, slot, request))

    def _submitted(
        self, slot: ClientSlot, request: BlockedRequest | PopBatch, result: object, error: RaftKVError | None
    ) -> None:
        slot.is_submitting = False
        if slot.is_released:
            self._submit_release(slot.number, slot.received)
        elif slot.request is not request:
            self._submit(slot)
        elif isinstance(request, PopBatch) and error is None and not result:
            self.release(slot.client)
            request.lost()
        else:
            if isinstance(request, BlockedRequest) and isinstance(result, int):
                request.logged_at = min(request.logged_at, result)
            self._handle_outcome(slot, request, error)

    def _handle_outcome(self, slot: ClientSlot, request: BlockedRequest | PopBatch, error: RaftKVError | None) -> None:
        """Handle the outcome of submitting a blocking command to the leader.

        The command may have been submitted several times. The client gets an error only if every attempt definitely
        failed, or if its branch is gone.
        """
        if isinstance(request, BlockedRequest) and error is not None and error.message.endswith(NO_DATABASE):
            self._finish(slot, None, refused_retry(error) if slot.maybe_logged and error.definite else error)
            return
        if error is None or not error.definite:
            slot.maybe_logged = True
            if isinstance(request, BlockedRequest):
                request.on_blocked()
        if slot.must_resubmit:
            self._submit(slot)
        elif not slot.maybe_logged:
            self._finish(slot, None, error)
        elif error is not None:
            self._call_later(RETRY_S, lambda: self._submit(slot) if slot.request is request else None)

    def _start_timer(self, slot: ClientSlot, request: BlockedRequest) -> None:
        if slot.request is request:
            left_s = request.deadline - self._monotonic()
            then = self._start_timer if left_s > TIMER_S_MAX else self._on_timeout
            self._call_later(max(0.0, min(left_s, TIMER_S_MAX)), partial(then, slot, request))

    def _on_timeout(self, slot: ClientSlot, request: BlockedRequest) -> None:
        if slot.request is request:
            self._tick()
            self._call_later(
                request.deadline + self.request_s - self._monotonic(), partial(self._time_out_locally, slot, request)
            )

    def _time_out_locally(self, slot: ClientSlot, request: BlockedRequest) -> None:
        """Reply nil to a blocked client whose timeout has passed, although no leader has confirmed the timeout.

        An element that is popped for the client in the meantime is put back into its key. A client with a session gets
        UNKNOWN instead and retries, because an earlier attempt through another node may have left it a reply.
        """
        if slot.request is request:
            done = request.end()
            self._release_slot(slot)
            self._new_slot(slot.client)
            if request.run is None:
                done(NIL, None)
            else:
                done(None, UnknownOutcomeError("no leader confirmed the timeout; repeat the request"))

    # ------------------------------------------------------------ replies
    def awaits(self, number: int, sequence: int) -> bool:
        """Return whether a client is still waiting for the reply to a blocking command. ``number`` identifies the
        client (see :class:`ClientSlot`), and ``sequence`` identifies the command.
        """
        slot = self._slots.get(number)
        return slot is not None and slot.sequence == sequence and slot.request is not None

    def must_announce(self, number: int, sequence: int, reply: EncodedReply) -> bool:
        """Return whether the other members must be told of a reply before it is passed to :meth:`deliver`."""
        if not self.awaits(number, sequence):
            return False
        request = self._slots[number].request
        is_own_proxy = isinstance(request, BlockedRequest) and request.recipient is Recipient.OWN_PROXY
        return not (is_own_proxy and _has_elements(reply))

    def may_deliver(self, number: int, sequence: int, reply: EncodedReply) -> bool:
        """Return whether ``reply`` may be announced and passed to :meth:`deliver`. If it is a batch's reply with rows
        that must be put back first, ask for that instead.
        """
        slot = self._slots.get(number)
        if slot is None or slot.sequence != sequence or not isinstance(slot.request, PopBatch):
            return True
        if slot.request.accepts(decode_outcome(reply[0])):
            return True
        self._submit(slot)
        return False

    def deliver(self, number: int, sequence: int, reply: EncodedReply | None, index: int = 0) -> None:
        """Deliver the reply to a blocking command. ``number`` identifies the client (see :class:`ClientSlot`), and
        ``sequence`` identifies the command. The log entry ``index`` produced the reply.

        ``reply`` is None if the leader could not send the reply. The command is then resubmitted, so that this node can
        recover the reply from the log.
        """
        slot = self._slots.get(number)
        if slot is not None and self.awaits(number, sequence):
            if reply is None:
                self._submit(slot)
            else:
                if isinstance(slot.request, BlockedRequest):
                    slot.request.has_waited = index > slot.request.logged_at
                self._finish(slot, reply, None, index)
        elif reply is not None and number not in self._releasing and (slot is None or sequence > slot.received):
            self._submit_release(number, 0 if slot is None else slot.received)  # no local client wants this reply

    def _finish(self, slot: ClientSlot, reply: EncodedReply | None, error: RaftKVError | None, index: int = 0) -> None:
        request, received = slot.request, slot.received
        assert request is not None
        slot.request, slot.received, slot.idle_since = None, slot.sequence, self._monotonic()
        if isinstance(request, PopBatch):
            self._batch_slots.append(slot)
            if reply is not None:
                request.deliver(decode_outcome(reply[0]))
            elif error is not None:
                request.refused(error)
        elif not request.end()(reply, error):
            slot.received = received
            self.release(slot.client)
        elif request.recipient is not Recipient.CLIENT and reply is not None and _has_elements(reply):
            self._replies_to_proxies += 1
            slot.receipt = _AwaitedReceipt(request.recipient, index, self._replies_to_proxies)

    def step(self, term: int) -> None:
        """Resubmit the blocked commands if the Raft term has changed, because the old leader's replies are lost.

        Also log the deliveries to clients that have not blocked again. Called periodically.
        """
        if term != self._term:
            self._term = term
            self.resubmit_all()
        due = self._monotonic() - SLOT_IDLE_S
        for slot in [slot for slot in self._clients.values() if slot.request is None and slot.idle_since < due]:
            self.release(slot.client)


def _has_elements(reply: EncodedReply) -> bool:
    return not reply[1].startswith((b"_", b"-"))
