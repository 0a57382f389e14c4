"""Clients that wait for an element (BLPOP and its relatives), as replicated state.

A blocking command is an entry of the log like any other. If it finds nothing, it stays here, in a queue at each of its
keys; the order is that of the log. Whoever changes such a key serves the queue before the next command runs (the next
transaction, if it was one), so every replica gives the element to the same client: the one that has waited longest,
wherever it is connected.

Who waits is a *place*: the node that the client is connected to, in the life that it has now (``home``), the client's
number there, and a ``turn`` that counts its blocking commands. To ask again for the same turn changes nothing, and gets
the answer that there was. So a home that does not know what became of a command asks again, whoever leads.

An answer may be for somebody who is gone meanwhile. What is known not to have reached its client goes back; who knows that,
and how, is a server's business (:mod:`raftkv.server.waits.teller`).

The form in a log entry: a group of kind WAITING. Its first command is one of these, its second the one that waits:

====================================================  ==================================================================
``ASK home client turn ms [session sequence acked]``  wait for so long (0: as long as it takes)
``LEAVE home client turn``                            the client is gone, and has got the answers up to this turn
``UNBLOCK home client turn TIMEOUT|ERROR``            answer it now, if it still waits; 1 if it did
``GONE home [client turn ...]``                       its node cannot be reached: nobody waits there, and it was not told
                                                      these answers
``OVER home index [client turn ...]``                 that life of the node has ended: of what was answered after entry
                                                      ``index`` it has given these answers, and no others
====================================================  ==================================================================
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol, TypeAlias

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.commands.registry import Argv, Blocking, Context, lookup
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import SESSION_ID_BYTES, WAITING, Group, Run
from raftkv.machine.runner import Runner
from raftkv.machine.sessions import Sessions
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.replies import NIL_ARRAY, Reply
from raftkv.store.keyspace import DATABASES, Keyspace, type_name

ASK: Final = b"ASK"
LEAVE: Final = b"LEAVE"
UNBLOCK: Final = b"UNBLOCK"
GONE: Final = b"GONE"
OVER: Final = b"OVER"
HOME_BYTES_MAX: Final = 64
DIGITS_MAX: Final = 20
HEAP_SLACK: Final = 64
"""Stale items tolerated in the heap of timeouts, beyond twice the live ones, before it is rebuilt."""


class UnblockedError(CommandError):
    """CLIENT UNBLOCK ... ERROR."""

    code = "UNBLOCKED"


Packed: TypeAlias = tuple[
    bytes, int, int, tuple[int, int], int, list[bytes], int, tuple[bytes, int, int] | None,
    tuple[bytes, bytes] | None, int, list[list[bytes]], bool,
]  # fmt: skip


@dataclass(slots=True, eq=False)
class Wait:
    """One blocking command: it waits, or it has its answer."""

    home: bytes
    client: int
    turn: int
    since: tuple[int, int]
    """Log index and place in that entry: who has the smaller one has waited longer."""
    database: int
    argv: Argv
    """Empty once it is answered."""
    deadline_ms: int = 0
    """0: none."""
    run: Run | None = None
    """The request of a session that it is."""
    answer: tuple[bytes, bytes] | None = None
    """In RESP2 and RESP3."""
    answered_at: int = 0
    """By which entry."""
    undo: list[Argv] = field(default_factory=list)
    """What brings back what it took."""
    asked: bool = False
    """Its home has asked again, and has the answer from the log."""

    def packed(self) -> Packed:
        """As a snapshot has it."""
        run = None if self.run is None else (self.run.session, self.run.sequence, self.run.acknowledged)
        return (
            self.home, self.client, self.turn, self.since, self.database, self.argv, self.deadline_ms, run,
            self.answer, self.answered_at, self.undo, self.asked,
        )  # fmt: skip


def unpacked(row: Packed) -> Wait:
    """The reverse of :meth:`Wait.packed`."""
    home, client, turn, since, database, argv, deadline_ms, run, answer, answered_at, undo, asked = row
    return Wait(
        home, client, turn, since, database, argv, deadline_ms, None if run is None else Run(*run),
        answer, answered_at, undo, asked,
    )  # fmt: skip


class Listener(Protocol):
    """Hears of answers while an entry is applied. It must not change any state."""

    def answered(self, wait: Wait) -> None:
        """It has an answer, or its home has asked for it again."""
        ...

    def forgotten(self, home: bytes) -> None:
        """Nobody of this home waits any more, as far as this state knows."""
        ...

    def replaced(self) -> None:
        """This is another state, and answers may have come and gone in between."""
        ...


class Waiting:
    """All places, and the queues at their keys."""

    def __init__(
        self, keyspace: Keyspace, runner: Runner, sessions: Sessions, listener: Listener | None = None
    ) -> None:
        self._keyspace = keyspace
        self._runner = runner
        self._sessions = sessions
        self.listener = listener
        self.index = 0
        """The entry that is being applied."""
        self.homes: dict[bytes, dict[int, Wait]] = {}
        """Each client's newest command, by home and client."""
        self.sum = 0
        """Stands for all of it: replicas that differ have different ones. 0: nobody waits."""
        self._runs: dict[tuple[bytes, int], Wait] = {}
        """Those that are requests of a session."""
        self._queues: dict[tuple[int, bytes], OrderedDict[tuple[int, int], Wait]] = {}
        self._ready: dict[tuple[int, bytes], None] = {}
        """Keys that have something for their queues, in the order in which they got it."""
        self._needed: set[tuple[int, bytes]] = set()
        """Queues that may hold somebody whom the end of the key concerns; the others need no look then."""
        self._timed: dict[tuple[int, int], Wait] = {}
        """Those that wait until a moment, by ``since``."""
        self._deadlines: list[tuple[int, tuple[int, int]]] = []
        """Of those, and of some that were answered."""
        runner.serve = None

    def __len__(self) -> int:
        """How many clients wait now."""
        return sum(one.answer is None for places in self.homes.values() for one in places.values())

    # ------------------------------------------------------------ entries
    def apply(self, context: Context, commands: Sequence[Argv], ordinal: int) -> int:
        """Run a WAITING group."""
        name, home, *words = commands[0]
        if name == ASK:
            self._ask(context, home, words, commands[1], ordinal)
            return context.index
        if name == LEAVE:
            return self._leave(context, home, int(words[0]), int(words[1]))
        if name == UNBLOCK:
            return self._unblock(home, int(words[0]), int(words[1]), error=words[2] == b"ERROR")
        if name == GONE:
            return self._gone(context, home, _turns(words))
        return self._over(context, home, int(words[0]), _turns(words[1:]))

    def is_retry(self, words: Argv) -> bool:
        """Whether a group with this first command asks again for a blocking command that waits or was answered."""
        if words[0] != ASK:
            return False
        known = self.homes.get(words[1], {}).get(int(words[2]))
        if known is not None and int(words[3]) <= known.turn:
            return True
        run = _run_of(words[2:])
        return run is not None and ((run.session, run.sequence) in self._runs or self._sessions.has_answered(run))

    def _ask(self, context: Context, home: bytes, words: Argv, argv: Argv, ordinal: int) -> None:
        client, turn, patience_ms = map(int, words[:3])
        known = self.homes.get(home, {}).get(client)
        if known is not None and turn <= known.turn:
            if turn == known.turn and known.answer is not None:
                self._ask_again(known)
            return  # else it still waits, or this is a late copy of a command that is over
        if known is not None:
            self._forget(known)  # its client has gone on
        run = _run_of(words)
        resolve = _blocking(argv).resolve
        if resolve is not None:
            argv = resolve(context, argv)
        until = context.now_ms + patience_ms if patience_ms else 0
        wait = Wait(home, client, turn, (context.index, ordinal), context.db_index, argv, until, run)
        if run is None or not self._resume(wait, run, context.now_ms):
            self._keep(wait)
            (reply,) = self._runner.run_together(context, (argv,))
            if reply is None or reply is NIL_ARRAY:
                self._enqueue(wait)
            else:
                self._answer(wait, reply, argv)
        self.serve(context)

    def _ask_again(self, wait: Wait) -> None:
        self._note(wait)
        wait.asked = True
        self._note(wait)
        if self.listener is not None:
            self.listener.answered(wait)

    def _resume(self, wait: Wait, run: Run, now_ms: int) -> bool:
        """Whether the request was known: its client may have come by way of another node meanwhile."""
        try:
            answer = self._sessions.find(run, now_ms)
        except CommandError as error:
            answer = encode(error, 2), encode(error, 3)
        known = self._runs.get((run.session, run.sequence))
        if known is not None:
            self._drop(known)
            known.home, known.client, known.turn = wait.home, wait.client, wait.turn
        elif answer is None:
            return False
        else:
            known = wait
            known.answer, known.answered_at = answer, self.index
        self._keep(known)
        if known.answer is not None:
            self._ask_again(known)
        return True

    def _leave(self, context: Context, home: bytes, client: int, turn: int) -> int:
        wait = self.homes.get(home, {}).get(client)
        if wait is None:
            return 0
        self._forget(wait)
        if wait.answer is not None and wait.turn > turn:
            self._bring_back(context, wait)
            self.serve(context)
        return 1

    def _unblock(self, home: bytes, client: int, turn: int, *, error: bool) -> int:
        wait = self.homes.get(home, {}).get(client)
        if wait is None or wait.turn != turn or wait.answer is not None:
            return 0
        self._answer(wait, UnblockedError("client unblocked via CLIENT UNBLOCK") if error else NIL_ARRAY)
        return 1

    def _gone(self, context: Context, home: bytes, untold: dict[int, int]) -> int:
        places = self.homes.get(home, {}).values()
        waiting = [one for one in places if one.answer is None]
        lost = [
            one for one in places if one.answer is not None and untold.get(one.client) == one.turn and not one.asked
        ]
        return self._take_leave(context, home, [*waiting, *lost], lost)

    def _over(self, context: Context, home: bytes, index: int, given: dict[int, int]) -> int:
        places = list(self.homes.get(home, {}).values())
        lost = [one for one in places if one.answered_at > index and given.get(one.client) != one.turn]
        return self._take_leave(context, home, places, lost)

    def _take_leave(self, context: Context, home: bytes, places: Sequence[Wait], lost: Iterable[Wait]) -> int:
        for wait in places:
            self._forget(wait)
        # Who was served first gives back last: its element goes to the front.
        for wait in sorted(lost, key=lambda one: (one.answered_at, one.since), reverse=True):
            self._bring_back(context, wait)
        self.serve(context)
        if self.listener is not None:
            self.listener.forgotten(home)
        return len(places)

    def _bring_back(self, context: Context, wait: Wait) -> None:
        """As if nobody had taken it, as far as that is possible now."""
        before, context.db_index = context.db_index, wait.database
        full, context.full = context.full, False  # an element must not be lost for want of memory,
        refusal = self._runner.refusal if context.version > 2 else None  # nor of disk; older nodes do lose it
        if refusal is not None:
            self._runner.refuse(None)
        for argv in wait.undo:
            (reply,) = self._runner.run_together(context, (argv,))
            if not reply or isinstance(reply, CommandError):
                break  # something else is at that key now
        context.db_index, context.full = before, full
        if refusal is not None:
            self._runner.refuse(refusal)
        if wait.run is not None:
            self._sessions.forget(wait.run)

    # ------------------------------------------------------------ answers
    def serve(self, context: Context) -> None:
        """Give what commands have brought to whom waits for it."""
        before = context.db_index
        while self._ready:
            ready, self._ready = self._ready, {}
            for number, key in ready:
                context.db_index = number
                queue = self._queues.get((number, key))
                while queue and self._try(context, key, next(iter(queue.values()))):
                    pass
                # Nothing of the first one's kind, or nothing new to it; or a key that some cannot do without is gone.
                if queue and (context.db.get(key) is not None or (number, key) in self._needed):
                    for wait in list(queue.values()):
                        self._try(context, key, wait)
        context.db_index = before

    def _try(self, context: Context, key: bytes, wait: Wait) -> bool:
        value, blocking = context.db.get(key), _blocking(wait.argv)
        if blocking.in_vain is not None and (error := blocking.in_vain(wait.argv, value)) is not None:
            self._answer(wait, error)
            return True
        if value is None or type_name(value) != blocking.kind:
            return False
        argv = blocking.alone(wait.argv, key)
        (reply,) = self._runner.run_together(context, (argv,))
        if reply is None or reply is NIL_ARRAY:
            return False
        self._answer(wait, reply, argv)
        return True

    def _answer(self, wait: Wait, reply: Reply, argv: Argv | None = None) -> None:
        """``argv`` is the command that has taken something, if any has."""
        self._note(wait)
        self._dequeue(wait)
        blocking = None if argv is None else lookup(argv).blocking
        if argv is not None and blocking is not None and not isinstance(reply, CommandError):
            wait.undo = blocking.undo(argv, reply)
        wait.answer, wait.answered_at = (encode(reply, 2), encode(reply, 3)), self.index
        wait.argv = []
        if wait.run is not None:
            self._sessions.answer(wait.run, wait.answer, self._keyspace.now_ms)
        self._note(wait)
        if self.listener is not None:
            self.listener.answered(wait)

    def pass_time(self, now_ms: int) -> None:
        """Answer who has waited long enough."""
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            wait = self._timed.get(heapq.heappop(self._deadlines)[1])
            if wait is not None:
                self._answer(wait, NIL_ARRAY)

    @property
    def next_expiry_ms(self) -> int | None:
        """A lower bound; None when nobody's time is limited."""
        return self._deadlines[0][0] if self._timed else None

    # ------------------------------------------------------------ places and queues
    def _note(self, wait: Wait) -> None:
        """Called before and after each change: the first takes it out of the sum, the second puts it in."""
        self.sum ^= xxh3_64_intdigest(msgspec.msgpack.encode(wait.packed()))

    def _keep(self, wait: Wait) -> None:
        self.homes.setdefault(wait.home, {})[wait.client] = wait
        if wait.run is not None:
            self._runs[wait.run.session, wait.run.sequence] = wait
        self._note(wait)

    def _drop(self, wait: Wait) -> None:
        places = self.homes[wait.home]
        del places[wait.client]
        if not places:
            del self.homes[wait.home]
        if wait.run is not None:
            self._runs.pop((wait.run.session, wait.run.sequence), None)
        self._note(wait)

    def _forget(self, wait: Wait) -> None:
        self._drop(wait)
        if wait.answer is None:
            self._dequeue(wait)

    def _enqueue(self, wait: Wait) -> None:
        for key in _keys_of(wait):
            queue = self._queues.get((wait.database, key))
            if queue is None:
                queue = self._queues[wait.database, key] = OrderedDict()
                self._await(wait.database, key)
            queue[wait.since] = wait
            if _blocking(wait.argv).in_vain is not None:
                self._needed.add((wait.database, key))
        if wait.deadline_ms:
            self._timed[wait.since] = wait
            heapq.heappush(self._deadlines, (wait.deadline_ms, wait.since))

    def _dequeue(self, wait: Wait) -> None:
        for key in _keys_of(wait):
            queue = self._queues.get((wait.database, key))
            if queue is not None and queue.pop(wait.since, None) is not None and not queue:
                del self._queues[wait.database, key]
                self._needed.discard((wait.database, key))
                self._await_no_more(wait.database, key)
        if self._timed.pop(wait.since, None) is not None and len(self._deadlines) > 2 * len(self._timed) + HEAP_SLACK:
            self._deadlines = [(one.deadline_ms, since) for since, one in self._timed.items()]
            heapq.heapify(self._deadlines)

    def _await(self, number: int, key: bytes) -> None:
        """Have the database tell of changes to the key."""
        database = self._keyspace.databases[number]
        if database.awaited is None:
            database.awaited = {}
        database.awaited[key] = partial(self._changed, number)
        self._runner.serve = self.serve

    def _await_no_more(self, number: int, key: bytes) -> None:
        database = self._keyspace.databases[number]
        if database.awaited is not None:
            database.awaited.pop(key, None)
            database.awaited = database.awaited or None
        if not self._queues:
            self._runner.serve = None

    def _changed(self, number: int, key: bytes) -> None:
        place = (number, key)
        value = self._keyspace.databases[number].raw(key)
        if place in self._ready or (value is None and place not in self._needed):
            return
        kind = None if value is None else type_name(value)
        ways = (_blocking(one.argv) for one in self._queues[place].values())
        if any(one.kind == kind or one.in_vain is not None for one in ways):
            self._ready[place] = None

    # ------------------------------------------------------------ snapshots
    def packed(self) -> list[Packed]:
        """All, who has waited longest first."""
        found = [one for places in self.homes.values() for one in places.values()]
        return [one.packed() for one in sorted(found, key=lambda one: one.since)]

    def restore(self, rows: Iterable[Packed]) -> None:
        """Take in what :meth:`packed` gave."""
        for row in rows:
            wait = unpacked(row)
            self._keep(wait)
            if wait.answer is None:
                self._enqueue(wait)


