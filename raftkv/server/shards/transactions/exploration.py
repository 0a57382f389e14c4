"""Finds the keys that a transaction's scripts use, and the replies of the commands that only a shard can run.

A script cannot wait for the network, so the coordinator runs it repeatedly. Each run guesses what is not known yet: that a
new key does not exist, and what a command on a large value returns. An *open* round then locks the new keys, copies the
small values, and has the shards try the other commands. Locks are kept, so each round settles at least the first guess.
The run that needs no guess is the one that commits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftkv.commands.args import printable_arg
from raftkv.commands.registry import Argv
from raftkv.commands.slots import HASH_TAG_ADVICE
from raftkv.commands.traits import KeyRef
from raftkv.errors import CommandError, RaftKVError
from raftkv.hooks.hook import RejectedError
from raftkv.machine.shards.transaction_orders import Part
from raftkv.machine.transactions import DISCARDED
from raftkv.protocol.replies import Reply
from raftkv.server.shards.transactions.calls import UnsupportedError
from raftkv.server.shards.transactions.streaming import Pieces
from raftkv.server.shards.transactions.values import VALUE_BYTES_MAX, Detail, Need, Value, within_limits
from raftkv.store.value_types.registry import BY_NUMBER

GUESSED_CALLS_MAX: Final = 5000
GROWTH: Final = 16
"""A guess may lead a run into an endless loop. So it makes only this many more calls, or this multiple of those before."""
GUESSED_STEPS_MAX: Final = 5_000_000
STEPS_PER_CALL: Final = 2000
"""It also ends within a second of exceeding the sum of these."""
BISECTED_CALLS_MIN: Final = 16
"""After a refusal, a run goes on after its first guess only if it may make this many more calls."""
STALLS_MAX: Final = 2
WAITS_MAX: Final = 4
"""Once the commands on a large value have cost this many rounds, it is copied if it fits."""
GUESSES_MAX: Final = 1000
"""So is one for which a run guesses this many replies, even before it has been read, because every further round would
repeat all those calls.
"""
_AHEAD_BYTES_MAX: Final = 1024 * 1024
_COMMAND_BYTES: Final = 100


class RunEndedError(UnsupportedError):
    """Ends a run that has guessed, and so is followed by another. No client sees it."""

    def __init__(self) -> None:
        super().__init__("this run has ended")


@dataclass(slots=True)
class Findings:
    """What the attempts at one transaction pass on to each other."""

    has_left_slots: bool = False
    """Whether a shard has refused a script or a hook for a key outside its slots."""
    needs: dict[KeyRef, Need] = field(default_factory=dict)
    """The keys of the last run. The next attempt locks them in its first round, which cannot deadlock."""
    untried: dict[int, Part] = field(default_factory=dict)
    """The commands that the last run has guessed at, if they are to be tried once its keys are locked."""
    guesses_freely: bool = True
    """False once a shard has refused a round, because a wrong guess may have been the cause."""
    guessed: range = range(0)
    """The calls of the last run from its first guess on. Empty if it had to end at that guess."""
    suspects: range = range(0)
    """The calls among which one was refused. Later runs find it by bisection."""
    guesses_alike: bool = False
    """Whether a script has failed on a guess. A call with a new key then gets the last real reply to its command."""
    reads_all_keys: bool = False
    """Whether a script has called a command such as KEYS, for which the next attempt locks all slots of all shards."""
    is_full: bool = False
    """Whether a shard has refused a script's writes for lack of memory."""
    detail: Detail = Detail.IF_SMALL
    """Which values to copy."""
    free_database: int = 0
    """The database for BRANCH.CREATE to try, once a shard has declined a higher one."""

    def note_refusal(self, error: RaftKVError) -> bool:
        """Note that a shard has refused an open round, and return whether another attempt can get further."""
        is_by_check = error.message.startswith(f"{DISCARDED}{RejectedError.code} ")
        guessed, self.guessed = self.guessed, range(0)
        may_have_guessed = self.guesses_freely or bool(guessed)
        is_by_command = not may_have_guessed and error.message.startswith(f"{DISCARDED}{CommandError.code} ")
        if (is_by_check or is_by_command) and self.detail is Detail.IF_SMALL:
            self.detail = Detail.IF_FITTING  # a script can catch a refusal only if the command runs on a copy
            self.needs = {key_ref: Need(*key_ref, self.detail) for key_ref in self.needs}
            return True
        self.guesses_freely = False
        self.suspects = range(max(guessed.start, self.suspects.start), guessed.stop) or guessed
        return may_have_guessed

    def calls_to_guess(self, calls: int) -> int:
        """Return how many more calls a run may make, if its first guess is at call number ``calls``."""
        if self.guesses_freely:
            return max(GUESSED_CALLS_MAX, GROWTH * calls)
        ahead = (max(calls, self.suspects.start) + self.suspects.stop) // 2 - 1 - calls
        return ahead if ahead >= BISECTED_CALLS_MIN else 0


