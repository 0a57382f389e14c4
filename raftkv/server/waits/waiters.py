"""This node's clients that are blocked in a blocking command.

Each blocking request is a log entry, and the state machine records it (:mod:`raftkv.machine.waiting`). The reply comes
from the leader, or from the log after this node has resubmitted the request. The node resubmits whenever it may have
missed a reply: the leader changed, the link to the leader broke, or the cluster declared this node dead. Resubmitting
the same slot and sequence number is idempotent, so it is safe at any time.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias

from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.machine.batch import Group, Run
from raftkv.machine.waiting import asking, leaving, unblocking
from raftkv.replicator import Applied

ASK_AGAIN_S: Final = 0.05
"""The delay before retrying a submission whose outcome is unknown."""
REST_S: Final = 5.0
"""A client's last reply is removed from the state machine when the client has not blocked again for this long."""
SWEEP_S: Final = 1.0
TIMER_S_MAX: Final = 10.0
"""The longest timer. Timers outlive their commands, and a busy consumer with long timeouts must not pile them up."""

Answer: TypeAlias = tuple[bytes, bytes]
"""A reply encoded in both RESP2 and RESP3."""
Done: TypeAlias = Callable[[Answer | None, RaftKVError | None], bool]
"""Receives the reply, or an error if the command had no effect. Returns False if the client is gone."""
NIL: Final[Answer] = (b"*-1\r\n", b"_\r\n")


@dataclass(slots=True, eq=False)
class Wish:
    """One blocking command."""

    argv: Argv
    database: int
    patience_ms: int
    """0 blocks forever."""
    done: Done
    """Called once, unless the client disconnects."""
    waits: Callable[[], None]
    """Called after each submission that may have reached the log, while there is no reply yet."""
    run: Run | None = None
    """The session request that wraps the command, if any."""
    until: float = math.inf


@dataclass(slots=True, eq=False)
class Place:
    """A client's identity in the replicated wait queues, reused for its successive blocking commands."""

    number: int
    client: int
    turn: int = 0
    """The sequence number of the client's latest blocking command."""
    got: int = 0
    """The sequence number up to which the client has received its replies."""
    wish: Wish | None = None
    is_ordered: bool = False
    """Whether the request may be in the log."""
    is_asking: bool = False
    asks_again: bool = False
    is_left: bool = False
    rests_since: float = 0.0


