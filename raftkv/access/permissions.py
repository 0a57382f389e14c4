"""Checks whether a user may run a command, based on the command's name, keys and channels.

Every entry point into a node calls :meth:`Rights.refusal`. :attr:`Rights.permit` gives the same result for common
commands, in a form that :mod:`raftkv.fast` can check without allocating objects.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Final, Literal, NamedTuple, TypeAlias

from raftkv.access.rules import format_selector
from raftkv.access.users import EVERYTHING, READ, WRITE, Selector
from raftkv.commands.glob import Matcher, compile_glob, is_literal
from raftkv.commands.key_finders import counted_keys
from raftkv.commands.key_specs import key_flags_for_call, key_spec_flags
from raftkv.commands.registry import TABLE, Argv, Command, all_commands, lookup
from raftkv.commands.scripts.runtime import FAST_COMMANDS, keys_of_script
from raftkv.commands.streams.reads import stream_keys
from raftkv.commands.traits import never
from raftkv.errors import CommandError
from raftkv.fast.plain import Permit
from raftkv.util.bounded_cache import BoundedCache

ALWAYS_ALLOWED: Final = frozenset(
    {
        "RAFT.KEYSPACE",
        "RAFT.PIPELINE",
        "RAFT.SESSION OPEN",
        "RAFT.SESSION RUN",
        "RAFT.SLOTS",
        "RAFT.STATUS",
        "RAFT.TOKEN",
        "RAFT.UNWATCH",
        "READ",
    }
)
"""Commands that every user may run. They only control how other commands run, and those commands are checked."""
UNRESTRICTED_ONLY: Final = frozenset({"RAFT.AS"})
"""Commands reserved for unrestricted users, because the caller chooses the permissions they run with."""
SCRIPTS: Final = frozenset({b"EVAL", b"EVALSHA", b"FCALL", b"EVAL_RO", b"EVALSHA_RO", b"FCALL_RO"})
HOOK_ADD: Final = b"HOOK.ADD"
NEED_RIGHTS: Final = SCRIPTS | {HOOK_ADD}
"""The commands that run Lua code, now or later, with the permissions of their user."""
SCRIPT_KEYS: Final = -1
"""Stands in a permit for the step of a command whose keys follow ``numkeys``, its second argument."""
_KEY_LAYOUTS: Final[dict[object, int]] = {counted_keys: -2, stream_keys: -3}
"""Likewise, by key finder, for keys that follow ``numkeys`` as the first argument, and for those that follow STREAMS."""
SCANNED_RULES_BYTES_MAX: Final = 1024
"""Each script carries its user's rules. Longer rules would make the request for a whole pipeline too large."""
CACHED_RULES_BYTES_MAX: Final = 1 << 20
"""The total text of the rules in a cache of parsed rules. No cache counts against ``maxmemory``."""
_Grant: TypeAlias = tuple[int, tuple[bytes, ...]]
"""One row of a permit."""
_ANY: Final = (b"",)
_CHANNELS: Final = {
    "PUBLISH": slice(1, 2),
    "SPUBLISH": slice(1, 2),
    "SUBSCRIBE": slice(1, None),
    "SSUBSCRIBE": slice(1, None),
    "PSUBSCRIBE": slice(1, None),
}
_CHANGES: Final = frozenset({"insert", "update", "delete"})
_CHECK_ORDER: Final = {"command": 0, "key": 1, "channel": 2}


class Refusal(NamedTuple):
    """The reason an ACL check denied a command."""

    reason: Literal["command", "key", "channel"]
    name: bytes
    """The name of the denied command, key or channel."""


