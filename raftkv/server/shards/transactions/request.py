"""What a client asks a coordinator to do atomically."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple

from raftkv.commands.registry import Argv
from raftkv.errors import CommandError
from raftkv.machine.batch import SessionRequest, WatchedKey
from raftkv.machine.shards.transaction_orders import Delegation, Once
from raftkv.server.shards.tasks import Done
from raftkv.util.callbacks import ignore


class Watch(NamedTuple):
    """A key under WATCH, and the shard whose log holds the registration."""

    shard: int
    key: WatchedKey


class Caller(NamedTuple):
    """A user whose permissions the coordinator's node has checked while its own copy may have been out of date."""

    user: str
    digest: bytes
    """A digest of the user's credentials and rules, which each shard compares with its own."""


class Pop(NamedTuple):
    """Hands the locks of a transaction over to a blocking pop (:mod:`raftkv.server.proxy.first_key`)."""

    keys: list[bytes]
    hand_over: Callable[[bytes, Done], None]
    """Gets the lock if the last key is the first that exists. It reports back whether the pop is in the log."""


class Transaction(NamedTuple):
    """One command, or the commands between MULTI and EXEC, with keys in any slots."""

    database: int
    commands: list[Argv]
    """Data commands, SELECT, PUBLISH and SPUBLISH, in the form in which they may enter the log: the user's permissions
    are checked, and attached to scripts. A blocking command does not wait.
    """
    proto: Literal[2, 3] = 2
    is_multi: bool = False
    """Whether the reply is that of EXEC. In it, PUBLISH and SPUBLISH have the reply 0 for the caller to replace."""
    watches: tuple[Watch, ...] = ()
    session: SessionRequest | None = None
    """Makes a retry harmless. The session must be one of the coordinator's shard. If that shard has none of the keys,
    the session stores the reply WRONGSHARD.
    """
    once: Once | None = None
    """Makes a retry harmless, at any coordinator. The reply is then that of RAFT.ONCE."""
    caller: Caller | None = None
    timeout_s: float = 5.0
    outcome_timeout_s: float = 0.0
    """How much longer to wait for the reply once the transaction may have committed."""
    script_limit_s: float = 0.0
    """For how long a script can keep its shard from answering."""
    has_left_slots: bool = False
    """Whether a shard has already refused its script for a key outside the slots of the declared keys."""
    pop: Pop | None = None
    """There are then no commands, or only the pop, in RESP3. The reply is empty, nil or an error."""
    members: int = 1
    """How many transactions of clients it stands for (:mod:`.groups`)."""
    on_refused: Callable[[int, CommandError], None] = ignore
    """Is told the position of a command that the coordinator has run, and the refusal at which that run ended."""
    on_progress: Callable[[int], None] = ignore
    """Is told how many commands the coordinator has run, before each and after the last."""
    queued_s: float | None = None
    """If it comes from a queue of groups, its age. It returns there when it has waited for locks in vain."""
    delegations: tuple[Delegation, ...] = ()
    """The groups of which it consists, if other nodes have sent them (:mod:`.delegation`)."""
    branch: int = 0
    """The ID of the branch that the client has selected, if any. A shard that has dropped it refuses its part."""
    result: bytes | None = None
    """If the commands are the writes of a plugin call, its reply. A session stores it after theirs, but stores no
    conflict, because the call then runs again. AFTER hooks wait for the last write.
    """

    @property
    def is_group(self) -> bool:
        return self.members > 1 or bool(self.delegations)

    @property
    def is_independent(self) -> bool:
        """Whether its outcome follows from its commands alone, and no shard has to keep it for a retry."""
        if self.branch or self.result is not None:
            return False
        return not (self.watches or self.session or self.once or self.caller or self.pop or self.outcome_timeout_s)
