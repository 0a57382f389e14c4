"""Checks that this node belongs to the shard that another node wants to reach.

A group whose directories were emptied returns with the same cluster id, node ids and addresses. But the id of the
sharded cluster and the shard's number are in the shard's log, and are lost with the data. A group that was restored from
the same backup once more has both, and differs in its incarnation.

A group whose disks all went back in time has all three. It harms the others if it has forgotten a move, and the epochs
reveal that: a slot's new epoch is announced only after the source has committed ``Give`` and the target ``Take``.

A group that a recovery has abandoned learns that when another shard refuses its call, and passes it on in the same way.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec import Struct

from raftkv.errors import RaftKVError
from raftkv.machine.shards.directory import ShardNumber, Slot
from raftkv.machine.shards.slot_map import SlotRange
from raftkv.server.shards.replica import Replica

_REMEDY: Final = (
    "restart the shard's nodes with their original data directories, or recover the cluster "
    "(docs/runbooks/quorum-loss.md)"
)

ABANDONED: Final = (
    "raftkv recover has replaced this node's shard with a new group; stop this node, move its data directory aside and "
    "add it again (docs/runbooks/quorum-loss.md)"
)


class ShardIdentity(NamedTuple):
    """The shard that a caller expects, according to its directory."""

    directory_id: str
    number: int
    incarnation: str = ""
    """Empty until the directory records it."""
    is_live: bool = False
    """Whether the shard has joined and is not retired."""


class LostMove(Struct, frozen=True):
    """Proof that this shard's log lacks a move: ``slot`` went to ``shard`` at ``epoch``."""

    slot: Slot
    shard: ShardNumber
    epoch: int


class IdentityCheck:
    """Refuses callers that expect another shard, and learns from them that this group has lost a shard's data."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.replaced: ShardIdentity | LostMove | str | None = None
        """The shard whose place this group has taken, or the move that it has lost, according to another shard. A
        string is this group's cluster id, once a recovery has abandoned it.
        """
        self.on_replaced: Callable[[], None] = lambda: None
        """Called when :attr:`replaced` has changed."""
        self._is_confirming = False

    @property
    def is_abandoned(self) -> bool:
        return isinstance(self.replaced, str) and self.replaced == self._replica.status().cluster_id

    def abandon(self) -> None:
        """Stop serving for good."""
        if not self.is_abandoned:
            self.replaced = self._replica.status().cluster_id
            self.on_replaced()
            self._replica.log.error("shard has lost its data", shard=self._replica.state.number, reason=ABANDONED)

    def refusal(self, expected: ShardIdentity, *, needs_data: bool = True) -> str:
        """Return why this node cannot answer for ``expected``, as a phrase to follow its name, or an empty string."""
        if self.is_abandoned:
            return f"refuses, because {ABANDONED}"
        state, name = self._replica.state, f"shard {expected.number} of this cluster"
        if (state.directory.id, state.directory_number) != (expected.directory_id, expected.number):
            problem = f"is not in {name}"
        elif expected.incarnation and expected.incarnation != self._replica.status().incarnation:
            problem = f"is not in incarnation {expected.incarnation} of {name}"
        elif isinstance(self.replaced, LostMove):
            return f"refuses, because {self.loss}" if needs_data else ""
        else:
            if self.replaced is not None and expected.incarnation:  # the others now expect exactly this group
                self.replaced = None
                self.on_replaced()
            return ""
        if not expected.is_live:
            return problem
        if self._replaces(expected) and self.replaced != expected and not self._is_confirming:
            self._is_confirming = True  # a node that is still applying its log looks the same
            self._replica.read_barrier(partial(self._confirm, expected))
        if self.loss:
            return f"{problem}; it has lost the shard's data: {_REMEDY}"
        return f"{problem}, or has yet to apply its log"

    @property
    def loss(self) -> str:
        """The error for this node's own clients if its group lacks its shard's data, or an empty string."""
        if isinstance(lost := self.replaced, LostMove):
            return (
                f"this shard's disks went back in time, and it has lost a move of slot {lost.slot} to shard "
                f"{lost.shard}; {_REMEDY}"
            )
        if isinstance(lost, str):
            return ABANDONED if self.is_abandoned else ""
        if lost is None or not self._replaces(lost):
            return ""
        return f"the other shards know this node as part of shard {lost.number}, whose data it lacks; {_REMEDY}"

    async def check_moves(self, moved: Sequence[SlotRange]) -> None:
        """Record whether this shard lacks its part in any of these moves, or in the one that it lacked before.

        Raises RaftKVError if that cannot be decided now.
        """
        if isinstance(before := self.replaced, LostMove):
            moved = [SlotRange(before.slot, before.slot, before.shard, before.epoch), *moved]
        elif self.loss or self._lost_move(moved) is None:
            return
        await self._replica.barrier()  # a node that is still applying its log looks the same
        if not self._replica.state.is_valid or self.replaced != before:
            raise RaftKVError("the state of this shard is changing", code="TRYAGAIN")
        if (lost := self._lost_move(moved)) != before:
            self.replaced = lost
            self.on_replaced()
            if lost is not None:
                self._replica.log.error("shard has lost its data", shard=self._replica.state.number, reason=self.loss)

    def _lost_move(self, moved: Iterable[SlotRange]) -> LostMove | None:
        own, ranges = self._replica.state.directory_number, self._replica.state.map.ranges()
        for item in moved:
            slot, at = item.first, bisect_left(ranges, item.first, key=attrgetter("last"))
            while slot <= item.last:
                if ranges[at].epoch < item.epoch and own in (ranges[at].shard, item.shard):
                    return LostMove(slot, item.shard, item.epoch)
                slot, at = ranges[at].last + 1, at + 1
        return None

    def _replaces(self, expected: ShardIdentity) -> bool:
        state, own = self._replica.state, self._replica.status().incarnation
        if state.number != state.directory_number:  # it is unsharded again, and so may have been restored alone
            return False
        if (state.directory.id, state.number) != (expected.directory_id, expected.number):
            return state.number is None  # a caller with an old directory must not stop a group that was added again
        return bool(own and expected.incarnation) and own != expected.incarnation

    def _confirm(self, expected: ShardIdentity, _now_ms: int, error: RaftKVError | None) -> None:
        self._is_confirming = False
        if error is None and self._replaces(expected) and not self.is_abandoned:
            self.replaced = expected
            self.on_replaced()
            self._replica.log.error("shard has lost its data", shard=expected.number, remedy=_REMEDY)
