"""Passes answers on to clients that wait for an element, wherever they are connected.

A client may be gone by the time at which there is something for it: with its connection, or with its whole node. Then the
element has to go back, but not if the client has got it. **So whoever gives an element says so to all members first**, in the
same moment. What a process has sent arrives, also when it ends: of a node that has ended is therefore known what it has
given. A node that is only silent may go on giving what it was told, and nothing else. If all who have heard a node
have ended too, what it may have been told counts as given.

The leader tells answers of its own term. A home that may have missed one asks again, and takes it from the log.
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
"""Begins each message. A parcel of forwarded writes, an array in MessagePack, cannot begin with it."""
ANSWER_BYTES_MAX: Final = 1 << 20
"""A larger answer is not sent to a node that has it in its log."""
HOMES_MAX: Final = 100
"""What a home gave that is not remembered any more counts as all that it was to give."""

Standing: TypeAlias = Literal["there", "silent", "over"]
_Turn: TypeAlias = tuple[int, int]
"""A client, and which of its commands."""


class Told(msgspec.Struct, array_like=True):
    """An answer for a client."""

    client: int
    turn: int
    index: int
    """The entry that made it."""
    answer: Answer | None
    """None: the home is to ask the log."""


class Message(msgspec.Struct, array_like=True):
    """From the leader to a home; from a home to everybody; from everybody to who was away, about all homes."""

    home: bytes
    answers: list[Told] = []
    given: list[tuple[int, int, int]] = []
    """What the home gives to its clients now: client, turn and entry."""
    before: int = 0
    """Answers of entries up to this one may be given without being named."""
    is_hearsay: bool = False
    """Somebody else says so than the home."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Message).decode


class Office(Protocol):
    """This node among the others."""

    @property
    def term(self) -> int: ...

    @property
    def leads(self) -> bool: ...

    @property
    def has_caught_up(self) -> bool:
        """Whether all entries of earlier terms are applied."""
        ...

    def is_own(self, index: int) -> bool:
        """Whether an entry was made in this term."""
        ...

    def standing(self, home: bytes) -> Standing:
        """Whether this life of a node can be reached; ``over`` if it has ended."""
        ...

    def send(self, node: str, data: bytes) -> bool:
        """False when it certainly did not leave."""
        ...

    def send_all(self, data: bytes) -> None:
        """To each other member that can be reached."""
        ...


