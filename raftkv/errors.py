"""The exception hierarchy of raftkv. Every error has three attributes:

* ``code``: the first word of the RESP error reply, which Redis clients match on;
* ``definite``: True if the operation definitely did not happen, so that it is safe to retry and a
  history checker records it as *fail*. False means that the outcome is *unknown*;
* ``deterministic``: True if every replica that applies the same entry raises the same error. Such an
  error is a reply. Any other exception inside apply pauses the replica, because skipping the entry would
  let its state diverge (:mod:`raftkv.consensus.repair.apply_recovery`).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

REFUSED: Final = frozenset({"MOVED", "CLUSTERDOWN", "TRYAGAIN", "LOADING", "MASTERDOWN", "READONLY"})
"""Error codes meaning that the command definitely did not happen, but may succeed later or on another node."""
IN_DOUBT: Final = frozenset({"UNKNOWN", "MISCONF"})
"""Error codes meaning that the command may have happened: the node lost leadership or stopped while handling it."""
RESENT: Final = REFUSED | IN_DOUBT | {"SESSIONEXPIRED"}
"""Error codes after which the Python client or the proxy may send a request again."""
BAD_VALUES_MAX: Final = 100
"""The maximum number of keys reported at once as having values that cannot be digested or written to a snapshot."""
BAD_KEY_BYTES_MAX: Final = 1024
_WRITING_SCRIPTS: Final = frozenset({b"EVAL", b"EVALSHA", b"FCALL"})
_SCRIPT_WITHOUT_EFFECT: Final = re.compile(
    r"The script was rolled back|has written nothing|nothing was"
    r"|^(NOSCRIPT|NOSPACE|CROSSSLOT|EXECABORT) (?!.* script: )"
    r"|^OOM command not allowed"  # full memory stops a script only before its first write
    r"|^ERR (Error compiling script|Function not found|Number of keys can't)"
)
"""The errors of a script that was rolled back or did not start. A script can return any other after it has written."""


class RaftKVError(Exception):
    """Base of all errors raised on purpose by raftkv.

    ``message`` is the text after the code; ``str(error)`` is the whole RESP error line without ``-``.
    """

    code = "ERR"
    definite = True
    deterministic = False

    def __init__(self, message: str, *, code: str | None = None) -> None:
        if code is not None:
            self.code = code
        self.message = message
        super().__init__(f"{self.code} {message}" if message else self.code)


class CommandError(RaftKVError):
    """A command was rejected because of its arguments or the state of its keys.

    The error is raised before anything has changed, and is the same on every replica.
    """

    deterministic = True


class WrongTypeError(CommandError):
    """A key holds the wrong type of value for the command."""

    code = "WRONGTYPE"

    def __init__(self) -> None:
        super().__init__("Operation against a key holding the wrong kind of value")


class OutOfMemoryError(CommandError):
    """A command may need memory, but ``maxmemory`` is reached and no key can be evicted."""

    code = "OOM"

    def __init__(self) -> None:
        super().__init__("command not allowed when used memory > 'maxmemory'.")


class RefusedError(CommandError):
    """raftkv refuses a command that Redis would run, as a hook does.

    The transaction or script around the command is rolled back (:mod:`raftkv.commands.atomicity`), unless the script
    catches the error.
    """


class QuarantinedError(RefusedError):
    """A reply or a file would leave out a key that an eventual database has quarantined."""

    code = "QUARANTINED"


SESSIONS_FULL: Final = "other large replies take the memory that sessions have, so nothing was changed; try again"
"""The end of a refusal that the session stores. The Python client sends such a command again, as a new request."""
NEEDS_OTHER_SLOTS: Final = "On the proxy port and in the Python client, it may use any key"
"""The end of the refusal of a request that needs several slots. Those two then run it as a transaction across shards."""
OVERLOADED: Final = (
    "earlier transactions across slots kept this one waiting until request_timeout_ms had passed; nothing was done, try "
    "again. Either the cluster is overloaded, or RAFT.SHARDS STATUS lists an open move or a transaction in doubt"
)
NOW_SHARDED: Final = "the cluster has become sharded, so nothing was done; read RAFT.SLOTS and send RAFT.KEYSPACE ANY"
"""The refusal of every command after RAFT.KEYSPACE UNSHARDED, so that none overtakes one whose slot has moved."""
BEHIND_REFUSAL: Final = "an earlier command has failed, so nothing was done; send RAFT.KEYSPACE UNSHARDED and try again"
"""Likewise, so that none overtakes one that its client will send again."""


SCRIPT_STOPPED: Final = "the script was stopped"


class LimitError(RefusedError):
    """A command has met a limit of raftkv's own, or a key on another shard. A script that catches this is rolled back too."""


