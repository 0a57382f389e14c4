"""Clients that are blocked on keys (BLPOP and similar commands), as replicated state.

A blocking command is an ordinary log entry. If it finds no data, it is queued at each of its keys, in log order. A command
or transaction that changes such a key serves the queue before the next one runs. So every replica gives the element to the
same client: the one that has been blocked longest, whichever node it is connected to.

A blocked command is identified by ``origin`` (the incarnation of the node that the client is connected to), the client's
ID on that node, and a ``sequence`` number that counts the client's blocking commands. Repeating a request is idempotent
and yields the stored reply. So an origin node that does not know the outcome of a command retries it, under any leader.

A client may disconnect before its reply arrives. An element that is known not to have been delivered is put back. The
server determines that (:mod:`raftkv.server.waits.teller`).

In a log entry this is a group of kind WAITING. Its first command is one of these; ASK is followed by the blocking command:

=====================================================  =================================================================
``ASK origin client seq ms [session sequence acked]``  block for up to ``ms`` (0: indefinitely)
``LEAVE origin client seq``                            the client has disconnected, and got the replies up to ``seq``
``UNBLOCK origin client seq TIMEOUT|ERROR``            reply now if the client is still blocked; returns 1 if it was
``GONE origin [client seq ...]``                       the origin node is unreachable: drop its blocked clients, and undo
                                                       the listed replies, which were not sent to it
``OVER origin index [client seq ...]``                 that incarnation has exited: of the replies produced after entry
                                                       ``index``, it delivered exactly the listed ones
=====================================================  =================================================================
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
    """The error reply of a client that was unblocked by CLIENT UNBLOCK ... ERROR."""

    code = "UNBLOCKED"


Packed: TypeAlias = tuple[
    bytes, int, int, tuple[int, int], int, list[bytes], int, tuple[bytes, int, int] | None,
    tuple[bytes, bytes] | None, int, list[list[bytes]], bool,
]  # fmt: skip


@dataclass(slots=True, eq=False)
class Wait:
    """One blocking command, which is either still blocked or has its reply."""

    home: bytes
    client: int
    turn: int
    since: tuple[int, int]
    """The log index and the position in that entry at which the command blocked. It orders the queues."""
    database: int
    argv: Argv
    """The blocking command. Empty once it has a reply."""
    deadline_ms: int = 0
    """The time at which the command times out, or 0 for never."""
    run: Run | None = None
    """The session request that the command belongs to, if any."""
    answer: tuple[bytes, bytes] | None = None
    """The reply in RESP2 and RESP3, or None while the command is blocked."""
    answered_at: int = 0
    """The index of the entry that produced the reply."""
    undo: list[Argv] = field(default_factory=list)
    """The commands that put back the elements that this command took."""
    asked: bool = False
    """Whether the origin node has retried the request, and so has the reply from the log."""

    def packed(self) -> Packed:
        """Serialize the command for a snapshot."""
        run = None if self.run is None else (self.run.session, self.run.sequence, self.run.acknowledged)
        return (
            self.home, self.client, self.turn, self.since, self.database, self.argv, self.deadline_ms, run,
            self.answer, self.answered_at, self.undo, self.asked,
        )  # fmt: skip


def unpacked(row: Packed) -> Wait:
    """Decode the output of :meth:`BlockedCommand.packed`."""
    home, client, turn, since, database, argv, deadline_ms, run, answer, answered_at, undo, asked = row
    return Wait(
        home, client, turn, since, database, argv, deadline_ms, None if run is None else Run(*run),
        answer, answered_at, undo, asked,
    )  # fmt: skip


class Listener(Protocol):
    """Receives events about blocked clients while an entry is applied. It must not change any replicated state."""

    def answered(self, wait: Wait) -> None:
        """Handle a command that got its reply, or whose reply the origin node has requested again."""
        ...

    def forgotten(self, home: bytes) -> None:
        """Handle the removal of all blocked clients of an origin node."""
        ...

    def replaced(self) -> None:
        """Handle the replacement of the whole state, which may have skipped replies."""
        ...


class Waiting:
    """All blocking commands by origin node and client, and the queue of blocked commands at each key."""

    def __init__(
        self, keyspace: Keyspace, runner: Runner, sessions: Sessions, listener: Listener | None = None
    ) -> None:
        self._keyspace = keyspace
        self._runner = runner
        self._sessions = sessions
        self.listener = listener
        self.index = 0
        """The index of the entry being applied."""
        self.homes: dict[bytes, dict[int, Wait]] = {}
        """Each client's newest blocking command, by origin node and client ID."""
        self.sum = 0
        """A checksum of all commands for comparing replicas, or 0 if there are none."""
        self._runs: dict[tuple[bytes, int], Wait] = {}
        """The commands that belong to a session, by session ID and sequence number."""
        self._queues: dict[tuple[int, bytes], OrderedDict[tuple[int, int], Wait]] = {}
        self._ready: dict[tuple[int, bytes], None] = {}
        """Keys that may be able to serve their queues, in the order in which they became ready."""
        self._needed: set[tuple[int, bytes]] = set()
        """Keys whose queues may hold a command that fails when the key is deleted. Other queues ignore deletion."""
        self._timed: dict[tuple[int, int], Wait] = {}
        """The blocked commands that have a timeout, by ``since``."""
        self._deadlines: list[tuple[int, tuple[int, int]]] = []
        """A heap of timeouts. It may hold stale items for commands that already have a reply."""
        runner.serve = None

    def __len__(self) -> int:
        """Return the number of clients that are blocked now."""
        return sum(one.answer is None for places in self.homes.values() for one in places.values())

    # ------------------------------------------------------------ entries
    def apply(self, context: Context, commands: Sequence[Argv], ordinal: int) -> int:
        """Apply a WAITING group."""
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
        """Return whether a group with this first command repeats a blocking command that is blocked or has a reply."""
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
            return  # otherwise it is still blocked, or this is a late copy of a finished command
        if known is not None:
            self._forget(known)  # its client has moved on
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
        """Resume a known session request, whose client may have moved to another node. Return False if it is new."""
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
        # Undo in reverse order, so that the element served first ends up at the front.
        for wait in sorted(lost, key=lambda one: (one.answered_at, one.since), reverse=True):
            self._bring_back(context, wait)
        self.serve(context)
        if self.listener is not None:
            self.listener.forgotten(home)
        return len(places)

    def _bring_back(self, context: Context, wait: Wait) -> None:
        """Put back the elements that a command took, as far as is still possible."""
        before, context.db_index = context.db_index, wait.database
        full, context.full = context.full, False  # an element must not be lost for lack of memory,
        refusal = self._runner.refusal if context.version > 2 else None  # or of disk (older versions do lose it)
        if refusal is not None:
            self._runner.refuse(None)
        for argv in wait.undo:
            (reply,) = self._runner.run_together(context, (argv,))
            if not reply or isinstance(reply, CommandError):
                break  # the key now holds something else
        context.db_index, context.full = before, full
        if refusal is not None:
            self._runner.refuse(refusal)
        if wait.run is not None:
            self._sessions.forget(wait.run)

    # ------------------------------------------------------------ serving
    def serve(self, context: Context) -> None:
        """Serve the clients that are blocked on keys that have become ready."""
        before = context.db_index
        while self._ready:
            ready, self._ready = self._ready, {}
            for number, key in ready:
                context.db_index = number
                queue = self._queues.get((number, key))
                while queue and self._try(context, key, next(iter(queue.values()))):
                    pass
                # The first command may want another type or newer data, or a required key may be gone: try the whole
                # queue.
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
        """Give a blocked command its reply. ``argv`` is the command that took elements, if any did."""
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
        """Send the timeout reply to the commands whose deadline has passed."""
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            wait = self._timed.get(heapq.heappop(self._deadlines)[1])
            if wait is not None:
                self._answer(wait, NIL_ARRAY)

    @property
    def next_expiry_ms(self) -> int | None:
        """A lower bound on the time of the next timeout, or None if no blocked command has one."""
        return self._deadlines[0][0] if self._timed else None

    # ------------------------------------------------------------ bookkeeping
    def _note(self, wait: Wait) -> None:
        """XOR a command into the checksum. Call this before a change to remove it, and afterwards to add it again."""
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
        """Make the database report changes to the key."""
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
        """Serialize all commands for a snapshot, oldest first."""
        found = [one for places in self.homes.values() for one in places.values()]
        return [one.packed() for one in sorted(found, key=lambda one: one.since)]

    def restore(self, rows: Iterable[Packed]) -> None:
        """Load the output of :meth:`packed`."""
        for row in rows:
            wait = unpacked(row)
            self._keep(wait)
            if wait.answer is None:
                self._enqueue(wait)


