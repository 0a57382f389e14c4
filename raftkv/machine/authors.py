"""Tells change listeners which client of this node caused a change, for CLIENT TRACKING NOLOOP.

The log does not say who sent a command, so a node knows only the authors among its own clients. An author is never
replicated state, and affects no result. Where it is in doubt there is none, which costs only a needless invalidation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from raftkv.store.keyspace import Keyspace

NO_AUTHOR: Final = 0
"""Stands for expiry, a hook, or any client whose changes need no author."""


class Authors:
    """The author of the running command."""

    __slots__ = ("current", "of_blocked", "of_request", "reported")

    def __init__(self) -> None:
        self.current = NO_AUTHOR
        """The ID of the client whose command is running."""
        self.reported = NO_AUTHOR
        """The author of the change that listeners are being told of."""
        self.of_request: Callable[[Any], int] | None = None
        """Returns the author of a request. None while no listener needs authors, and apply then does nothing for them."""
        self.of_blocked: Callable[[bytes, int], int] = lambda _origin, _client: NO_AUTHOR
        """Returns the author of a blocking command, given how the log identifies its client."""

    def of_change(self, keyspace: Keyspace) -> int:
        """Return the author of the change that is being made."""
        if keyspace.removes_keys or keyspace.removes_fields or keyspace.changes_all or keyspace.cause == b"evicted":
            return NO_AUTHOR
        return self.current