def _blocking(argv: Argv) -> Blocking:
    found = lookup(argv).blocking
    assert found is not None  # no other command waits
    return found


def _run_of(words: Argv) -> Run | None:
    """The session request in the words of an ASK after its home, if there is one."""
    return Run(words[3], int(words[4]), int(words[5])) if len(words) > 3 else None


def _turns(words: Sequence[bytes]) -> dict[int, int]:
    """Clients and their turns."""
    return dict(zip(map(int, words[::2]), map(int, words[1::2]), strict=True))


def _keys_of(wait: Wait) -> Iterable[bytes]:
    return dict.fromkeys(_blocking(wait.argv).keys(wait.argv))


# ---------------------------------------------------------------- groups
def asking(
    home: bytes, client: int, turn: int, patience_ms: int, database: int, argv: Argv, run: Run | None = None
) -> Group:
    """Let a client wait, or ask what became of it."""
    numbers = [b"%d" % number for number in (client, turn, patience_ms)]
    session = [] if run is None else [run.session, b"%d" % run.sequence, b"%d" % run.acknowledged]
    return Group(WAITING, database, 2, encode_commands([[ASK, home, *numbers, *session], argv]))


def leaving(home: bytes, client: int, turn: int) -> Group:
    """The client is gone. It got the answers up to ``turn``."""
    return _ordering(LEAVE, home, client, turn)


