"""Whether a user may run a command: by its name, its keys and its channels.

Every way into a node ends at :meth:`Rights.refusal`. :attr:`Rights.permit` says the same of the usual cases, in a form that
:mod:`raftkv.fast` checks without making an object.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property, lru_cache
from typing import Final, Literal, NamedTuple

from raftkv.access.users import EVERYTHING, READ, WRITE, Selector
from raftkv.commands.glob import Matcher, compile_glob, literal
from raftkv.commands.key_uses import uses_in, uses_of
from raftkv.commands.registry import Argv, Command, all_commands
from raftkv.commands.sorting import looks_at_other_keys
from raftkv.fast.plain import Permit

FOR_ALL: Final = frozenset(
    {"RAFT.SESSION OPEN", "RAFT.SESSION RUN", "RAFT.STATUS", "RAFT.TOKEN", "RAFT.UNWATCH", "READ"}
)
"""They say where and how other commands are run, and those are judged."""
FOR_THE_UNLIMITED: Final = frozenset({"RAFT.AS"})
"""Its caller chooses the rights."""
READ_ANY_KEY: Final = frozenset({"ANOMALIES", "CRDT.CONFLICTS", "HOTKEYS", "JSON.FIND", "JSON.INDEX"})
"""They tell of keys that they do not name."""
_REDIS_NAMES: Final = {b"clear": b"flushdb", b"delete": b"del", b"mdel": b"del"}
"""Rules that were written for Redis know nothing of our other names for its commands."""
_CHANNELS: Final = {
    "PUBLISH": slice(1, 2), "SPUBLISH": slice(1, 2),
    "SUBSCRIBE": slice(1, None), "SSUBSCRIBE": slice(1, None), "PSUBSCRIBE": slice(1, None),
}  # fmt: skip
_CHANGES: Final = frozenset({"insert", "update", "delete"})
_NEARNESS: Final = {"command": 0, "key": 1, "channel": 2}


class Refusal(NamedTuple):
    """Why not."""

    reason: Literal["command", "key", "channel"]
    what: bytes
    """Its name."""


class Rights:
    """Of a user who may not do everything."""

    def __init__(self, selectors: tuple[Selector, ...]) -> None:
        self.selectors = selectors
        self._judges = [_Judge(one) for one in selectors]

    def refusal(self, command: Command, argv: Argv) -> Refusal | None:
        """None if it may run; else the reason of the selector that came nearest. ``argv`` has a right number of words."""
        if "no_auth" in command.flags or command.full_name in FOR_ALL:
            return None
        found = []
        for judge in self._judges:
            refusal = judge.refusal(command, argv)
            if refusal is None:
                return None
            found.append(refusal)
        return max(found, key=lambda one: (_NEARNESS[one.reason], argv.index(one.what) if one.what in argv else 0))

    def may_listen(self, channel: bytes, *, pattern: bool) -> bool:
        """Whether a subscription may stay."""
        return any(judge.has_channel(channel, pattern=pattern) for judge in self._judges)

    @cached_property
    def permit(self) -> Permit:
        """What is certainly allowed; anything else needs :meth:`refusal`."""
        found: Permit = {}
        for command in all_commands():
            first, last, step = command.keys
            judge = next((one for one in self._judges if one.arguments(command) is None), None)
            regular = first == 1 and last in {1, -1} and command.key_finder is None
            if judge is not None and (regular or command.name == "PING"):
                needed = _needed([word for use in uses_of(command) for word in use])
                found[command.name.encode()] = (step if last < 0 else 0, judge.prefixes(needed))
        return found


@lru_cache(maxsize=1024)
def rights_of(selectors: tuple[Selector, ...]) -> Rights | None:
    """None for whoever may do everything."""
    return None if EVERYTHING in selectors else Rights(selectors)


class _Judge:
    """Of one selector."""

    def __init__(self, selector: Selector) -> None:
        self._selector = selector
        self._keys = [(_matcher(pattern), uses) for pattern, uses in selector.keys]
        self._channels = [_matcher(pattern) for pattern in selector.channels]
        self._arguments: dict[str, set[bytes] | None] = {name: set() for name in FOR_THE_UNLIMITED}

    def refusal(self, command: Command, argv: Argv) -> Refusal | None:
        arguments = self.arguments(command)
        if arguments is not None and (len(argv) < 2 or argv[1].lower() not in arguments):
            return Refusal("command", command.wire_name.encode())
        for key, needed in _keys(command, argv):
            if not any(uses & needed == needed and matches(key) for matches, uses in self._keys):
                return Refusal("key", key)
        for prefix in _prefixes(command, argv):
            if not prefix.startswith(self.prefixes(READ)):
                return Refusal("key", prefix + b"*")
        for channel in argv[_CHANNELS.get(command.full_name, slice(0))]:
            if not self.has_channel(channel, pattern=command.name == "PSUBSCRIBE"):
                return Refusal("channel", channel)
        return None

    def arguments(self, command: Command) -> set[bytes] | None:
        """The first arguments with which a command is allowed (``+select|0``); None: with all."""
        if command.full_name not in self._arguments:
            name = command.wire_name.encode()
            names = {b"@all", name, name.partition(b"|")[0], *(b"@" + one.encode() for one in command.categories())}
            names.add(_REDIS_NAMES.get(name, name))
            found: set[bytes] | None = set()
            for rule in self._selector.commands:
                if rule[1:] in names:
                    found = None if rule.startswith(b"+") else set()
                elif found is not None and rule.startswith(b"+%b|" % name):
                    found.add(rule.partition(b"|")[2])
            self._arguments[command.full_name] = found
        return self._arguments[command.full_name]

    def prefixes(self, needed: int) -> tuple[bytes, ...]:
        """All keys that begin with one of these may be used so."""
        fitting = (pattern for pattern, uses in self._selector.keys if uses & needed == needed)
        return tuple(pattern[:-1] for pattern in fitting if _is_prefix(pattern))

    def has_channel(self, channel: bytes, *, pattern: bool) -> bool:
        """A pattern must be one of the selector's, letter by letter."""
        if pattern:
            return channel in self._selector.channels or b"*" in self._selector.channels
        return any(matches(channel) for matches in self._channels)


def _is_prefix(pattern: bytes) -> bool:
    return pattern.endswith(b"*") and literal(pattern[:-1])


def _matcher(pattern: bytes) -> Matcher:
    prefix = pattern[:-1]
    return (lambda text: text.startswith(prefix)) if _is_prefix(pattern) else compile_glob(pattern)


def _needed(use: list[str]) -> int:
    return READ * ("access" in use) | WRITE * (not _CHANGES.isdisjoint(use))


def _keys(command: Command, argv: Argv) -> Iterator[tuple[bytes, int]]:
    """The keys that a command names, and whether it has to read or to write each."""
    keys = command.keys_of(argv)
    for key, use in zip(keys, uses_in(command, argv, len(keys)), strict=True):
        if "not_key" not in use:
            yield key, _needed(use)
    if command.name == "RAFT.WATCH":
        yield from ((key, READ) for key in _behind(b"KEY", argv))


def _prefixes(command: Command, argv: Argv) -> list[bytes]:
    """A command may read any key that begins with one of these."""
    if command.name == "RAFT.WATCH":
        return _behind(b"PREFIX", argv)
    sorts = command.name in {"SORT", "SORT_RO"} and looks_at_other_keys(argv)
    return [b""] if sorts or (command.parent or command.name) in READ_ANY_KEY else []


def _behind(option: bytes, argv: Argv) -> list[bytes]:
    return [value for word, value in zip(argv[1::2], argv[2::2], strict=False) if word.upper() == option]
