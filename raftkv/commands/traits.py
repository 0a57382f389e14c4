"""The types of the optional parts of a command declaration (:func:`raftkv.commands.registry.command`)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import msgspec

from raftkv.protocol.replies import Reply

if TYPE_CHECKING:
    from raftkv.store.keyspace import Database

Condition: TypeAlias = Callable[[list[bytes]], bool]
"""Given the arguments of a call, including the name, returns whether the call has some property."""


def always(_argv: list[bytes]) -> bool:
    """Return True for any arguments. Used where a command declaration takes a predicate on the command's arguments."""
    return True


def never(_argv: list[bytes]) -> bool:
    """Return False for any arguments. Used where a command declaration takes a predicate on the command's arguments."""
    return False


def has_option(option: bytes, start: int, stop: int | None = None) -> Condition:
    """Return a predicate on a command's ``argv`` that tests whether ``argv[start:stop]`` contains ``option``.

    The match ignores case. ``option`` must be given in upper case.
    """
    return lambda argv: option in map(bytes.upper, argv[start:stop])


class NewOptions(NamedTuple):
    """Options that a command gained in a later cluster version. A call that uses one needs that version in the log.

    Scripts and old logs can still pass them in earlier entries, so :mod:`raftkv.legacy` must reject them there.
    """

    version: int
    keywords: bytes
    """The options in upper case, separated by spaces."""
    words: Callable[[list[bytes]], Iterable[bytes]]
    """Given the arguments of a call, returns those that are in the position of an option, without keys or values."""

    def used_by(self, argv: list[bytes]) -> bytes | None:
        """Return the first of the options that the call uses, or None."""
        keywords = self.keywords.split()
        return next((word for word in map(bytes.upper, self.words(argv)) if word in keywords), None)

    def may_be_in(self, raw: bytes) -> bool:
        """Return False if none of the RESP-encoded commands in ``raw`` can use one of the options."""
        upper = raw.upper()
        return any(b"\n%b\r" % keyword in upper for keyword in self.keywords.split())


class KeywordKeys(NamedTuple):
    """A Redis key specification for keys that follow a keyword, such as ``STORE destination``."""

    flags: str
    keyword: str | None = None
    """None if only COMMAND GETKEYS can find the keys."""
    start: int = 0
    """The argument index at which the search for the keyword starts. A negative index searches backwards."""
    last: int = 0
    """The position of the last key relative to the first, or -1 for the last argument."""
    limit: int = 0
    """With ``last=-1``, a value of 2 means that only the first half of the remaining arguments are keys."""


class KeyPrefix(NamedTuple):
    """The keys that start with ``prefix``, which a call may use without naming them."""

    prefix: bytes
    flags: str
    """How the call uses them, in the terms of :mod:`raftkv.commands.key_specs`, such as ``access update``."""


KeyPrefixes: TypeAlias = Callable[[list[bytes]], Iterable[KeyPrefix]]


class Growth(Enum):
    """A category for how much memory a command can add. The category determines how the state machine enforces
    ``maxmemory`` on the command.
    """

    PROPORTIONAL = auto()
    """The command adds at most about as many bytes as its arguments have."""
    AMPLIFYING = auto()
    """The command can add far more bytes than its arguments have, so its keys are measured before and after it runs."""
    REPORTED = auto()
    """The command writes keys that it does not name, and reports the bytes (:mod:`raftkv.commands.write_sets`)."""
    RENAME = auto()
    """The command removes its first key without freeing the memory of the value."""
    SCRIPT = auto()
    """The command runs other commands, whose arguments can be arbitrarily large."""


class Removes(Enum):
    """What a delete-only command removes: the keys that it names, one database or all databases.

    An eventually consistent database quarantines a key after an internal error. Only delete-only commands may then
    touch that key.
    """

    KEYS = auto()
    DATABASE = auto()
    ALL_DATABASES = auto()


# ------------------------------------------------------------------ keyspace events
KeyRef: TypeAlias = tuple[int, bytes]
"""A (database, key) pair."""
Event: TypeAlias = tuple[str, bytes, KeyRef]
"""A keyspace event: (class, name, key)."""


@dataclass(slots=True)
class Write:
    """Describes a command that has just changed at least one key, so that keyspace notifications can be derived from
    the description.
    """

    argv: list[bytes]
    db_index: int
    changed: list[KeyRef]
    exists: Callable[[KeyRef], bool]
    event_class: str
    """The command's default event class, which follows from its group."""
    event_name: bytes
    """The command's default event name: its own name in lower case."""
    now_ms: int
    """The time at which the command ran."""


EventRule: TypeAlias = Callable[[Write], Iterable[Event]]
"""Returns the keyspace events of a write. :mod:`raftkv.commands.events` has the common rules."""


# ------------------------------------------------------------------ script costs
class ExecutedCommand(msgspec.Struct):
    """A command that a script has just run."""

    db: Database
    argv: list[bytes]
    reply: Reply
    size_before: int
    """The length of the value at the key in the first argument, before the command ran."""
    examined: int
    """The value that the command reported in :attr:`raftkv.commands.registry.Context.examined`."""
    version: int
    """The cluster version of the entry."""


Cost: TypeAlias = Callable[[ExecutedCommand], int]
"""Returns the steps that a script is charged for a command. :mod:`raftkv.commands.costs` has the common costs."""