def _blocking(argv: Argv) -> Blocking:
    found = lookup(argv).blocking
    assert found is not None  # only blocking commands are queued
    return found


def _run_of(words: Argv) -> Run | None:
    """Return the session request in the arguments of an ASK that follow the origin, or None."""
    return Run(words[3], int(words[4]), int(words[5])) if len(words) > 3 else None


def _turns(words: Sequence[bytes]) -> dict[int, int]:
    """Parse alternating client IDs and sequence numbers into a dict."""
    return dict(zip(map(int, words[::2]), map(int, words[1::2]), strict=True))


def _keys_of(wait: Wait) -> Iterable[bytes]:
    return dict.fromkeys(_blocking(wait.argv).keys(wait.argv))


# ---------------------------------------------------------------- groups
def asking(
    home: bytes, client: int, turn: int, patience_ms: int, database: int, argv: Argv, run: Run | None = None
) -> Group:
    """Build the ASK group that runs a blocking command, or retries one to learn its outcome."""
    numbers = [b"%d" % number for number in (client, turn, patience_ms)]
    session = [] if run is None else [run.session, b"%d" % run.sequence, b"%d" % run.acknowledged]
    return Group(WAITING, database, 2, encode_commands([[ASK, home, *numbers, *session], argv]))


def leaving(home: bytes, client: int, turn: int) -> Group:
    """Build the LEAVE group for a disconnected client that received the replies up to ``sequence``."""
    return _ordering(LEAVE, home, client, turn)