def unblocking(home: bytes, client: int, turn: int, *, error: bool) -> Group:
    """Answer it now."""
    return _ordering(UNBLOCK, home, client, turn, b"ERROR" if error else b"TIMEOUT")


def gone(home: bytes, untold: Iterable[tuple[int, int]]) -> Group:
    """A node cannot be reached. ``untold``: clients and turns whose answers it was not told."""
    return _ordering(GONE, home, *(number for one in untold for number in one))


def over(home: bytes, index: int, given: Iterable[tuple[int, int]]) -> Group:
    """A node has ended. ``given``: clients and turns whose answers it has given, of those after entry ``index``."""
    return _ordering(OVER, home, index, *(number for one in given for number in one))


def _ordering(name: bytes, home: bytes, *words: int | bytes) -> Group:
    argv = [name, home, *(word if isinstance(word, bytes) else b"%d" % word for word in words)]
    return Group(WAITING, 0, 1, encode_commands([argv]))


_WORDS: Final = {ASK: (5, 8), LEAVE: (4,), UNBLOCK: (5,)}
"""How many each has; GONE any even number, OVER any odd one."""


def check(commands: Sequence[Argv]) -> None:
    """Raise InvariantError unless these are the commands of a WAITING group."""
    words = commands[0] if commands else []
    name = words[0] if words else b""
    sound = len(words) in _WORDS.get(name, ()) or (
        name in {GONE, OVER} and len(words) >= 2 + (name == OVER) and len(words) % 2 == (name == OVER)
    )
    numbers = words[2:]
    if sound and name == ASK:
        sound = len(commands) == 2 and _waits(commands[1]) and len(b"".join(words[5:6])) in {0, SESSION_ID_BYTES}
        numbers = words[2:5] + words[6:]
    elif sound:
        sound = len(commands) == 1 and (name != UNBLOCK or numbers.pop() in {b"TIMEOUT", b"ERROR"})
    if not (
        sound and len(words[1]) <= HOME_BYTES_MAX and all(one.isdigit() and len(one) < DIGITS_MAX for one in numbers)
    ):
        msg = f"a group about waiting clients has {len(commands)} commands and begins with {words[:3]!r}"
        raise InvariantError(msg)


def check_packed(rows: Iterable[Packed]) -> None:
    """Raise InvariantError unless a snapshot may say this."""
    for row in rows:
        one = unpacked(row)
        if one.database >= DATABASES or (one.answer is None) == (not one.argv) or (one.argv and not _waits(one.argv)):
            msg = f"snapshot is damaged: a client waits in database {one.database} for {one.argv[:2]!r}"
            raise InvariantError(msg)


def _waits(argv: Argv) -> bool:
    """Whether it is a command that would wait now."""
    try:
        blocking = lookup(argv).blocking
        return blocking is not None and blocking.timeout_ms(argv) is not None
    except CommandError:
        return False