class Teller:
    """Hears from the state machine (:class:`raftkv.machine.waiting.Listener`) of every node."""

    def __init__(
        self, waiters: Waiters, machine: StateMachine, office: Office, order: Callable[[Group, Applied], None],
        call_soon: Callable[[Callable[[], None]], object],
    ) -> None:  # fmt: skip
        """``order`` proposes a group as the leader, now or never; ``call_soon`` runs a function when the entry is applied."""
        self._waiters = waiters
        self._machine = machine
        self._office = office
        self._order = order
        self._call_soon = call_soon
        self._is_due = self._asks_all = False
        self._from_log: list[Told] = []
        """What clients of this node get from there."""
        self._given: dict[bytes, dict[int, _Turn]] = {}
        """The last answer that each home has given to each client: turn and entry."""
        self._heard_since: dict[bytes, int] = {}
        """What a home has given of later entries is known here. The home that was met last is at the end."""
        self._last_given = 0
        self._term = 0
        """Of the leadership that the rest is about."""
        self._began: int | None = None
        """Before its first answer. What is later was told by this node, or to nobody."""
        self._fresh: list[Wait] = []
        """Answers to be told."""
        self._untold: dict[bytes, set[_Turn]] = {}
        """Those that could not be, by home."""
        self._burying: set[bytes] = set()
        """Homes about which an order is on its way. Nothing is told there, as it may be on its way back."""

    # ------------------------------------------------------------ while an entry is applied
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
        """Whether this node does. What was known under an earlier leadership of its own is forgotten."""
        leads = self._office.leads
        if leads and self._term != self._office.term:
            self._term = self._office.term
            self._began, self._fresh, self._untold, self._burying = None, [], {}, set()
        return leads

    def _soon(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._call_soon(self._take_turn)

    # ------------------------------------------------------------ after it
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
            elif self._office.standing(home) == "there" and self._send(home, answers):
                self._untold[home] -= {(one.client, one.turn) for one in answers}
            else:
                self.step()

    def _send(self, home: bytes, answers: Sequence[Told]) -> bool:
        for one in answers:
            if one.answer is not None and len(one.answer[0]) > ANSWER_BYTES_MAX:
                one.answer = None
        return self._office.send(node_of(home), _said(Message(home, list(answers))))

    def _give(self, answers: Sequence[Told]) -> None:
        """Say so, and do it."""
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
        """Of the leader, or of a home. Raises ProtocolError for what no node of this version sends."""
        try:
            message = _decode(data[len(WAITS_MARK) :])
        except msgspec.DecodeError as error:
            msg = f"a message of {len(data)} bytes about waiting clients cannot be read ({error})"
            raise ProtocolError(msg) from error
        if message.given:
            known = self._given.setdefault(message.home, {})
            for client, turn, index in message.given:  # hearsay may be older than what is known
                known[client] = max((turn, index), known.get(client, (0, 0)))
        if message.is_hearsay:
            self._heard_since.setdefault(message.home, message.before)
        elif message.before:
            self._heard_since[message.home] = max(self._heard_since.get(message.home, 0), message.before)
        if message.home == self._waiters.home:  # else it is for a former life
            self._give(message.answers)

    def greet(self, node: str) -> None:
        """There is a new connection to a node: what was on the last one may be lost, and what it knew."""
        if self._last_given:
            self._office.send(node, _said(Message(self._waiters.home, before=self._last_given)))
        for home in [one for one in self._machine.waiting.homes if one in self._heard_since]:
            given = [(client, turn, index) for client, (turn, index) in self._given.get(home, {}).items()]
            said = Message(home, [], given, self._heard_since[home], is_hearsay=True)
            self._office.send(node, _said(said))

    def met(self, home: bytes) -> None:
        """There is a new connection from a home, and it greets."""
        self._heard_since[home] = self._heard_since.pop(home, 0)
        if len(self._heard_since) > HOMES_MAX:
            del self._heard_since[next(iter(self._heard_since))]

    # ------------------------------------------------------------ homes that are gone
    def step(self) -> None:
        """Now and then, and when something could not be told: let nobody wait at nodes that cannot be reached."""
        for home in list(self._given):
            self._forget_given(home)
        places = self._machine.waiting.homes
        if not places or not self._leads():
            return
        for home in [home for home in places if home not in self._burying]:
            standing = self._office.standing(home)
            if standing == "over" and self._office.has_caught_up:  # else given answers would pass for new ones
                since = self._heard_since.get(home, self._machine.index if self._began is None else self._began)
                given = [(client, turn) for client, (turn, _) in self._given.get(home, {}).items()]
                self._bury(home, over(home, since, given))
            elif standing == "silent":
                untold = [turn for turn in sorted(self._untold.get(home, ())) if self._stands(home, *turn)]
                if untold:  # else it may be back before there is something for it, and keeps its place
                    self._bury(home, gone(home, untold))

    def _bury(self, home: bytes, group: Group) -> None:
        self._burying.add(home)
        self._order(group, partial(self._buried, home))

    def _buried(self, home: bytes, _result: object, error: RaftKVError | None) -> None:
        """It was, when the state machine said so. An order that may still be carried out is not repeated."""
        if error is not None and error.definite:
            self._burying.discard(home)

    def _forget_given(self, home: bytes) -> None:
        """What the state has forgotten."""
        known = self._given[home]
        for client, (turn, index) in list(known.items()):
            if index <= self._machine.index and not self._stands(home, client, turn):
                del known[client]
        if not known:
            del self._given[home]

    def _stands(self, home: bytes, client: int, turn: int) -> bool:
        """Whether the state has such an answer."""
        wait = self._machine.waiting.homes.get(home, {}).get(client)
        return wait is not None and wait.turn == turn and wait.answer is not None


def node_of(home: bytes) -> str:
    """The node whose life it is."""
    return home.decode().rpartition("/")[0]


def _told(wait: Wait) -> Told:
    return Told(wait.client, wait.turn, wait.answered_at, wait.answer)


def _said(message: Message) -> bytes:
    return WAITS_MARK + _encode(message)