class Rights:
    """The permissions of a restricted user."""

    def __init__(self, selectors: tuple[Selector, ...]) -> None:
        self.selectors = selectors
        self._checkers = [_SelectorChecker(selector) for selector in selectors]
        self._grants: dict[str, _Grant | None] = {}

    def refusal(self, command: Command, argv: Argv) -> Refusal | None:
        """Return None if any of the user's ACL selectors allows the command, or else the reason for denying it.

        The reason comes from the selector that passed the most checks. The caller must already have checked the arity
        of ``argv``.
        """
        if (grant := self._grants.get(command.full_name) or self._grant(command)) is not None:
            (step, prefixes), at = grant, command.keys[0]
            if prefixes is _ANY or (not step and len(argv) > at and argv[at].startswith(prefixes)):
                return None
        return self.full_refusal(command, argv)

    def full_refusal(self, command: Command, argv: Argv) -> Refusal | None:
        """Like :meth:`refusal`, without the shortcut for what a permit covers. This defines what the rules mean."""
        if "no_auth" in command.flags or command.full_name in ALWAYS_ALLOWED:
            return None
        found = []
        for checker in self._checkers:
            refusal = checker.refusal(command, argv)
            if refusal is None:
                return None if command.wraps is None else self._inner_refusal(command.wraps(argv))
            found.append(refusal)
        return max(
            found,
            key=lambda refusal: (_CHECK_ORDER[refusal.reason], argv.index(refusal.name) if refusal.name in argv else 0),
        )

    def _inner_refusal(self, argv: Argv) -> Refusal | None:
        """Check a command that another one wraps. Those that every wrapper rejects pass: malformed commands, server
        commands, which offline replay does not know, and further wrappers, which could be nested without limit.
        """
        try:
            command = lookup(argv)
        except CommandError:
            return None
        return self.refusal(command, argv) if command.scope == "data" and command.wraps is None else None

    def may_run(self, command: Command) -> bool:
        """Return whether the user may run the command with at least some arguments."""
        if "no_auth" in command.flags or command.full_name in ALWAYS_ALLOWED:
            return True
        return any(checker.arguments(command) != set() for checker in self._checkers)

    def may_read(self, key: bytes) -> bool:
        """Return whether any of the user's key patterns grants read access to ``key``."""
        return any(checker.has_key(key, READ) for checker in self._checkers)

    def may_subscribe(self, channel: bytes, *, pattern: bool) -> bool:
        """Return whether the user may stay subscribed to a channel or pattern."""
        return any(checker.has_channel(channel, pattern=pattern) for checker in self._checkers)

    @cached_property
    def allows_transactions(self) -> bool:
        """Whether the user may run MULTI and EXEC."""
        return not any(self.refusal(TABLE[word], [word]) for word in (b"MULTI", b"EXEC"))

    @cached_property
    def rules(self) -> bytes:
        """The rules as a script carries them, one selector per line."""
        return b"\n".join(map(format_selector, self.selectors))

    @cached_property
    def permit(self) -> Permit:
        """The commands that this user may run without a full ACL check, each with the key prefixes that it may use.

        The fast path reads this table. Any other command or key must be checked with :meth:`refusal`. A script that
        passes must still be given these rights (:mod:`raftkv.access.scripts`).
        """
        left_out = {HOOK_ADD} if len(self.rules) <= SCANNED_RULES_BYTES_MAX else NEED_RIGHTS
        names = {command.name.encode() for command in all_commands() if command.scope == "data"}
        return self._permit_for(sorted((names | {b"PING"}) - left_out))

    @cached_property
    def permit_in_scripts(self) -> Permit:
        """The part of :attr:`permit` that a running script can use. Every replica computes it, so it is kept short."""
        return self._permit_for(FAST_COMMANDS)

    def _permit_for(self, names: Iterable[bytes]) -> Permit:
        return {name: grant for name in names if name in TABLE and (grant := self._grant(TABLE[name])) is not None}

    def _grant(self, command: Command) -> _Grant | None:
        name = command.full_name
        if name not in self._grants:
            self._grants[name] = next(filter(None, (checker.grant(command) for checker in self._checkers)), None)
        return self._grants[name]


_RIGHTS: Final = BoundedCache[tuple[Selector, ...], Rights](
    Rights,
    lambda selectors: sum(len(format_selector(selector)) for selector in selectors),
    entries_max=1024,
    bytes_max=CACHED_RULES_BYTES_MAX,
)


def rights_of(selectors: tuple[Selector, ...]) -> Rights | None:
    """Return the permissions for these selectors, or None if the user is unrestricted."""
    return None if EVERYTHING in selectors else _RIGHTS[selectors]


