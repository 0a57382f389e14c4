# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""ACL user commands. A change raises PartialError if it took effect but some member has not confirmed it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from raftkv.client.commands.caller import Caller, T, optional
from raftkv.client.conversion import Word, Words, flatten, is_ok, readable, reports, to_bytes
from raftkv.errors import CommandError


class UserCommands(Caller[T]):
    """Commands for managing ACL users."""

    def set_user(self, name: Word, *rules: Word) -> bool:
        """Create or modify a user with ACL SETUSER rules: ``set_user("ada", "on", ">password", "role:readonly")``."""
        return self._call("ACL", "SETUSER", name, *rules, shape=is_ok)

    def acl_deluser(self, *names: Word) -> int:
        """Delete users, and return how many existed."""
        return self._call("ACL", "DELUSER", *names)

    def acl_users(self) -> list[T]:
        """Return the names of all users."""
        return self._call("ACL", "USERS")

    def acl_list(self) -> list[T]:
        """Return one line of ACL rules per user."""
        return self._call("ACL", "LIST")

    def acl_whoami(self) -> T:
        """Return the name of the user that this client is authenticated as."""
        return self._call("ACL", "WHOAMI")

    def acl_genpass(self, bits: int | None = None) -> T:
        """Return a securely generated random password."""
        return self._call("ACL", "GENPASS", *optional(bits))

    def acl_setuser(
        self,
        username: Word,
        enabled: bool = False,
        nopass: bool = False,
        passwords: Words | None = None,
        hashed_passwords: Words | None = None,
        categories: Words | None = None,
        commands: Words | None = None,
        keys: Words | None = None,
        channels: Words | None = None,
        selectors: Sequence[tuple[Word, Word]] | None = None,
        reset: bool = False,
        reset_keys: bool = False,
        reset_channels: bool = False,
        reset_passwords: bool = False,
    ) -> bool:
        """Create or modify a user. Each password, category and command starts with ``+`` (add) or ``-`` (remove).

        As in redis-py, the user is disabled unless ``enabled`` is true.
        """
        if nopass and (passwords or hashed_passwords):
            raise CommandError("nopass cannot be combined with passwords")
        resets: dict[str, bool] = {
            "reset": reset,
            "resetkeys": reset_keys,
            "resetchannels": reset_channels,
            "resetpass": reset_passwords,
        }
        rules: list[Word] = [
            *(rule for rule, wanted in resets.items() if wanted),
            "on" if enabled else "off",
            *_signed_rules("passwords", passwords, {b"+": b">", b"-": b"<"}),
            *_signed_rules("hashed_passwords", hashed_passwords, {b"+": b"#", b"-": b"!"}),
            *(["nopass"] if nopass else []),
            *_signed_rules("categories", categories, {b"+@": b"+@", b"-@": b"-@", b"+": b"+@", b"-": b"-@"}),
            *_signed_rules("commands", commands, {b"+": b"+", b"-": b"-"}),
            *map(_key_rule, _encoded(keys)),
            *(b"&" + channel for channel in _encoded(channels)),
            *(b"(%b %b)" % (to_bytes(rule), _key_rule(to_bytes(key))) for rule, key in selectors or ()),
        ]
        return self.set_user(username, *rules)

    def acl_getuser(self, username: Word) -> dict[str, Any] | None:
        """Return a user's flags, password hashes and permissions, or None if there is no such user."""
        return self._call("ACL", "GETUSER", username, shape=readable)

    def acl_cat(self, category: Word | None = None) -> list[T]:
        """Return the command categories, or the commands in one category."""
        return self._call("ACL", "CAT", *optional(category))

    def acl_dryrun(self, username: Word, *args: Word) -> T:
        """Return ``OK`` if the user may run the command ``args``, otherwise the reason why not."""
        return self._call("ACL", "DRYRUN", username, *args)

    def acl_log(self, count: int | None = None) -> list[dict[str, Any]]:
        """Return the requests that the serving node has denied, newest first."""
        return self._call("ACL", "LOG", *optional(count), shape=reports)

    def acl_log_reset(self) -> bool:
        """Empty the serving node's log of denied requests."""
        return self._call("ACL", "LOG", "RESET", shape=is_ok)

    def acl_load(self) -> bool:
        """Replace all users with those in the serving node's ``aclfile``."""
        return self._call("ACL", "LOAD", shape=is_ok)

    def acl_save(self) -> bool:
        """Write the users to the serving node's ``aclfile``."""
        return self._call("ACL", "SAVE", shape=is_ok)


def _encoded(items: Words | None) -> list[bytes]:
    return [to_bytes(item) for item in flatten([items or ()])]


def _key_rule(pattern: bytes) -> bytes:
    return pattern if pattern.startswith((b"%", b"~")) else b"~" + pattern


def _signed_rules(argument: str, items: Words | None, prefixes: Mapping[bytes, bytes]) -> list[bytes]:
    """Convert items such as ``+get`` to ACL rules. ``prefixes`` maps an item's leading sign to the text that replaces
    it in the rule, and the first match is used. Raises CommandError, naming ``argument``, if no sign matches.
    """
    rules = []
    for item in _encoded(items):
        sign = next((sign for sign in prefixes if item.startswith(sign)), None)
        if sign is None:
            raise CommandError(f"{argument}: each item must start with + or -")
        rules.append(prefixes[sign] + item.removeprefix(sign))
    return rules
