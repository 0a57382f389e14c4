"""The clients of this node that wait for an element.

What they ask for is an entry of the log, and the state machine remembers it (:mod:`raftkv.machine.waiting`). Its answer
comes from the leader, or from the log once this node has asked again. It asks again whenever it may have missed something:
another node leads, the link to the leader broke, the cluster took this node for dead. Asking again for the same turn of
the same place changes nothing, so it may be done at any time.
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
"""After an order whose outcome nobody could tell."""
REST_S: Final = 5.0
"""The state forgets a client's last answer when it has not waited again for so long."""
SWEEP_S: Final = 1.0
TIMER_S_MAX: Final = 10.0
"""A timer outlives its answered command: a busy consumer with a timeout of hours must not pile them up."""

Answer: TypeAlias = tuple[bytes, bytes]
"""In RESP2 and RESP3."""
Done: TypeAlias = Callable[[Answer | None, RaftKVError | None], bool]
"""The answer, or why there is none: then nothing was done. Says whether the client takes it, or is gone."""
NIL: Final[Answer] = (b"*-1\r\n", b"_\r\n")


@dataclass(slots=True, eq=False)
class Wish:
    """One blocking command."""

    argv: Argv
    database: int
    patience_ms: int
    """0: it waits for as long as it takes."""
    done: Done
    """Called once, unless the client leaves."""
    waits: Callable[[], None]
    """Called whenever it was asked for, may be in the log, and has no answer yet."""
    run: Run | None = None
    """The request of a session that it is."""
    until: float = math.inf


@dataclass(slots=True, eq=False)
class Place:
    """Where one client waits, again and again."""

    number: int
    client: int
    turn: int = 0
    """Counts its blocking commands."""
    got: int = 0
    """It has the answers up to this turn."""
    wish: Wish | None = None
    is_ordered: bool = False
    """The wish may be in the log."""
    is_asking: bool = False
    asks_again: bool = False
    is_left: bool = False
    rests_since: float = 0.0


class Waiters:
    """Of one life of a node."""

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
        """``home`` names this life of this node. ``order`` brings a group into the log, whoever leads; ``let_pass`` has the
        log pass this moment.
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
        """Places that the log shall forget, and up to which turn they got their answers."""

    # ------------------------------------------------------------ clients
    def wait(self, client: int, wish: Wish) -> None:
        """A client waits for nothing else now."""
        place = self._clients.get(client) or self._seat(client)
        place.turn += 1
        place.wish, place.is_ordered = wish, False
        if wish.patience_ms:
            wish.until = self._monotonic() + wish.patience_ms / 1000
            self._keep_time(place, wish)
        self._ask(place)

    def leave(self, client: int) -> None:
        """Its connection has ended: what it has not got goes back."""
        place = self._clients.pop(client, None)
        if place is not None:
            self._give_up(place)

    def unblock(self, client: int, done: Applied, *, error: bool = False) -> None:
        """Answer a client now; ``done`` gets 1 if it was waiting."""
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
        if not place.is_asking:  # else it would be forgotten before it is known
            self._forget(place.number, place.got)

    def _forget(self, number: int, got: int) -> None:
        def forgotten(_result: object, error: RaftKVError | None) -> None:
            if error is None:
                self._leaving.pop(number, None)
            else:
                self._later(ASK_AGAIN_S, lambda: self._forget(number, got))

        self._leaving[number] = got
        self._order(leaving(self.home, number, got), forgotten)

    # ------------------------------------------------------------ asking
    def ask_all(self) -> None:
        """Some answers, or the questions, may be lost."""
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
        """A refusal is the client's only if every question for its wish was refused."""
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
        """Its time is over, and nobody leads who could say so. Should it have got something, that goes back."""
        if place.wish is wish:
            self._give_up(place)
            self._seat(place.client)
            wish.done(NIL, None)

    # ------------------------------------------------------------ answers
    def awaits(self, number: int, turn: int) -> bool:
        """Whether the client still wants that answer."""
        place = self._places.get(number)
        return place is not None and place.turn == turn and place.wish is not None

    def answered(self, number: int, turn: int, answer: Answer | None) -> None:
        """A client's answer. None: the leader cannot tell it, and the log shall."""
        place = self._places.get(number)
        if place is not None and self.awaits(number, turn):
            if answer is None:
                self._ask(place)
            else:
                self._end(place, answer, None)
        elif answer is not None and number not in self._leaving and (place is None or turn > place.got):
            self._forget(number, 0 if place is None else place.got)  # nobody here has asked for it, or wants it still

    def _end(self, place: Place, answer: Answer | None, error: RaftKVError | None) -> None:
        wish, got = place.wish, place.got
        assert wish is not None
        place.wish, place.got, place.rests_since = None, place.turn, self._monotonic()
        if not wish.done(answer, error):
            place.got = got
            self.leave(place.client)

    def step(self, term: int) -> None:
        """Now and then. What the leader of another term was to tell is lost."""
        if term != self._term:
            self._term = term
            self.ask_all()
        now = self._monotonic()
        if now >= self._sweeps_at:
            self._sweeps_at = now + SWEEP_S
            for place in list(self._clients.values()):
                if place.wish is None and place.rests_since < now - REST_S:
                    self.leave(place.client)  # the state need not remember its last answer