class _SelectorChecker:
    """Checks commands against a single ACL selector."""

    def __init__(self, selector: Selector) -> None:
        self._selector = selector
        self._keys = [(_matcher(pattern), uses) for pattern, uses in selector.keys]
        self._channels = [_matcher(pattern) for pattern in selector.channels]
        self._prefixes: dict[int, tuple[bytes, ...]] = {}
        self._arguments: dict[str, set[bytes] | None] = {name: set() for name in UNRESTRICTED_ONLY}

    def refusal(self, command: Command, argv: Argv) -> Refusal | None:
        arguments = self.arguments(command)
        if arguments is not None and (len(argv) < 2 or argv[1].lower() not in arguments):
            return Refusal("command", command.wire_name.encode())
        for key, needed in _keys(command, argv):
            if not self.has_key(key, needed):
                return Refusal("key", key)
        for prefix, needed in _prefixes(command, argv):
            if not prefix.startswith(self.prefixes(needed)):
                return Refusal("key", prefix + b"*")
        for channel in argv[_CHANNELS.get(command.full_name, slice(0))]:
            if not self.has_channel(channel, pattern=command.name == "PSUBSCRIBE"):
                return Refusal("channel", channel)
        return None

    def grant(self, command: Command) -> _Grant | None:
        """Return a condition on the arguments under which :meth:`refusal` is certain to allow a command, or None."""
        is_special = command.subcommands or command.wraps or command.name == "RAFT.WATCH"
        if is_special or self.arguments(command) is not None:
            return None
        if command.full_name in _CHANNELS and b"*" not in self._selector.channels:
            return None
        if command.reads_any_key is not never and b"" not in self.prefixes(READ):
            return None
        if command.key_prefixes is not None and b"" not in self.prefixes(READ | WRITE):
            return None
        first, last, step = command.keys
        needed = _required_access([word for use in key_spec_flags(command) for word in use])
        prefixes = self.prefixes(needed if command.call_key_flags is None else READ | WRITE)
        if b"" in prefixes:
            prefixes = _ANY
        if command.key_finder is keys_of_script:
            return SCRIPT_KEYS, prefixes
        if prefixes is _ANY:
            return 0, _ANY
        if command.key_finder in _KEY_LAYOUTS:  # older versions find the same keys of a stream read, or none
            return (_KEY_LAYOUTS[command.key_finder], prefixes) if prefixes else None
        if not (first or command.key_finder):
            return 0, _ANY
        is_subcommand = command.full_name != command.name  # no permit lists those
        is_regular = (first == 1 or (is_subcommand and first == last)) and command.key_finder is None
        return (0 if last == first else step, prefixes) if is_regular and prefixes else None

    def arguments(self, command: Command) -> set[bytes] | None:
        """Return the values that the selector allows as the command's first argument, as in the rule ``+select|0``.

        None means that any arguments are allowed, and an empty set means that the command is denied.
        """
        if command.full_name not in self._arguments:
            name = command.wire_name.encode()
            names = {
                b"@all",
                name,
                name.partition(b"|")[0],
                *(b"@" + category.encode() for category in command.categories()),
            }
            if command.alias_of:
                names.add(command.alias_of.lower().encode())
            found: set[bytes] | None = set()
            for rule in self._selector.commands:
                if rule[1:] in names:
                    found = None if rule.startswith(b"+") else set()
                elif found is not None and rule.startswith(b"+%b|" % name):
                    found.add(rule.partition(b"|")[2])
            self._arguments[command.full_name] = found
        return self._arguments[command.full_name]

    def prefixes(self, needed: int) -> tuple[bytes, ...]:
        """Return the prefix of each key pattern of the form ``prefix*`` for which the selector grants the ``needed``
        access (READ, WRITE or both).
        """
        if needed not in self._prefixes:
            fitting = (pattern for pattern, uses in self._selector.keys if uses & needed == needed)
            self._prefixes[needed] = tuple(pattern[:-1] for pattern in fitting if _is_prefix(pattern))
        return self._prefixes[needed]

    def has_key(self, key: bytes, needed: int) -> bool:
        """Return whether the selector grants the ``needed`` access to ``key``."""
        return any(uses & needed == needed and matches(key) for matches, uses in self._keys)

    def has_channel(self, channel: bytes, *, pattern: bool) -> bool:
        """Return whether the selector allows the channel. If ``pattern`` is set, ``channel`` is a PSUBSCRIBE pattern,
        which is allowed only if the selector lists exactly that pattern or ``*``.
        """
        if pattern:
            return channel in self._selector.channels or b"*" in self._selector.channels
        return any(matches(channel) for matches in self._channels)


def _is_prefix(pattern: bytes) -> bool:
    return pattern.endswith(b"*") and is_literal(pattern[:-1])


def _matcher(pattern: bytes) -> Matcher:
    prefix = pattern[:-1]
    return (lambda text: text.startswith(prefix)) if _is_prefix(pattern) else compile_glob(pattern)


def _required_access(use: list[str]) -> int:
    return READ * ("access" in use) | WRITE * (not _CHANGES.isdisjoint(use))


def _keys(command: Command, argv: Argv) -> Iterator[tuple[bytes, int]]:
    """Yield each key that the command names, with the access (READ, WRITE) that it needs."""
    keys = command.keys_of(argv)
    for key, use in zip(keys, key_flags_for_call(command, argv, len(keys)) if keys else (), strict=True):
        if "not_key" not in use:
            yield key, _required_access(use)
    if command.name == "RAFT.WATCH":
        yield from ((key, READ) for key in _option_values(b"KEY", argv))


def _prefixes(command: Command, argv: Argv) -> Iterator[tuple[bytes, int]]:
    """Yield the prefixes of the keys that the command may use without naming them, with the access that it needs. An
    empty prefix means all keys.
    """
    if command.name == "RAFT.WATCH":
        yield from ((prefix, READ) for prefix in _option_values(b"PREFIX", argv))
    if command.reads_any_key(argv):
        yield b"", READ
    if command.key_prefixes is not None:
        yield from ((prefix, _required_access(flags.split())) for prefix, flags in command.key_prefixes(argv))


def _option_values(option: bytes, argv: Argv) -> list[bytes]:
    return [value for word, value in zip(argv[1::2], argv[2::2], strict=False) if word.upper() == option]