class ScriptEndError(LimitError):
    """A limit that ends the running script, even inside ``pcall``. A loop would take the error for a reply."""


class AbortedError(CommandError):
    """The cluster skipped a command, because that command or a similar earlier one raised an unexpected exception while
    being applied, or was a script that took too long.
    """

    def __init__(self, reason: str, *, is_internal: bool = True) -> None:
        super().__init__(f"internal error: {reason}" if is_internal else reason)


class MissingDatabaseError(CommandError):
    """A request was logged for a database that the log had not added by then."""

    def __init__(self, number: int) -> None:
        super().__init__(
            f"database {number} does not exist in the cluster; nothing was done, "
            f"start a node with --databases {number + 1} and try again"
        )


NO_DATABASE: Final = "so this connection has no database; choose one with SELECT"
"""The end of every error for a request whose branch is gone."""


class DroppedBranchError(CommandError):
    """A request reached the log after the drop of its branch."""

    def __init__(self) -> None:
        super().__init__(f"the branch was dropped, {NO_DATABASE}")


class ProtocolError(RaftKVError):
    """The peer sent bytes that are not valid RESP, or that declare a size above a limit.

    The connection is closed after the reply, because the stream cannot be resynchronised.
    """

    def __init__(self, message: str) -> None:
        super().__init__(f"Protocol error: {message}")


class AuthError(RaftKVError):
    """Missing or wrong credentials (codes NOAUTH, WRONGPASS, NOPERM)."""

    code = "NOAUTH"


class NoLeaderError(RaftKVError):
    """No leader is known, or this node lost its leadership before it proposed the command."""

    code = "CLUSTERDOWN"


class BusyError(RaftKVError):
    """A bounded queue is full. The request was not accepted and can be retried later."""

    code = "TRYAGAIN"


class NodeStoppedError(RaftKVError):
    """This node has stopped serving, for example after a disk failure. The message gives the reason."""

    code = "MISCONF"


class UnknownOutcomeError(RaftKVError):
    """The command was submitted for replication, and it is unknown whether it took effect."""

    code = "UNKNOWN"
    definite = False


def refused_retry(refusal: RaftKVError) -> UnknownOutcomeError:
    """Return the error that replaces ``refusal`` if an earlier attempt of the request may have run."""
    return UnknownOutcomeError(f"an earlier attempt may have been applied, but {refusal.message}")


class PartialError(RaftKVError):
    """A change is committed, but some members have not confirmed that they applied it."""

    code = "PARTIAL"
    definite = False


class ForwardedError(RaftKVError):
    """An error reply relayed from another node."""

    def __init__(self, code: str, message: str, definite: bool) -> None:
        super().__init__(message, code=code)
        self.definite = definite


class InternalError(RaftKVError):
    """A bug in raftkv aborted a command before it had any effect.

    If the command may already have had an effect, :class:`UnknownOutcomeError` is used instead.
    """

    def __init__(self) -> None:
        # Sessions store this reply, so the text must be the same on every replica.
        super().__init__("internal error: the command was not executed. This is a bug in raftkv; see the server log")


