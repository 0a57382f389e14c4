# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply; tests/integration/test_users.py pins each method to what it declares.
"""The users of the cluster. A change raises PartialError when it is made, and a member has not confirmed it."""

from __future__ import annotations

from raftkv.client.commands.caller import Caller, T
from raftkv.client.words import Word, done


class UserCommands(Caller[T]):
    """ACL."""

    def set_user(self, name: Word, *rules: Word) -> bool:
        """Make or change a user, by the rules of ACL SETUSER: ``set_user("ada", "on", ">password", "role:readonly")``."""
        return self._call("ACL", "SETUSER", name, *rules, shape=done)

    def acl_deluser(self, *names: Word) -> int:
        """Remove users; how many there were."""
        return self._call("ACL", "DELUSER", *names)

    def acl_users(self) -> list[T]:
        """Their names."""
        return self._call("ACL", "USERS")

    def acl_list(self) -> list[T]:
        """Each user as a line of rules."""
        return self._call("ACL", "LIST")

    def acl_whoami(self) -> T:
        """The user of this client."""
        return self._call("ACL", "WHOAMI")

    def acl_genpass(self, bits: int | None = None) -> T:
        """A password that cannot be guessed."""
        return self._call("ACL", "GENPASS", *([] if bits is None else [bits]))
