"""The control commands of transactions across slots. In the log, an order is the command ``transactions <msgpack>``.
From cluster version 11, a further argument may limit the size of its replies, and a last one be :data:`DESPITE_OOM`.

A transaction is ``Prepare`` on every shard but one, ``Decide`` on that one (the *decider*; the commit point), ``Commit``
on the others, and ``Confirm`` on the decider. Before ``Decide`` it can end with ``Abort``, which only the coordinator or
the answer to ``Resolve`` may cause. Orders name their transaction, so each may be repeated or arrive late.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

import msgspec
from msgspec import Meta, Struct

from raftkv.commands.effects import Cause
from raftkv.errors import CommandError
from raftkv.fast import split_replies
from raftkv.history.versions import CommitTime
from raftkv.machine.batch import Group, SessionRequest, WatchedKey
from raftkv.machine.blocked_clients import DECIDES
from raftkv.machine.components import control_group
from raftkv.machine.idempotency import DIGEST_BYTES
from raftkv.machine.shards.directory import Natural, ShardNumber, Slot
from raftkv.machine.shards.orders import Timestamp
from raftkv.serialization import encode_msgpack

TRANSACTIONS: Final = b"transactions"
"""The name under which this component's state is stored (:mod:`raftkv.machine.components`)."""
KEEP_MS: Final = 60_000
"""A shard accepts a transaction for this long after its start, and remembers its outcome at least as long."""
OPEN: Final = 0
"""The round of a :class:`Prepare` that may be repeated with more keys."""
LOCK_ALL: Final = [b"(LOCKALL)"]
"""An unknown command. As the last of a first open round, which runs nothing, it locks all slots."""
HOOKS_RAN: Final = b"(HOOKS)"
"""An unknown command. As the last of a part, it says that the coordinator has run the BEFORE and AFTER hooks, and lets
RESTORE use :mod:`.staged_values`. Its arguments are the checksum of those hooks, and their failures. In an open round, its
reply lists for each command the keys with hooks that it has changed.
"""
IN_BRANCH: Final = b"BRANCH"
DESPITE_OOM: Final = b"DESPITEOOM"
"""Admits a part although memory is full, as Redis admits the writes of a script that has begun to write."""
_ANY_SIZE: Final = 2**62
Digest: TypeAlias = Annotated[bytes, Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]


class TransactionId(Struct, frozen=True, array_like=True):
    """Identifies one attempt at a transaction."""

    origin: bytes
    """Identifies the coordinator's process."""
    sequence: Natural
    started_ms: Timestamp

    def __str__(self) -> str:
        return f"{self.origin.hex()}-{self.sequence}"


class Part(Struct, frozen=True, array_like=True):
    """What one shard does for a transaction. It locks the keys of ``commands`` and ``watches``, and ``keys``."""

    database: Natural
    commands: list[Annotated[list[bytes], Meta(min_length=1)]] = []
    """Data commands, SELECT, PUBLISH and SPUBLISH."""
    keys: list[bytes] = []
    """The keys of the commands that are known only in the second round."""
    writes: bool = False
    """Whether those may write."""
    all_or_nothing: bool = False
    """Whether the commands are the effects of one command, whose AFTER hooks run after the last. It is also set if they
    only read while another part writes, so that a refusal is found before the decision.
    """
    watches: tuple[WatchedKey, ...] = ()
    causes: dict[Natural, Cause] = {}
    """By position in ``commands``, the client's command of which each is an effect, if that has another name."""


class Once(Struct, frozen=True, array_like=True):
    """An idempotency key (:mod:`raftkv.machine.idempotency`). The owner of ``slot`` keeps the result."""

    name: Digest
    fingerprint: Digest
    window_ms: Natural
    capacity: Natural
    slot: Slot


class Delegation(Struct, frozen=True, array_like=True):
    """Consecutive commands of a transaction that belong to another node, which knows them only by ``id``."""

    id: TransactionId
    finished_below: Natural
    count: Natural