def unblocking(home: bytes, client: int, turn: int, *, error: bool) -> Group:
    """Build the UNBLOCK group that ends a blocking command now, with a timeout reply or an error."""
    return _ordering(UNBLOCK, home, client, turn, b"ERROR" if error else b"TIMEOUT")


def gone(home: bytes, untold: Iterable[tuple[int, int]]) -> Group:
    """Build the GONE group for an unreachable node. ``unsent`` lists the (client, sequence) replies not sent to it."""
    return _ordering(GONE, home, *(number for one in untold for number in one))


def over(home: bytes, index: int, given: Iterable[tuple[int, int]]) -> Group:
    """Build the OVER group for a node that exited. ``delivered`` lists the replies after ``index`` that it
    delivered.
    """
    return _ordering(OVER, home, index, *(number for one in given for number in one))


def _ordering(name: bytes, home: bytes, *words: int | bytes) -> Group:
    argv = [name, home, *(word if isinstance(word, bytes) else b"%d" % word for word in words)]
    return Group(WAITING, 0, 1, encode_commands([argv]))


_WORDS: Final = {ASK: (5, 8), LEAVE: (4,), UNBLOCK: (5,)}
"""The valid argument counts of each command. GONE takes any even count and OVER any odd count."""


def check(commands: Sequence[Argv]) -> None:
    """Raise InvariantError unless the commands form a valid WAITING group."""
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
        msg = f"malformed WAITING group: it has {len(commands)} commands and begins with {words[:3]!r}"
        raise InvariantError(msg)


def check_packed(rows: Iterable[Packed]) -> None:
    """Raise InvariantError unless the blocked commands of a snapshot are valid."""
    for row in rows:
        one = unpacked(row)
        if one.database >= DATABASES or (one.answer is None) == (not one.argv) or (one.argv and not _waits(one.argv)):
            msg = f"snapshot is damaged: a client waits in database {one.database} for {one.argv[:2]!r}"
            raise InvariantError(msg)


def _waits(argv: Argv) -> bool:
    """Return whether ``argv`` is a command that blocks when it finds no data."""
    try:
        blocking = lookup(argv).blocking
        return blocking is not None and blocking.timeout_ms(argv) is not None
    except CommandError:
        return False