class Tried(NamedTuple):
    """Commands that a shard has run at ``time_ms`` and rolled back, with their packed replies."""

    commands: Sequence[Argv] = ()
    replies: Sequence[bytes] = ()
    time_ms: int = 0
    changes: Sequence[Sequence[Sequence[Any]]] = ()
    """For each command, the keys with hooks that it has changed."""


_NOT_TRIED: Final = Tried()


class Exploration:
    """What the open rounds of one attempt have shown."""

    def __init__(self, findings: Findings) -> None:
        self.findings, self.has_all_slots = findings, findings.reads_all_keys
        self.needs: dict[KeyRef, Need] = {}
        """The keys that are locked and have been read."""
        self.values: dict[KeyRef, Value] = {}
        """Those of them that exist."""
        self.fetched: dict[KeyRef, Pieces] = {}
        """The large ones among those that a command needs whole."""
        self.tried: dict[int, Tried] = {}
        self.waits: Counter[KeyRef] = Counter()
        """How many rounds the commands on each large value have cost."""
        self._furthest_miss = self._stalls = 0
        self.reported = 0
        """How many of the scripts' denied commands are in the ACL log."""

    def add(self, needs: Mapping[KeyRef, Need], values: Iterable[Value]) -> None:
        """Store the answers to a round's queries."""
        self.needs |= needs
        for key_ref in needs:
            self.values.pop(key_ref, None)
        self.values |= {(value.database, value.key): value for value in values}
        self.values = within_limits(self.values, self.needs)

    def held_bytes(self, to_fetch: Iterable[KeyRef]) -> int:
        """Return the size of the values here, once ``to_fetch`` have arrived too."""
        large = {*self.fetched, *to_fetch}
        return sum(value.size if key_ref in large else len(value.packed) for key_ref, value in self.values.items())

    def worth_fetching(self) -> list[KeyRef]:
        """Return the much-used values that did not fit into an answer, within what any transaction may hold."""
        found, room = [], 2 * VALUE_BYTES_MAX - self.held_bytes(())
        for key_ref, value in self.values.items():
            is_wanted = (
                not (value.is_here or key_ref in self.fetched) and self.needs[key_ref].detail is Detail.IF_FITTING
            )
            if is_wanted and value.size <= room and not BY_NUMBER[value.type_number].has_links:
                found.append(key_ref)
                room -= value.size
        return found

    def clear(self) -> None:
        """Free the values and replies."""
        self.values, self.fetched, self.tried = {}, {}, {}

    def is_stuck(self, run: Run) -> bool:
        """Return whether runs keep finding a new key no later than earlier ones did, as when its name holds the time."""
        is_stall = 0 < run.first_miss <= self._furthest_miss
        self._furthest_miss, self._stalls = max(self._furthest_miss, run.first_miss), self._stalls + is_stall
        return is_stall and self._stalls >= STALLS_MAX


