"""Delivers replies to blocked clients, on whichever node they are connected to (their origin).

By the time an element is popped for a client, its connection or its whole node may be gone. The element must then be
put back, unless the client did receive it. **A node therefore announces each delivery to all members just before it
makes it.** Data that a process has sent still arrives after the process exits, so the deliveries of a dead node are
known. A node that is merely silent may still deliver the replies that it was sent, but no others. If all the nodes that
received a node's announcements have died too, every reply that may have been sent to it counts as delivered.

The leader sends the replies produced in its own term. If an origin may have missed a reply, it resubmits the request
and takes the reply from the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, Literal, Protocol, TypeAlias

import msgspec

from raftkv.errors import ProtocolError, RaftKVError
from raftkv.machine.batch import Group
from raftkv.machine.machine import StateMachine
from raftkv.machine.waiting import Wait, gone, over
from raftkv.replicator import Applied
from raftkv.server.waits.waiters import Answer, Waiters

WAITS_MARK: Final = b"W"
"""The type prefix of these messages. A forwarding message, which is a MessagePack array, cannot start with it."""
ANSWER_BYTES_MAX: Final = 1 << 20
"""A larger reply is not sent: the origin takes it from its own log instead."""
HOMES_MAX: Final = 100
"""Maximum origins whose announcements are tracked. For an older origin, every reply counts as delivered."""

Standing: TypeAlias = Literal["reachable", "silent", "ended"]
_Turn: TypeAlias = tuple[int, int]
"""(client, sequence number of its blocking command)."""


class Told(msgspec.Struct, array_like=True):
    """The reply to a blocked client's command."""

    client: int
    turn: int
    index: int
    """The log entry that produced the reply."""
    answer: Answer | None
    """None means that the origin must recover the reply from the log."""


class Message(msgspec.Struct, array_like=True):
    """Replies from the leader to an origin, an origin's delivery announcement, or such an announcement relayed to a
    reconnected node.
    """

    home: bytes
    answers: list[Told] = []
    given: list[tuple[int, int, int]] = []
    """The replies that the origin is delivering now, as (client, sequence number, log index)."""
    before: int = 0
    """Replies from entries up to this index may have been delivered without being listed."""
    is_hearsay: bool = False
    """Whether the message is relayed by a node other than the origin."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Message).decode


class Office(Protocol):
    """The dispatcher's view of leadership and of the other members."""

    @property
    def term(self) -> int: ...

    @property
    def leads(self) -> bool: ...

    @property
    def has_caught_up(self) -> bool:
        """Whether all entries of earlier terms are applied."""
        ...

    def is_own(self, index: int) -> bool:
        """Return whether the entry was created in the current term."""
        ...

    def standing(self, home: bytes) -> Standing:
        """Return whether this incarnation of a node is reachable, silent or known to have ended."""
        ...

    def send(self, node: str, data: bytes) -> bool:
        """Send a message. Return False if it definitely was not sent."""
        ...

    def send_all(self, data: bytes) -> None:
        """Send a message to every reachable peer."""
        ...