class ConfigError(RaftKVError):
    """A setting is unknown or has an invalid value. The message names the setting, its source and the remedy."""


class BadValue(NamedTuple):
    """A key whose value a bug has left in a form that cannot be digested or written to a snapshot."""

    database: int
    key: bytes
    is_cut: bool
    """Whether ``key`` is truncated."""
    error: str
    """The exception's type name. The message is omitted because it may contain user data."""

    @classmethod
    def of(cls, database: int, key: bytes, error: Exception) -> BadValue:
        """Build the report for a key whose value raised ``error``."""
        kind = f"{type(error).__module__}.{type(error).__name__}".removeprefix("builtins.")
        return cls(database, key[:BAD_KEY_BYTES_MAX], len(key) > BAD_KEY_BYTES_MAX, kind)

    def __str__(self) -> str:
        return f"key {repr(self.key)[1:]}{'...' * self.is_cut} in database {self.database} ({self.error})"


class BadValuesError(RaftKVError):
    """A snapshot cannot be written until the listed keys, whose values cannot be serialized, are deleted."""

    def __init__(self, values: list[BadValue]) -> None:
        self.values = values
        super().__init__(f"values cannot be serialized; delete {', '.join(map(str, values))}")


class InvariantError(RaftKVError):
    """A bug or a damaged file violated an invariant. The message holds the evidence, and the node stops."""

    code = "MISCONF"
    definite = False


class Position(NamedTuple):
    """The position of a command in a log entry, which holds a batch of command groups (:mod:`raftkv.machine.batch`).

    ``group`` indexes the group, and ``command`` the command within that group. Both start at zero.
    """

    group: int
    command: int

    def __str__(self) -> str:
        if self == HOUSEKEEPING:
            return "expiry"
        return f"group {self.group}" + ("" if self.command == WHOLE_GROUP else f", command {self.command}")


WHOLE_GROUP: Final = -1
"""The value of :attr:`Position.command` that refers to a whole group of commands in a log entry, not to one command."""
HOUSEKEEPING: Final = Position(-1, WHOLE_GROUP)
"""The :class:`Position` of the work that applying any log entry does besides running its commands, such as expiring
keys.
"""


class ColdReadError(InvariantError):
    """A value cannot be read from the disk tier, so the state has to be loaded again."""


class ScriptInterruptedError(Exception):
    """This replica has interrupted a slow script in a log entry (:mod:`raftkv.consensus.repair.slow_scripts`)."""


class ApplyFailedError(RaftKVError):
    """An unexpected exception (``__cause__``) interrupted applying log entry ``index``. The state may be half changed.

    ``position`` locates the failing command within the entry, or is None if that command is not known.
    """

    def __init__(self, index: int, position: Position | None, cause: Exception) -> None:
        where = "" if position is None else f" at {position}"
        super().__init__(f"internal error: entry {index} cannot be applied: {type(cause).__name__}{where}")
        self.index = index
        self.position = position
        self.may_be_local = isinstance(cause, MemoryError | OSError)
        """Whether the failure may be specific to this node, so that other replicas or a retry may succeed."""
        self.is_interruption = isinstance(cause, ScriptInterruptedError)
        """Whether the cause is a slow script, and not a fault."""


def module_error(text: str) -> CommandError:
    """Return an error that begins with ``text`` instead of ERR, as many of Redis's modules do."""
    code, _, message = text.partition(" ")
    return CommandError(message, code=code)


def is_definite(reply: RaftKVError, argv: Sequence[bytes] = ()) -> bool:
    """Return whether an error reply to the command ``argv`` means that the command had no effect."""
    if reply.code in {UnknownOutcomeError.code, PartialError.code}:
        return False
    return not (argv and argv[0].upper() in _WRITING_SCRIPTS) or _SCRIPT_WITHOUT_EFFECT.search(str(reply)) is not None
