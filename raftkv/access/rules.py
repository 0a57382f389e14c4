"""Parses and formats the ACL rules used by ACL SETUSER, ACL LIST and ACL files.

Semantics and error messages follow Redis 7.0: https://redis.io/docs/latest/commands/acl-setuser/. Command rules are
listed in the order they were given, as in Redis 7.2 and later.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from typing import Final, TypeAlias

from raftkv.access.passwords import SALT_BYTES, derive, hash_password, is_hash, method_of
from raftkv.access.roles import ROLES
from raftkv.access.users import ALL_CHANNELS, ALL_KEYS, READ, WRITE, Selector, User
from raftkv.commands.args import printable_arg
from raftkv.commands.glob import PATTERN_BYTES_MAX
from raftkv.commands.registry import TABLE, all_categories
from raftkv.commands.unsupported import UNSUPPORTED
from raftkv.errors import CommandError

Entropy: TypeAlias = Callable[[int], bytes]
"""A function that returns the given number of cryptographically random bytes."""

NAME_BYTES_MAX: Final = 256
_SYNTAX: Final = "Syntax error"
_UNKNOWN: Final = "Unknown command or category name in ACL"
_ALIASES: Final = {b"allkeys": b"~*", b"allchannels": b"&*", b"allcommands": b"+@all", b"nocommands": b"-@all"}
_PASSWORD: Final = re.compile(rb"(?s)(^|[\s(])[<>].*")
_KEY_PREFIXES: Final = {READ | WRITE: b"~", READ: b"%R~", WRITE: b"%W~"}
_IGNORED_RULES: Final = frozenset({b"", b"sanitize-payload", b"skip-sanitize-payload"})
"""Rules that are accepted and ignored, because RESTORE always validates its payload."""
_UNIMPLEMENTED: Final = frozenset(name.replace(" ", "|").lower().encode() for name in UNSUPPORTED)
"""Commands and subcommands of Redis that raftkv lacks. Rules may name them, so that Redis' ACL files load.

This needs no cluster version: only the node that parses a rule checks names, and replicas store them as text.
"""


class RuleError(CommandError):
    """An invalid ACL rule. The caller adds the offending rule to the message."""


def parse_user_name(word: bytes) -> str:
    """Validate and decode the name of a new user. Raises CommandError."""
    if _has_spaces(word):
        raise CommandError("Usernames can't contain spaces or null characters")
    name = word.decode("utf-8", "surrogateescape")
    if not name.isprintable() or not 0 < len(word) <= NAME_BYTES_MAX:
        raise CommandError(f"a username must be 1 to {NAME_BYTES_MAX} bytes of printable UTF-8")
    return name


def apply_rules(user: User, rules: Sequence[bytes], entropy: Entropy) -> User:
    """Return the user with the rules applied. Slow if the rules contain passwords. Raises CommandError."""
    secret, draft = user.secret or entropy(SALT_BYTES), _UserDraft(user)
    for rule in _join_selectors(rules):
        try:
            draft.apply(rule, entropy)
        except RuleError as error:
            raise CommandError(f"Error in ACL SETUSER modifier '{_redact(rule)}': {error.message}") from None
    return draft.finish(secret)


def _redact(rule: bytes) -> str:
    """Format a rule for an error message, cutting it off at the first password because errors may be logged."""
    return printable_arg(_PASSWORD.sub(rb"\1(password)", rule))


def _join_selectors(rules: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the rules, joining a parenthesized selector that spans several arguments into one."""
    words = iter(rules)
    for first in words:
        parts = [first]
        while first.startswith(b"(") and not parts[-1].endswith(b")"):
            word = next(words, None)
            if word is None:
                raise CommandError(f"Unmatched parenthesis in acl selector starting at '{_redact(first)}'.")
            parts.append(word)
        yield b" ".join(parts)


