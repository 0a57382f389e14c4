"""The calls about transactions. Each goes to a shard's leader."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from raftkv.errors import CommandError
from raftkv.machine.shards.directory import Natural
from raftkv.machine.shards.locks import Claim
from raftkv.machine.shards.transaction_orders import Outcome, TransactionId, TransactionOrder
from raftkv.machine.shards.transaction_sums import IdSum
from raftkv.server.shards.messages import Method
from raftkv.server.shards.transactions.request import Caller

QUEUE_S: Final = 0.4
"""How long a leader lets an order wait for locks, before it answers that they are taken."""
MORE_LOCKS_S: Final = (0.02, 0.6)
"""The range of that wait for a transaction that adds to its locks, and so may be part of a deadlock. Within it, the wait
equals the transaction's age, so that the younger one gives way.
"""
CALL_S: Final = 1.0
"""The timeout of a small order, after which another member is asked."""


class Submission(Struct, frozen=True, array_like=True):
    """An order, and what to read once it has locked its keys."""

    order: TransactionOrder
    query: bytes = b""
    caller: Caller | None = None
    may_read: bool = False
    """Whether the whole transaction only reads, so that the leader may answer for its part outside the log."""
    waited_ms: Natural = 0
    """The time since the transaction's first attempt began."""
    allowance: Natural = 0
    """The size that the part's replies or values may have, or 0 for any (:mod:`.allowances`)."""
    despite_oom: bool = False
    """Whether the part holds the writes that a script may make while memory is full."""
    is_group: bool = False
    delay_ms: Natural = 0
    """How much longer it may wait for locks, because all holders are slow (:mod:`.latency`)."""
    branch: Natural = 0
    """See :attr:`.request.Transaction.branch`."""


class Answer(Struct, frozen=True, array_like=True):
    """The result of an order, and of its query."""

    outcome: Outcome
    values: bytes = b""
    replies: list[bytes] | None = None
    """Those of a part that was read outside the log. A ``Decide`` with them was not logged, and never will be."""
    revision: Natural = 0
    """That of the shard's catalog while it had the locks."""
    reply_bytes: Natural = 0
    """The size of the replies that ``Commit`` will give, if the part was tried."""
    stuck: tuple[Claim, ...] | None = None
    """If the order has not got its first locks, those that were in its way for the whole wait."""


class Fetch(Struct, frozen=True, array_like=True):
    """Asks for the pieces of a locked value that follow the ``first`` ones."""

    id: TransactionId
    database: Natural
    key: bytes
    is_copy: bool
    first: Natural


class Batch(Struct, frozen=True, array_like=True):
    """Consecutive pieces of a value."""

    type_number: Natural
    pieces: list[bytes]
    is_last: bool


class Registration(Struct, frozen=True, array_like=True):
    """Keys of one slot to watch."""

    database: Natural
    keys: list[bytes]
    caller: Caller | None = None


class Counts(Struct, frozen=True, array_like=True):
    """How many transactions a shard has shared with the caller."""

    decided: Natural
    """Those that it has decided, in which the caller has a part."""
    committed: Natural
    """With ``prepared``, its parts of those that the caller decides."""
    prepared: Natural
    decided_sum: IdSum
    unconfirmed: frozenset[TransactionId]
    """The decided ones that the caller may have yet to commit."""


COUNT: Final = Method[int, Counts]("count transactions", int, Counts, leader_only=True)
"""The request is the caller's shard."""
SUBMIT: Final = Method[Submission, Answer]("transaction", Submission, Answer, leader_only=True, repeatable=False)
FETCH: Final = Method[Fetch, Batch]("fetch value", Fetch, Batch, leader_only=True)
WATCH_KEYS: Final = Method[list[Registration], list[Outcome]](
    "watch keys", list[Registration], list[Outcome], leader_only=True
)
"""Each outcome is ``committed``, with the log index of the registration, or else ``locked`` or ``moved``."""


def too_old(shard: int) -> CommandError:
    """Return the error for a shard that cannot take part in transactions."""
    return CommandError(
        f"keys in several slots need cluster version 10, which shard {shard} has not reached; upgrade all its members",
        code="CROSSSLOT",
    )