class Decision(Struct, frozen=True, array_like=True, repr_omit_defaults=True):
    """A committed transaction, with all that any node needs in order to finish it."""

    id: TransactionId
    others: tuple[ShardNumber, ...]
    """The other participants."""
    layout: bytes
    """How to build the client's reply from those of the parts. Apply does not read it."""
    session: SessionRequest | None
    once: Once | None
    slots: tuple[Slot, ...]
    """The decider's slots in the transaction, which cannot move until ``Confirm``."""
    index: Natural
    replies: list[bytes]
    """Those of the decider's part."""
    delegations: tuple[Delegation, ...] = ()
    """They need cluster version 11."""
    commit_time: CommitTime | None = None
    """From when history shows all parts. It is None without history, or unless all shards have cluster version 11."""

    def delegated_replies(self, reply: bytes) -> dict[TransactionId, bytes]:
        """Divide the reply to the whole transaction. An error goes to all."""
        counts = [item.count for item in self.delegations]
        head, _, items = reply.partition(b"\r\n")
        if head != b"*%d" % sum(counts) or (found := split_replies(items, counts)) is None:
            return {item.id: reply for item in self.delegations}
        return {item.id: b"*%d\r\n%b" % (item.count, own) for item, own in zip(self.delegations, found, strict=True)}


class _Order(Struct, frozen=True, tag=True, array_like=True):
    pass


class Prepare(_Order, frozen=True):
    """Checks a part, stores it and locks its keys. In round 2, it replaces the part of the earlier rounds.

    From cluster version 11, any number of :data:`OPEN` rounds may take the place of round 1. Each adds to the locks. One
    with ``at_ms`` also tries the commands, and returns their replies: at that time, or no earlier if it has ``keys``.
    """

    id: TransactionId
    finished_below: Natural
    """The coordinator needs the outcomes of its lower sequence numbers no longer, and sends no more orders for them."""
    part: Part
    proto: Literal[2, 3]
    decider: ShardNumber
    patience_ms: Natural
    """How long the leader lets the locks stand before it asks the decider."""
    round: Literal[0, 1, 2] = 1
    at_ms: Timestamp = 0
    """In round 2, the time at which the effects were computed, and at which they will run."""
    revision: Natural = 0
    """The revision of the coordinator's directory, which a command for whole databases needs on every shard."""


class Decide(_Order, frozen=True):
    """Commits a transaction whose other parts are prepared, and runs the decider's own. The fields are as in
    :class:`Prepare` and :class:`Decision`.
    """

    id: TransactionId
    finished_below: Natural
    part: Part
    proto: Literal[2, 3]
    others: tuple[ShardNumber, ...]
    layout: bytes
    is_prepared: bool = False
    """Whether this shard already holds locks for the transaction, and must still hold them."""
    at_ms: Timestamp = 0
    revision: Natural = 0
    session: SessionRequest | None = None
    once: Once | None = None
    delegations: tuple[Delegation, ...] = ()


class Commit(_Order, frozen=True, repr_omit_defaults=True):
    """Runs a prepared part, and releases its locks."""

    id: TransactionId
    commit_time: CommitTime | None = None
    """That of the :class:`Decision`."""


class Abort(_Order, frozen=True):
    """Releases the locks of a transaction that will never be decided."""

    id: TransactionId


class Resolve(_Order, frozen=True):
    """Asks the decider for the outcome. If there is none yet, the transaction is aborted."""

    id: TransactionId


class Confirm(_Order, frozen=True):
    """Drops decisions that all participants have committed. Each has the client's reply, if a retry may ask for it."""

    finished: list[tuple[TransactionId, bytes]]


class Forget(_Order, frozen=True):
    """Drops the large replies of transactions whose coordinator needs them no longer. It needs cluster version 11."""

    finished: list[TransactionId]


class Stage(_Order, frozen=True):
    """Adds pieces to a large value that a prepared transaction will store. It needs cluster version 11."""

    id: TransactionId
    name: bytes
    type_number: Natural
    size: Natural
    """About how much memory the whole value takes."""
    first: Natural
    """The number of earlier pieces."""
    pieces: list[bytes]


TransactionOrder: TypeAlias = Prepare | Decide | Commit | Abort | Resolve | Confirm | Forget | Stage
State: TypeAlias = Literal[
    "prepared", "committed", "aborted", "forgotten", "repeated", "changed", "locked", "full", "moved", "large", "unread"
]