class _UserDraft:
    """A user that rules change in place, so that a rule costs the same however many came before it."""

    def __init__(self, user: User) -> None:
        self._check_names = cache(_check_names)  # a category takes a walk through all commands
        self._load(user)

    def _load(self, user: User) -> None:
        self._enabled, self._nopass = user.enabled, user.nopass
        self._passwords, self._methods = dict.fromkeys(user.passwords), {*map(method_of, user.passwords)}
        self._root, self._others = _SelectorDraft(user.selectors[0]), [*user.selectors[1:]]

    def finish(self, secret: bytes) -> User:
        return User(self._enabled, self._nopass, tuple(self._passwords), (self._root.finish(), *self._others), secret)

    def apply(self, rule: bytes, entropy: Entropy) -> None:
        word = rule.lower()
        if word in {b"on", b"off"}:
            self._enabled = word == b"on"
        elif word in {b"nopass", b"resetpass"}:
            self._nopass, self._passwords, self._methods = word == b"nopass", {}, set()
        elif word == b"reset":
            self._load(User())
        elif word == b"clearselectors":
            self._others = []
        elif word.startswith(b"role:"):
            if (role := ROLES.get(word[5:].decode(errors="replace"))) is None:
                raise RuleError(f"the roles are {', '.join(ROLES)}")
            self._root, self._others = _SelectorDraft(role), []
        elif rule.startswith((b">", b"<", b"#", b"!")):
            self._apply_password(rule[:1], rule[1:], entropy)
        elif rule.startswith(b"("):
            for item in word[1:-1].split():
                self._check_names(item)
            self._others.append(extend_selector(Selector(), rule[1:-1].split()))
        elif word not in _IGNORED_RULES:
            self._check_names(word)
            self._root.apply(rule)

    def _apply_password(self, mark: bytes, text: bytes, entropy: Entropy) -> None:
        if mark in b"#!" and not is_hash(text):
            raise RuleError(
                "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
            )
        if mark in b">#":
            new = text if mark == b"#" else hash_password(text, self._passwords, entropy(SALT_BYTES))
            self._nopass, self._passwords[new] = False, None
            self._methods.add(method_of(new))
            return
        hashes = [text] if mark == b"!" else [derive(text, method) for method in self._methods]
        if not any(item in self._passwords for item in hashes):
            raise RuleError("The password you are trying to remove from the user does not exist")
        for item in hashes:
            self._passwords.pop(item, None)


def _check_names(rule: bytes) -> None:
    """Raise RuleError if a command rule names a command or category unknown to both raftkv and Redis 7."""
    if not rule.startswith((b"+", b"-")):
        return
    if rule[1:2] == b"@":
        if rule[2:].decode(errors="replace") not in {"all", *all_categories()}:
            raise RuleError(_UNKNOWN)
        return
    name, bar, second = rule[1:].partition(b"|")
    command = TABLE.get(name)
    if command is None and name not in _UNIMPLEMENTED:
        raise RuleError(_UNKNOWN)
    subcommands = {} if command is None else command.subcommands

    def is_subcommand(word: bytes) -> bool:
        return word in subcommands or b"%b|%b" % (name, word) in _UNIMPLEMENTED

    if not bar or is_subcommand(second):
        return
    if rule.startswith(b"+") and is_subcommand(second.rpartition(b"|")[0]):
        raise RuleError("Allowing first-arg of a subcommand is not supported")
    if rule.startswith(b"+") and not second:
        raise RuleError(_SYNTAX)
    if rule.startswith(b"-") or subcommands or b"|" in second:
        raise RuleError(_UNKNOWN)


# ------------------------------------------------------------------ selectors
def extend_selector(selector: Selector, rules: Sequence[bytes]) -> Selector:
    """Return the selector with the rules applied. Raises RuleError.

    Command names are not validated, so the result is the same on every replica regardless of its version.
    """
    draft = _SelectorDraft(selector)
    for rule in rules:
        draft.apply(rule)
    return draft.finish()