class Teller:
    """Routes replies from the state machine to blocked clients, and cleans up after dead origins.

    It runs on every node, as a :class:`raftkv.machine.waiting.Listener`.
    """

    def __init__(
        self, waiters: Waiters, machine: StateMachine, office: Office, order: Callable[[Group, Applied], None],
        call_soon: Callable[[Callable[[], None]], object],
    ) -> None:  # fmt: skip
        """``propose`` proposes a group as the leader, without retry. ``call_soon`` runs a function after the current
        apply.
        """
        self._waiters = waiters
        self._machine = machine
        self._office = office
        self._order = order
        self._call_soon = call_soon
        self._is_due = self._asks_all = False
        self._from_log: list[Told] = []
        """Replies for local clients that were taken from the log."""
        self._given: dict[bytes, dict[int, _Turn]] = {}
        """The last reply that each origin has delivered to each client, as (sequence number, log index)."""
        self._heard_since: dict[bytes, int] = {}
        """For each origin, the index after which all its deliveries are known here. The latest to connect is last."""
        self._last_given = 0
        self._term = 0
        """The leadership term that the fields below belong to."""
        self._began: int | None = None
        """The index before this term's first reply. Later replies were sent by this node or not at all."""
        self._fresh: list[Wait] = []
        """Replies waiting to be sent."""
        self._untold: dict[bytes, set[_Turn]] = {}
        """Replies that have not been sent successfully, by origin."""
        self._burying: set[bytes] = set()
        """Origins with a cleanup entry in flight. They are sent no replies, because the elements may be put back."""

    # ------------------------------------------------------------ during apply
    def answered(self, wait: Wait) -> None:
        if wait.asked:
            if wait.home == self._waiters.home:
                self._from_log.append(_told(wait))
                self._soon()
        elif self._leads() and self._office.is_own(self._machine.index):
            if self._began is None:
                self._began = self._machine.index - 1
            self._fresh.append(wait)
            self._untold.setdefault(wait.home, set()).add((wait.client, wait.turn))
            self._soon()

    def forgotten(self, home: bytes) -> None:
        self._burying.discard(home)
        if home == self._waiters.home:
            self.replaced()

    def replaced(self) -> None:
        applied = self._machine.index  # after a failed apply, the answers of the unfinished entry must not be sent
        self._fresh = [one for one in self._fresh if one.answered_at <= applied]
        self._from_log = [one for one in self._from_log if one.index <= applied]
        self._asks_all = True
        self._soon()

    def _leads(self) -> bool:
        """Return whether this node is the leader, and reset the state left from an earlier term as leader."""
        leads = self._office.leads
        if leads and self._term != self._office.term:
            self._term = self._office.term
            self._began, self._fresh, self._untold, self._burying = None, [], {}, set()
        return leads

    def _soon(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._call_soon(self._take_turn)

    # ------------------------------------------------------------ after apply
    def _take_turn(self) -> None:
        self._is_due = False
        from_log, self._from_log = self._from_log, []
        self._give(from_log)
        if self._fresh and self._leads():
            fresh, self._fresh = self._fresh, []
            self._tell(fresh)
        if self._asks_all:
            self._asks_all = False
            self._waiters.ask_all()

    def _tell(self, waits: Iterable[Wait]) -> None:
        homes: dict[bytes, list[Told]] = {}
        for wait in waits:
            if self._stands(wait.home, wait.client, wait.turn) and wait.home not in self._burying:
                homes.setdefault(wait.home, []).append(_told(wait))
        for home, answers in homes.items():
            if home == self._waiters.home:
                self._untold.pop(home, None)
                self._give(answers)
            elif self._office.standing(home) == "reachable" and self._send(home, answers):
                self._untold[home] -= {(one.client, one.turn) for one in answers}
            else:
                self.step()

    def _send(self, home: bytes, answers: Sequence[Told]) -> bool:
        for one in answers:
            if one.answer is not None and len(one.answer[0]) > ANSWER_BYTES_MAX:
                one.answer = None
        return self._office.send(node_of(home), _said(Message(home, list(answers))))

    def _give(self, answers: Sequence[Told]) -> None:
        """Announce the deliveries to all peers, then deliver the replies to the local clients."""
        given = [
            (one.client, one.turn, one.index)
            for one in answers
            if one.answer is not None and self._waiters.awaits(one.client, one.turn)
        ]
        if given:
            self._last_given = max(self._last_given, *(index for _, _, index in given))
            self._office.send_all(_said(Message(self._waiters.home, given=given)))
        for one in answers:
            self._waiters.answered(one.client, one.turn, one.answer)

    def on_message(self, data: bytes) -> None:
        """Handle a message from the leader or from an origin. Raises ProtocolError if it is malformed."""
        try:
            message = _decode(data[len(WAITS_MARK) :])
        except msgspec.DecodeError as error:
            msg = f"a message of {len(data)} bytes about blocked clients cannot be read ({error})"
            raise ProtocolError(msg) from error
        if message.given:
            known = self._given.setdefault(message.home, {})
            for client, turn, index in message.given:  # a relayed announcement may be out of date
                known[client] = max((turn, index), known.get(client, (0, 0)))
        if message.is_hearsay:
            self._heard_since.setdefault(message.home, message.before)
        elif message.before:
            self._heard_since[message.home] = max(self._heard_since.get(message.home, 0), message.before)
        if message.home == self._waiters.home:  # otherwise it is for an earlier incarnation
            self._give(message.answers)

    def greet(self, node: str) -> None:
        """Resend the known deliveries to a reconnected node, which may have lost messages or restarted."""
        if self._last_given:
            self._office.send(node, _said(Message(self._waiters.home, before=self._last_given)))
        for home in [one for one in self._machine.waiting.homes if one in self._heard_since]:
            given = [(client, turn, index) for client, (turn, index) in self._given.get(home, {}).items()]
            said = Message(home, [], given, self._heard_since[home], is_hearsay=True)
            self._office.send(node, _said(said))

    def met(self, home: bytes) -> None:
        """Start tracking the announcements of an origin that has just connected."""
        self._heard_since[home] = self._heard_since.pop(home, 0)
        if len(self._heard_since) > HOMES_MAX:
            del self._heard_since[next(iter(self._heard_since))]

    # ------------------------------------------------------------ unreachable origins
    def step(self) -> None:
        """Cancel the blocked requests of unreachable origins. Called periodically, and when a reply cannot be sent."""
        for home in list(self._given):
            self._forget_given(home)
        places = self._machine.waiting.homes
        if not places or not self._leads():
            return
        for home in [home for home in places if home not in self._burying]:
            standing = self._office.standing(home)
            if standing == "ended" and self._office.has_caught_up:  # otherwise delivered replies would look new
                since = self._heard_since.get(home, self._machine.index if self._began is None else self._began)
                given = [(client, turn) for client, (turn, _) in self._given.get(home, {}).items()]
                self._bury(home, over(home, since, given))
            elif standing == "silent":
                untold = [turn for turn in sorted(self._untold.get(home, ())) if self._stands(home, *turn)]
                if untold:  # otherwise its clients keep their queue positions, as it may return in time
                    self._bury(home, gone(home, untold))

    def _bury(self, home: bytes, group: Group) -> None:
        self._burying.add(home)
        self._order(group, partial(self._buried, home))

    def _buried(self, home: bytes, _result: object, error: RaftKVError | None) -> None:
        """Allow a retry only after a definite failure. Success is reported by the state machine."""
        if error is not None and error.definite:
            self._burying.discard(home)

    def _forget_given(self, home: bytes) -> None:
        """Drop the delivery records of replies that the state machine no longer holds."""
        known = self._given[home]
        for client, (turn, index) in list(known.items()):
            if index <= self._machine.index and not self._stands(home, client, turn):
                del known[client]
        if not known:
            del self._given[home]

    def _stands(self, home: bytes, client: int, turn: int) -> bool:
        """Return whether the state machine still holds this reply."""
        wait = self._machine.waiting.homes.get(home, {}).get(client)
        return wait is not None and wait.turn == turn and wait.answer is not None


def node_of(home: bytes) -> str:
    """Return the node id in an origin name."""
    return home.decode().rpartition("/")[0]


def _told(wait: Wait) -> Told:
    return Told(wait.client, wait.turn, wait.answered_at, wait.answer)


def _said(message: Message) -> bytes:
    return WAITS_MARK + _encode(message)
