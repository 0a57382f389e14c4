# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""ACL user commands. A change raises PartialError if it took effect but some member has not confirmed it."""

from __future__ import annotations

from raftkv.client.commands.caller import Caller, T
from raftkv.client.conversion import Word, is_ok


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
        return self._call("ACL", "GENPASS", *([] if bits is None else [bits]))
