"""Keeps a hook within the rights that its user has now.

Each call looks the user up, so a change of users need not know about hooks, and no hook can prevent one. A hook that needs
a revoked right refuses the write. Skipping it would let unchecked data in.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

from raftkv.access.permissions import HOOK_ADD, Rights, rights_of
from raftkv.access.scripts import ALL_RULES, RestrictedCaller
from raftkv.access.users import DEFAULT, DEFAULT_NAME, User
from raftkv.commands.args import printable_arg
from raftkv.commands.registry import TABLE, Argv, Caller, Command, Context
from raftkv.errors import LimitError
from raftkv.hooks.hook import Hook
from raftkv.rules import versioned
from raftkv.store.keyspace import Keyspace

_FOUND: Final[WeakKeyDictionary[Hook, tuple[Mapping[str, User], bytes | None]]] = WeakKeyDictionary()
"""For each hook that names no user, the last users that were searched, and the result. A change replaces the mapping."""


@dataclass(slots=True)
class ChangedUser:
    """Checks one call of a hook whose user has other rights than at HOOK.ADD, on top of those ``original`` ones."""

    hook: Hook
    original: Caller | None
    rights: Rights
    refusal: LimitError | None = None
    """The result of the call, even if the function catches it."""
    rules: None = None
    permit: None = None

    def is_allowed(self, called: Command, argv: Argv) -> bool:
        was_allowed = self.original is None or self.original.is_allowed(called, argv)
        return was_allowed and self.rights.refusal(called, argv) is None

    def check(self, context: Context, called: Command, argv: Argv) -> None:
        if self.original is not None:
            self.original.check(context, called, argv)
        if (denied := self.rights.refusal(called, argv)) is not None:
            self.refusal = _lost(self.hook, *denied)
            raise self.refusal


@versioned
def changed_user(keyspace: Keyspace, call: Context, hook: Hook, shown_keys: Iterable[bytes]) -> ChangedUser | None:
    """Return the further checks for a call, if it needs any. Raises LimitError if the hook may not run at all."""
    find, reads = partial(_changed_rules, keyspace.users, hook), call.unlocked_reads
    # A transaction across shards commits with the rights of its trial.
    rules = find() if reads is None else reads.read(b"user of %d %b" % (call.db_index, hook.name), find)
    if rules is None:
        raise _revoked(hook, "was deleted" if hook.user else "was deleted or changed")
    if not rules:
        return None
    rights = RestrictedCaller.of(rules).rights
    adding = [HOOK_ADD, hook.name, hook.pattern, hook.phase.encode(), hook.source]
    if (denied := rights.refusal(TABLE[HOOK_ADD], adding)) is not None:
        raise _lost(hook, *denied)
    for key in shown_keys:
        if not rights.may_read(key):
            raise _lost(hook, "key", key)
    return ChangedUser(hook, call.caller, rights)


def _changed_rules(users: Mapping[str, User], hook: Hook) -> bytes | None:
    """Return the rules of a hook's user: empty if they take nothing from the hook, and None if there is no such user."""
    if hook.user:
        return _find_rules(users, hook)
    if (found := _FOUND.get(hook)) is None or found[0] is not users:
        found = _FOUND[hook] = users, _find_rules(users, hook)
    return found[1]


def _find_rules(users: Mapping[str, User], hook: Hook) -> bytes | None:
    original, default = hook.rules or ALL_RULES, users.get(DEFAULT_NAME, DEFAULT)
    if hook.user:
        user = default if hook.user == DEFAULT_NAME else users.get(hook.user)
        found = [] if user is None else [_rules_of(user)]
    elif any(_rules_of(user) == original for user in (default, *users.values())):
        return b""
    else:  # only the rules can identify the user, and ACL SETUSER adds to them
        words = {*original.split()}
        found = sorted(rules for rules in map(_rules_of, users.values()) if words.issubset(rules.split()))
    return next((b"" if rules in {original, ALL_RULES} else rules for rules in found), None)


def _rules_of(user: User) -> bytes:
    return ALL_RULES if (rights := rights_of(user.selectors)) is None else rights.rules


def _lost(hook: Hook, kind: str, name: bytes) -> LimitError:
    return _revoked(hook, f"may no longer use the {kind} '{printable_arg(name)}'")


def _revoked(hook: Hook, cause: str) -> LimitError:
    user = f"its user '{printable_arg(hook.user.encode())}'" if hook.user else "the user who added it"
    return LimitError(
        f"{user} {cause}. Restore the user's rights, take the hook over with HOOK.ADD ... REPLACE, or remove it with HOOK.DEL"
    )