class Waiters:
    """The blocked clients of one incarnation of a node."""

    def __init__(
        self,
        home: bytes,
        order: Callable[[Group, Applied], None],
        let_pass: Callable[[], None],
        later: Callable[[float, Callable[[], None]], object],
        monotonic: Callable[[], float],
        *,
        request_s: float,
    ) -> None:
        """``origin`` names this incarnation. ``submit`` commits a group through the leader, and ``tick`` advances the
        log's time.
        """
        self.home = home
        self._order = order
        self._let_pass = let_pass
        self._later = later
        self._monotonic = monotonic
        self.request_s = request_s
        self._number = 0
        self._clients: dict[int, Place] = {}
        self._places: dict[int, Place] = {}
        self._sweeps_at = 0.0
        self._term = 0
        self._leaving: dict[int, int] = {}
        """Slots to remove from the state machine, each with the sequence number of its last received reply."""

    # ------------------------------------------------------------ clients
    def wait(self, client: int, wish: Wish) -> None:
        """Submit a blocking command. The client must have no other command in flight."""
        place = self._clients.get(client) or self._seat(client)
        place.turn += 1
        place.wish, place.is_ordered = wish, False
        if wish.patience_ms:
            wish.until = self._monotonic() + wish.patience_ms / 1000
            self._keep_time(place, wish)
        self._ask(place)

    def leave(self, client: int) -> None:
        """Release a client's slot. Any element that it has not received is put back."""
        place = self._clients.pop(client, None)
        if place is not None:
            self._give_up(place)

    def unblock(self, client: int, done: Applied, *, error: bool = False) -> None:
        """Unblock a client now. ``done`` receives 1 if the client was blocked."""
        place = self._clients.get(client)
        if place is None or place.wish is None:
            done(0, None)
        else:
            self._order(unblocking(self.home, place.number, place.turn, error=error), done)

    def _seat(self, client: int) -> Place:
        self._number += 1
        place = self._clients[client] = self._places[self._number] = Place(self._number, client)
        return place

    def _give_up(self, place: Place) -> None:
        del self._places[place.number]
        place.wish, place.is_left = None, True
        self._leaving[place.number] = place.got
        if not place.is_asking:  # otherwise the removal could precede the request in the log
            self._forget(place.number, place.got)

    def _forget(self, number: int, got: int) -> None:
        def forgotten(_result: object, error: RaftKVError | None) -> None:
            if error is None:
                self._leaving.pop(number, None)
            else:
                self._later(ASK_AGAIN_S, lambda: self._forget(number, got))

        self._leaving[number] = got
        self._order(leaving(self.home, number, got), forgotten)

    # ------------------------------------------------------------ submitting
    def ask_all(self) -> None:
        """Resubmit every blocked request, because requests or replies may have been lost."""
        for place in list(self._places.values()):
            if place.wish is not None:
                self._ask(place)

    def _ask(self, place: Place) -> None:
        wish = place.wish
        if wish is None or place.is_asking:
            place.asks_again = wish is not None
            return
        place.is_asking, place.asks_again = True, False
        left_ms = max(1, math.ceil(1000 * (wish.until - self._monotonic()))) if wish.patience_ms else 0
        group = asking(self.home, place.number, place.turn, left_ms, wish.database, wish.argv, wish.run)
        self._order(group, partial(self._asked, place, wish))

    def _asked(self, place: Place, wish: Wish, _index: object, error: RaftKVError | None) -> None:
        place.is_asking = False
        if place.is_left:
            self._forget(place.number, place.got)
        elif place.wish is not wish:
            self._ask(place)
        else:
            self._go_on(place, wish, error)

    def _go_on(self, place: Place, wish: Wish, error: RaftKVError | None) -> None:
        """Handle a submission's outcome. The client gets an error only if every submission definitely failed."""
        if error is None or not error.definite:
            place.is_ordered = True
            wish.waits()
        if place.asks_again:
            self._ask(place)
        elif not place.is_ordered:
            self._end(place, None, error)
        elif error is not None:
            self._later(ASK_AGAIN_S, lambda: self._ask(place) if place.wish is wish else None)

    def _keep_time(self, place: Place, wish: Wish) -> None:
        if place.wish is wish:
            left_s = wish.until - self._monotonic()
            then = self._keep_time if left_s > TIMER_S_MAX else self._time_is_over
            self._later(max(0.0, min(left_s, TIMER_S_MAX)), partial(then, place, wish))

    def _time_is_over(self, place: Place, wish: Wish) -> None:
        if place.wish is wish:
            self._let_pass()
            self._later(wish.until + self.request_s - self._monotonic(), partial(self._lose_patience, place, wish))

    def _lose_patience(self, place: Place, wish: Wish) -> None:
        """Reply nil because no leader has confirmed the timeout. Any element popped for the client is put back."""
        if place.wish is wish:
            self._give_up(place)
            self._seat(place.client)
            wish.done(NIL, None)

    # ------------------------------------------------------------ replies
    def awaits(self, number: int, turn: int) -> bool:
        """Return whether the client is still waiting for this reply."""
        place = self._places.get(number)
        return place is not None and place.turn == turn and place.wish is not None

    def answered(self, number: int, turn: int, answer: Answer | None) -> None:
        """Deliver a reply. None means that the leader cannot send it, so it must be recovered from the log."""
        place = self._places.get(number)
        if place is not None and self.awaits(number, turn):
            if answer is None:
                self._ask(place)
            else:
                self._end(place, answer, None)
        elif answer is not None and number not in self._leaving and (place is None or turn > place.got):
            self._forget(number, 0 if place is None else place.got)  # no local client wants this reply

    def _end(self, place: Place, answer: Answer | None, error: RaftKVError | None) -> None:
        wish, got = place.wish, place.got
        assert wish is not None
        place.wish, place.got, place.rests_since = None, place.turn, self._monotonic()
        if not wish.done(answer, error):
            place.got = got
            self.leave(place.client)

    def step(self, term: int) -> None:
        """Resubmit after a term change, since the old leader's replies are lost, and release idle slots. Called
        periodically.
        """
        if term != self._term:
            self._term = term
            self.ask_all()
        now = self._monotonic()
        if now >= self._sweeps_at:
            self._sweeps_at = now + SWEEP_S
            for place in list(self._clients.values()):
                if place.wish is None and place.rests_since < now - REST_S:
                    self.leave(place.client)  # the state machine need not keep its last reply
