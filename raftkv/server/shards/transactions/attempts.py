"""What the coordinator keeps for each attempt at a transaction, and the errors with which one ends."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from raftkv.access.permissions import SCRIPTS
from raftkv.access.scripts import unwrap_script
from raftkv.errors import BusyError, RaftKVError
from raftkv.machine.shards.locks import Claim
from raftkv.machine.shards.transaction_orders import TransactionId
from raftkv.server.shards.transactions.exploration import Findings
from raftkv.server.shards.transactions.request import Transaction

SCRIPT_S: Final = 5.0
"""The least that the timeouts allow for scripts, once an order with one has not been answered in time."""


class RetryError(BusyError):
    """The attempt has aborted, and another may succeed."""


class QueuedError(RetryError):
    """The attempt has not got its locks, or was redirected."""

    def __init__(self, message: str, stuck: tuple[Claim, ...] | None) -> None:
        """For ``stuck``, see :class:`.messages.Answer`."""
        super().__init__(message)
        self.stuck = stuck


class LargeError(RetryError):
    """The attempt has exceeded its allowance."""


class UnreadError(RetryError):
    """A part cannot be read outside the log, so the next attempt has all parts measured in the log."""


class RestartError(RetryError):
    """The attempt has found that a script must run in another way. Each way is taken only once."""


class ChangedError(RaftKVError):
    """A watched key has changed, or has left the shard that was watching it."""


@dataclass(slots=True)
class Origin:
    """Numbers the attempts, and knows which of them still need their outcomes."""

    name: bytes
    last: int = 0
    open: dict[int, None] = field(default_factory=dict)

    @property
    def finished_below(self) -> int:
        return next(iter(self.open), self.last + 1)


@dataclass(slots=True)
class Timeouts:
    """What all attempts at a transaction share."""

    began: float
    deadline: float
    is_unanswered: bool = False
    """Whether an order has timed out."""
    script_s_max: float = 0.0
    run_s: float = 0.0
    """The longest that this node has taken to run the commands once."""
    transfer_s: float = 0.0

    def on_run(self, took_s: float) -> None:
        """Allow for slow scripts. The shards may have given up on this attempt, but will wait for the next."""
        self.deadline += 2 * max(took_s - self.run_s, 0)
        self.run_s = max(self.run_s, took_s)

    def on_transfer(self, age_s: float) -> None:
        """Allow for an attempt that is still carrying values at this age, and for one more like it."""
        self.deadline += 2 * max(age_s - self.transfer_s, 0)
        self.transfer_s = max(self.transfer_s, age_s)

    def on_unanswered(self, transaction: Transaction) -> None:
        """Allow for a script that keeps its shard from answering. Doing so from the start would slow every failover."""
        if not self.is_unanswered and any(map(is_script, transaction.commands)):
            self.deadline += 2 * SCRIPT_S + transaction.script_limit_s
            self.script_s_max = SCRIPT_S + transaction.script_limit_s
        self.is_unanswered = True

    def script_s(self, now: float) -> float:
        """Return what the next attempt allows for scripts, which may have taken all the time so far."""
        return min(max(SCRIPT_S, min(2 * (now - self.began), self.deadline - now)), self.script_s_max)


@dataclass(slots=True)
class Attempt:
    """One attempt, with its own ID."""

    transaction: Transaction
    origin: Origin
    id: TransactionId
    timeouts: Timeouts
    extra_s: float
    """What the timeouts allow for its size."""
    hints: dict[int, int]
    """The owners that redirects have named to any attempt at the transaction, by slot."""
    findings: Findings
    began: float
    decider: int = 0
    locked: list[int] = field(default_factory=list)
    """The shards that may hold locks, for as long as the attempt may be aborted."""
    keeps_outcomes: bool = False
    """Whether it may have committed for a client that can retry, whose reply is built from the shards' outcomes."""
    is_confirming: bool = False
    """Whether it ends only with the ``Confirm`` that stores that reply."""
    read: dict[int, list[bytes]] | None = None
    """The replies so far by shard, for as long as every part has been read outside the log."""
    old_shards: list[int] = field(default_factory=list)
    """The shards that counted as below cluster version 11 when it was planned."""
    may_read: bool = True
    is_despite_oom: bool = False
    allowance: int = 0
    """The size that its replies may have, or 0 for any. Its values may take as much, and its effects twice that."""
    used: dict[int, int] = field(default_factory=dict)
    """How much of that each shard has taken."""
    keepers: tuple[int, ...] = ()
    """The shards that may keep large replies for it."""
    heard: dict[int, float] = field(default_factory=dict)
    """When each shard was last sent a round."""
    staged: set[tuple[int, bytes]] = field(default_factory=set)
    """The values that it has sent, by shard and name."""

    @property
    def deadline(self) -> float:
        return self.timeouts.deadline

    @property
    def outcome_deadline(self) -> float:
        return self.deadline + self.transaction.outcome_timeout_s


def is_script(argv: list[bytes]) -> bool:
    return unwrap_script(argv)[0].upper() in SCRIPTS