class Outcome(Struct, frozen=True, array_like=True):
    """The result of an order that is not an error. An error means that nothing was done.

    =========  ==========================================================================================
    prepared   The locks are held since ``time_ms``. An open round has its ``index``, and any packed ``replies``.
    committed  The part has run, with ``replies``. They are None once they have been dropped.
               ``commit_time`` is that of an unconfirmed decision.
    aborted    This attempt will never commit.
    forgotten  The attempt is too old or finished, so its outcome is unknown here. ``time_ms`` is the shard's.
    repeated   Another attempt at the same request has committed: that of ``decision``, or else with the
               client's reply as the only one of ``replies``. ``index`` is the entry that decided it.
               For the ID of a delegation, ``decision`` is the unconfirmed one that lists it.
    changed    A watched key has changed.
    locked     Another transaction holds a lock, or ``slot`` is moving.
    full       Other transactions have reserved the free memory.
    moved      ``slot`` belongs to ``shard``, as far as this shard knows.
    large      The replies or values exceed the coordinator's allowance, and this attempt will never commit.
    unread     The part cannot be read outside the log. Only an order with an allowance gets these two.
    =========  ==========================================================================================
    """

    state: State
    replies: list[bytes] | None = None
    time_ms: Natural = 0
    index: Natural = 0
    slot: Slot = 0
    shard: ShardNumber = 0
    decision: Decision | None = None
    commit_time: CommitTime | None = None


_DECODER: Final = msgspec.msgpack.Decoder(TransactionOrder)


def as_stored(item: TransactionOrder | Decision | Outcome) -> object:
    """Leave out an empty commit time and list of delegations, which gives the format of cluster version 10."""
    fields = msgspec.structs.astuple(item)
    while item.__struct_fields__[len(fields) - 1] in {"commit_time", "delegations"} and not fields[-1]:
        fields = fields[:-1]
    return (type(item).__name__, *fields) if isinstance(item, _Order) else fields


def transaction_group(
    order: TransactionOrder, allowance: int = 0, *, despite_oom: bool = False, branch: int = 0
) -> Group:
    """Build the log record of an order, whose replies may take ``allowance`` bytes if that is given. With
    ``branch``, the order is refused unless the database of its part still holds the branch with that ID.
    """
    if despite_oom or branch or isinstance(order, Stage) or (isinstance(order, Prepare) and order.round == OPEN):
        allowance = allowance or _ANY_SIZE  # with one, it needs cluster version 11
    options = [b"%d" % allowance, *[DESPITE_OOM] * despite_oom] if allowance else []
    options += [IN_BRANCH, b"%d" % branch] if branch else []
    return control_group(TRANSACTIONS, encode_msgpack(as_stored(order)), *options)


def deciding_lock(order: Decide, reply: bytes, *, despite_oom: bool) -> bytes:
    """Return the lock with which a blocking pop applies ``order``, and gets the RESP3 ``reply`` if that commits."""
    options = [b"%d" % _ANY_SIZE, DESPITE_OOM] * despite_oom
    return DECIDES + encode_msgpack((reply, [encode_msgpack(as_stored(order)), *options]))


def decode_deciding_lock(lock: bytes) -> tuple[bytes, list[bytes]]:
    """Return the reply, and the arguments of the logged order. Raises CommandError."""
    try:
        return msgspec.msgpack.decode(lock.removeprefix(DECIDES), type=tuple[bytes, list[bytes]])
    except msgspec.DecodeError:
        raise CommandError("this order about a transaction cannot be read") from None


def limits_replies(args: list[bytes]) -> bool:
    """Return whether the arguments of a logged order hold an allowance or ``Forget``, without decoding a large part."""
    return len(args) > 1 or any(arg.startswith(encode_msgpack(Forget.__name__), 1) for arg in args)


def decode_order(data: bytes) -> TransactionOrder:
    """Decode the argument of a logged order. Raises CommandError."""
    try:
        order: TransactionOrder = _DECODER.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise CommandError("this order about a transaction cannot be read") from None
    return order