class Run:
    """What one run of the transaction knows, and what it needs from the next round."""

    def __init__(self, exploration: Exploration, time_ms: int) -> None:
        self._exploration, self._time_ms = exploration, time_ms
        self.used: dict[KeyRef, Need] = {}
        self.wanted: dict[KeyRef, Need] = {}
        """The keys to lock and read."""
        self.to_fetch: dict[KeyRef, None] = {}
        self._counts: dict[int, int] = {}
        """By shard, the number of commands up to the last one whose reply was guessed."""
        self._ahead: dict[int, list[Argv]] = {}
        self._remote = {key_ref: {key_ref} for key_ref in exploration.values if self._is_left_there(key_ref)}
        """The keys whose present value only their shard has, each with the keys whose copies would make it known."""
        self._written: set[KeyRef] = set()
        self._calls = self._first_guess = self._last_call = self.first_miss = self._reports = 0
        self.guesses_alike = exploration.findings.guesses_alike and exploration.findings.guesses_freely
        self._real_replies: dict[bytes, Reply] = {}
        self._matched: dict[int, int] = {}
        self._blind_guesses: Counter[KeyRef] = Counter()
        self._guesses: dict[int, dict[tuple[bytes, ...], list[bytes]]] = {}

    @property
    def has_guessed(self) -> bool:
        return self._last_call > 0

    @property
    def guessed(self) -> range:
        """See :attr:`Findings.guessed`."""
        if self._last_call == self._first_guess:
            return range(0)
        return range(self._first_guess, min(self._calls, self._last_call) + 1)

    def _is_left_there(self, key_ref: KeyRef) -> bool:
        value = self._exploration.values.get(key_ref)
        return value is not None and not value.is_here and key_ref not in self._exploration.fetched

    def require_no_guess(self) -> None:
        """Raise RunEndedError if the run has guessed."""
        if self.has_guessed:
            raise RunEndedError

    def next_call(self) -> None:
        """Count a command. Raises RunEndedError if the run has guessed enough."""
        self._calls += 1
        if 0 < self._last_call < self._calls:
            raise RunEndedError

    @property
    def is_long(self) -> bool:
        """Whether another run would cost more than another round."""
        return self._calls > GUESSES_MAX

    def is_lost(self, steps: float) -> bool:
        """Return whether a script that has taken ``steps`` may be looping on a guess."""
        return self.has_guessed and steps > GUESSED_STEPS_MAX + STEPS_PER_CALL * self._calls

    def require_all_slots(self) -> None:
        """Have the next attempt lock all slots, unless this one has, or a short run may be here by a wrong guess."""
        if not self._exploration.has_all_slots:
            self._exploration.findings.reads_all_keys |= self.is_long or not self.has_guessed
            self._guess()
            if not self._exploration.findings.reads_all_keys:
                raise RunEndedError

    def note_failure(self) -> None:
        """Note that a script has ended with an error."""
        self._exploration.findings.guesses_alike |= bool(self.wanted)

    def is_first_time(self) -> bool:
        """Return whether to report a denied command: it is no guess, and no earlier run has come this far."""
        self._reports += 1
        if is_new := not self.has_guessed and self._reports > self._exploration.reported:
            self._exploration.reported = self._reports
        return is_new

    def _guess(self) -> None:
        if not self._last_call:
            self._first_guess = self._calls
            self._last_call = self._calls + self._exploration.findings.calls_to_guess(self._calls)

    def use(self, key_ref: KeyRef) -> None:
        """Note a key of the running command. One that has not been read is taken to be missing."""
        if (need := self._exploration.needs.get(key_ref)) is None:
            self._blind_guesses[key_ref] = count = self._blind_guesses.get(key_ref, 0) + 1
            if key_ref not in self.wanted or count == GUESSES_MAX:
                detail = self._exploration.findings.detail if count < GUESSES_MAX else Detail.IF_FITTING
                self.wanted[key_ref] = self.used[key_ref] = Need(*key_ref, detail)
                self.first_miss = self.first_miss if self.has_guessed else self._calls
                self._guess()
        elif key_ref not in self.used:
            self.used[key_ref] = need

    def alike(self, key_ref: KeyRef, name: bytes, reply: Reply) -> Reply:
        """Return what a script gets for ``reply``, which is that of the command ``name`` for an empty or a real value."""
        if key_ref in self._exploration.needs:
            if reply and not isinstance(reply, CommandError):
                self._real_replies[name] = reply
            return reply
        return self._real_replies.get(name, reply) if key_ref in self.wanted else reply

    def is_read(self, key_ref: KeyRef) -> bool:
        return key_ref in self._exploration.needs

    def is_remote(self, key_ref: KeyRef) -> bool:
        return key_ref in self._remote

    def unchanged(self, key_ref: KeyRef) -> Value | None:
        """Return what is known of a value that has stayed on its shard, unless this run has written to its key."""
        is_unchanged = self._is_left_there(key_ref) and key_ref not in self._written
        return self._exploration.values[key_ref] if is_unchanged else None

    def size_of(self, key_ref: KeyRef) -> int:
        return self._exploration.values[key_ref].size

    def note_changes(self, key_refs: Iterable[KeyRef]) -> None:
        self._written.update(key_refs)

    def note_flush(self, database: int | None) -> list[KeyRef]:
        """Note that a database, or every one, has been emptied. Return the keys that may have copies to delete."""
        flushed = [key_ref for key_ref in (*self._exploration.values, *self.used) if database in {None, key_ref[0]}]
        self.note_changes(flushed)
        return flushed

    def note_remote_write(self, used: Sequence[tuple[KeyRef, str]]) -> None:
        """Note a command that runs only on its shard, so that the copies of the keys that it changes are outdated."""
        causes = {cause for key_ref, _ in used for cause in self._remote.get(key_ref, (key_ref,))}
        self._remote |= {key_ref: causes for key_ref, mode in used if mode != "RO"}
        self.note_changes(key_ref for key_ref, mode in used if mode != "RO")

    def require_whole(self, key_refs: Sequence[KeyRef]) -> None:
        """Raise UnsupportedError unless the values of the keys are here. The next run then has them."""
        if not (remote := [key_ref for key_ref in key_refs if key_ref in self._remote]):
            return
        if not self.has_guessed:  # a value may be too large to copy, which must not refuse the transaction by mistake
            for cause in sorted({cause for key_ref in remote for cause in self._remote[key_ref]}):
                self.use(cause)
                if self._is_left_there(cause):
                    self.to_fetch[cause] = None
                    self._guess()
        raise UnsupportedError(
            f"'{printable_arg(remote[0][1])}' was changed by a command that only its shard can run, so it cannot be used "
            f"together with keys of other shards; nothing was done. To use them together, {HASH_TAG_ADVICE}"
        )

    def reply_to_last(self, shard: int, commands: Sequence[Argv], key_refs: Sequence[KeyRef]) -> bytes | None:
        """Return the packed reply to the last command of a shard's part so far, or a guess at it if there is any."""
        tried, count, matched = (
            self._exploration.tried.get(shard, _NOT_TRIED),
            len(commands),
            self._matched.get(shard, 0),
        )
        is_same = shard not in self._counts and tried.time_ms == self._time_ms
        if is_same and commands[matched:] == tried.commands[matched:count]:
            self._matched[shard] = count
            return tried.replies[count - 1]
        self._guess()
        self._counts[shard] = count
        if (guesses := self._guesses.get(shard)) is None:
            guesses = self._guesses[shard] = {}
            for argv, reply in zip(tried.commands[matched:][::-1], tried.replies[matched:][::-1], strict=True):
                guesses.setdefault(tuple(argv), []).append(reply)
        if earlier := guesses.get(tuple(commands[-1])):
            return earlier.pop()
        if shard not in self._ahead:
            self._ahead[shard] = _with_more_iterations(commands) if self._exploration.findings.guesses_freely else []
            self._wait_for(key_refs, 1)
        for key_ref in key_refs:
            self._blind_guesses[key_ref] += 1
            if self._blind_guesses[key_ref] == GUESSES_MAX:
                self._wait_for([key_ref], WAITS_MAX)
        return None

    def changed_by_last(self, shard: int) -> list[KeyRef] | None:
        """Return the keys with hooks that the command of :meth:`reply_to_last` has changed, or None after a guess."""
        if shard in self._counts:
            return None
        changes = self._exploration.tried[shard].changes
        return [(database, key) for database, key in changes[self._matched[shard] - 1]] if changes else []

    def _wait_for(self, key_refs: Sequence[KeyRef], rounds: int) -> None:
        """Note a command on large values that costs ``rounds``, and copy those that have cost too many."""
        exploration = self._exploration
        for cause in sorted({cause for key_ref in key_refs for cause in self._remote.get(key_ref, ())}):
            if self._is_left_there(cause):
                exploration.waits[cause] += rounds
                if exploration.waits[cause] >= WAITS_MAX and exploration.needs[cause].detail is Detail.IF_SMALL:
                    self.wanted[cause] = self.used[cause] = Need(*cause, Detail.IF_FITTING)

    def to_try(self, shard: int, commands: list[Argv]) -> list[Argv]:
        """Return what a shard must try in the next round, given its whole part."""
        return self._ahead.get(shard) or commands[: self._counts.get(shard, 0)]


def _with_more_iterations(commands: Sequence[Argv]) -> list[Argv]:
    """If the last command repeats an earlier one, as LPOP does in a loop, return the commands with twice the iterations.
    A loop then takes a logarithmic number of rounds.
    """
    earlier = [at for at, argv in enumerate(commands[:-1]) if argv == commands[-1]]
    if not earlier:
        return []
    iteration = [*commands[earlier[-1] + 1 :]]
    size = sum(_COMMAND_BYTES + sum(map(len, argv)) for argv in iteration)
    return [*commands, *iteration * min(len(earlier), _AHEAD_BYTES_MAX // size)]