class _SelectorDraft:
    """A selector that rules change in place."""

    def __init__(self, selector: Selector) -> None:
        self._commands = {rule[1:]: rule for rule in selector.commands}
        self._keys, self._channels = dict(selector.keys), dict.fromkeys(selector.channels)

    def finish(self) -> Selector:
        return Selector(tuple(self._commands.values()), tuple(self._keys.items()), tuple(self._channels))

    def apply(self, given: bytes) -> None:
        rule = _ALIASES.get(given.lower(), given)
        word = rule.lower()
        if _has_spaces(rule):
            raise RuleError(_SYNTAX)
        if len(rule) > PATTERN_BYTES_MAX:
            raise RuleError(f"a rule may have {PATTERN_BYTES_MAX} bytes")
        if word == b"resetkeys":
            self._keys = {}
        elif word == b"resetchannels":
            self._channels = {}
        elif rule.startswith((b"~", b"%")):
            self._add_keys(rule)
        elif rule == b"&*":
            self._channels = dict.fromkeys(ALL_CHANNELS)
        elif rule.startswith(b"&"):
            if b"*" in self._channels:
                raise _after_wildcard_error("channels", "channels")
            self._channels[rule[1:]] = None
        elif rule.startswith((b"+", b"-")):
            if word[1:] == b"@all":
                self._commands = {}
            self._commands.pop(word[1:], None)  # the rule moves to the end
            self._commands[word[1:]] = word
        else:
            raise RuleError(_SYNTAX)

    def _add_keys(self, rule: bytes) -> None:
        if rule != b"~*" and ALL_KEYS[0] in self._keys.items():
            raise _after_wildcard_error("keys", "patterns")
        marks, tilde, pattern = rule.partition(b"~")
        letters = marks[1:].upper() if marks else b"RW"
        if not tilde or not letters or letters.strip(b"RW"):
            raise RuleError(_SYNTAX)
        self._keys[pattern] = self._keys.get(pattern, 0) | READ * (b"R" in letters) | WRITE * (b"W" in letters)
        if ALL_KEYS[0] in self._keys.items():
            self._keys = dict(ALL_KEYS)


def _after_wildcard_error(kind: str, items: str) -> RuleError:
    return RuleError(
        f"Adding a pattern after the * pattern (or the 'all{kind}' flag) is not valid and does not have any effect. "
        f"Try 'reset{kind}' to start with an empty list of {items}"
    )


def _has_spaces(word: bytes) -> bool:
    return word.translate(None, b" \t\n\v\f\r\0") != word


# ------------------------------------------------------------------ formatting
def selector_fields(selector: Selector) -> dict[bytes, bytes]:
    """Return the selector's fields as ACL GETUSER shows them."""
    return {
        b"commands": b" ".join(selector.commands),
        b"keys": b" ".join(_KEY_PREFIXES[uses] + pattern for pattern, uses in selector.keys),
        b"channels": b" ".join(b"&" + pattern for pattern in selector.channels),
    }


def format_selector(selector: Selector) -> bytes:
    """Return the rules that recreate the selector."""
    parts = selector_fields(selector)
    reset = b"" if selector.channels == ALL_CHANNELS else b"resetchannels"
    return b" ".join(filter(None, (parts[b"keys"], reset, parts[b"channels"], parts[b"commands"])))


def user_flags(user: User) -> list[bytes]:
    """Return the user's flags, such as ``on`` and ``nopass``."""
    return [b"on" if user.enabled else b"off", *[b"nopass"] * user.nopass]


def format_user(name: str, user: User) -> bytes:
    """Format a user as a line of ACL LIST or of an ACL file."""
    first, *others = map(format_selector, user.selectors)
    passwords = (b"#" + password for password in user.passwords)
    return b" ".join(
        (b"user", name.encode(), *user_flags(user), *passwords, first, *(b"(%b)" % other for other in others))
    )


def parse_acl_file(text: bytes, source: str, known: Mapping[str, User], entropy: Entropy) -> dict[str, User]:
    """Parse an ACL file into users by name. Raises CommandError with the line number.

    A user who is already in ``known`` is reset and updated rather than recreated. The user therefore keeps the random
    :attr:`User.secret`, which distinguishes an existing user from a new one of the same name.
    """
    found: dict[str, User] = {}
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith(b"#"):
            continue
        try:
            if len(words) < 2 or words[0].lower() != b"user":
                raise CommandError("expected a line of the form: user NAME RULE ...")
            name = parse_user_name(words[1])
            if name in found:
                raise CommandError(f"Duplicate user '{name}' found")
            found[name] = apply_rules(known.get(name, User()), [b"reset", *words[2:]], entropy)
        except CommandError as error:
            raise CommandError(f"{source}:{number}: {error.message}") from None
    return found
