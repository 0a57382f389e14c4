"""The memory budget of a request, which keeps one command, script or transaction from exhausting the RAM.

``maxmemory`` is checked only between requests, as in Redis. Within one, each part charges this budget for what it
allocates, and a LimitError rolls the request back. Memory is either *held* until the request ends, or only *required*
while one command runs:

========  ==============================================================================================
held      new data and index entries, copies of shared values, the undo log, Lua's heap, messages and replies
required  the elements that a command reads or sorts at once, and the values that it needs from the tier
========  ==============================================================================================

Every replica must refuse the same requests. So the limit comes from the log (:class:`raftkv.store.jobs.JobLimits`), and
sizes are computed from lengths. Changing one needs a new cluster version.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from raftkv.errors import LimitError
from raftkv.protocol.replies import Reply
from raftkv.protocol.sizes import SMALL
from raftkv.rules import versioned
from raftkv.scripting.values import measure
from raftkv.store.cold import KEY_BYTES_MAX, SPILL_BYTES_MIN, spill_bytes_max
from raftkv.store.extensions import copied_databases
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.sizes import direct_bytes, is_container
from raftkv.store.value_types.registry import value_type_of

ELEMENT_BYTES: Final = 56
"""A short string in a list."""
PAIR_BYTES: Final = 160
"""An element with its value or score, or with its entry in a hash table or the undo log."""
WRITE_BYTES: Final = 96
"""What each write leaves behind for its undo and its notifications, besides the key's name."""
UNCHECKED_ELEMENTS_MAX: Final = 16_384
"""More than fit into a reply of the fast path, which asks no budget."""
_ENCODED_BYTES: Final = 40
"""A short element in an encoded reply, and again in the client's buffer."""
_SHORT_BYTES: Final = 16
"""The length of a string that the sizes above include."""
_SHARED_BYTES: Final = 255
"""A string of this length is an object of its own, which a reply shares with its collection."""
_UNLIMITED_ELEMENTS: Final = 1 << 62
_STRING_COPIES: Final = 3
_BRANCHED_SHARE: Final = 8
_BRANCHED_BYTES_MIN: Final = 24 * 1024 * 1024
_DEFINITIONS_SHARE: Final = 4
_PREPAID_SHARE: Final = 8


class _Written(NamedTuple):
    """What a request has written to one key, and gets back if it replaces or deletes the value."""

    size: int = 0
    held: int = 0
    """Either ``size``, or 0 if the tier can take the value."""
    length: int = -1
    length_max: int = -1


class RequestMemory:
    """The budget of one request: the ``spare`` RAM of the smallest member, plus what is ``free`` under ``maxmemory``."""

    __slots__ = (
        "held",
        "limit",
        "may_grow",
        "room",
        "spare",
        "tiers",
        "written",
    )

    def __init__(self, spare: int, free: int, tiers: bool, has_branches: bool = False) -> None:
        self.spare, self.tiers = spare, tiers
        self.limit, self.room = spare, 0
        """``room`` is the unused part of a share that is held from the start. The first writes of a script only take the
        size of their arguments from it, which scripting/native/calls.c does too.
        """
        self.written: dict[tuple[Database, bytes], _Written] = {}
        self.renew(free, has_branches)

    def renew(self, free: int, has_branches: bool) -> None:
        """Begin another request. :attr:`written` must be empty. See :func:`may_copy` for ``has_branches``."""
        spare = self.spare
        if free >= 0 and not (has_branches or self.tiers):  # this case only saves time
            self.may_grow = True
            self.limit = limit = spare + free
            self.held = self.room = limit // _PREPAID_SHARE
            return
        if has_branches:
            spare = beside_copies(spare)
        self.may_grow = free >= 0 or -free <= spare // 2
        """False once data above ``maxmemory`` has taken half of the spare RAM."""
        if not self.tiers and -free > self.spare * 3 // 4:  # copies have taken their reserve
            spare = beside_copies(self.spare)
        if self.tiers:  # the tier keeps the memory full
            self.limit, self.held = spare, 0
        elif self.may_grow:
            self.limit = limit = spare + free if free >= 0 else max(spare + free, spare // 2)
            self.held = self.room = limit // _PREPAID_SHARE
        else:
            self.limit, self.held, self.room = spare // 2, 0, 0

    def require(self, size: int) -> None:
        """Raise LimitError unless ``size`` more bytes fit."""
        if self.held - self.room + size > self.limit:
            raise self._refusal()

    def _refusal(self) -> LimitError:
        return LimitError(
            f"this request needs more than {self.limit} bytes, the most that the node's RAM can hold, so nothing "
            "was changed. Use fewer keys or less data at once, or give the nodes more RAM",
            code="OOM",
        )

    def hold(self, size: int) -> None:
        """Take ``size`` bytes until the request ends, or give them back if it is negative. Raises LimitError."""
        if size > 0:
            self.require(size)
        self.held += size

    def hold_replies(self, replies: Iterable[Reply]) -> LimitError | None:
        """Count replies that are kept until their transaction ends, and return the error if they do not fit."""
        for reply in replies:
            if type(reply) not in SMALL:
                items, size = (1, len(reply)) if type(reply) is bytes else measure(reply)
                if (held := self.held + items * ELEMENT_BYTES + size) - self.room > self.limit:
                    return self._refusal()
                self.held = held
        return None

    def require_elements(self, count: int, each: int, collections: Sequence[Any]) -> None:
        """Raise LimitError unless ``count`` elements fit as objects and in a reply. They are measured only if it matters,
        and with tiering by the command (:mod:`raftkv.commands.paged_reads`).
        """
        size = count * (each + _ENCODED_BYTES)
        self.require(size)
        if self.tiers:
            return
        extra_max = 2 * _SHARED_BYTES * sum([min(count, len(collection)) for collection in collections])
        if self.held - self.room + size + _STRING_COPIES * extra_max > self.limit:
            self.require(size + _STRING_COPIES * sum([_extra_bytes(collection, count) for collection in collections]))

    def before_write(self, database: Database, key: bytes) -> None:
        """Give up the refund for a value that has been flushed or renamed, because it is still in memory."""
        if (written := self.written.get((database, key))) is not None:
            value = database.stored(key)
            if value is None or len(value) != written.length:
                del self.written[database, key]

    def after_write(self, database: Database, key: bytes, added: int, *, is_replaced: bool = False) -> None:
        """Count a write that has added at most ``added`` bytes to a key. This may exceed the limit.

        The value from before the request is never refunded, because the savepoint keeps it. Neither are the edits of a
        collection, which its undo log keeps.
        """
        size, held, _, length_max = self.written.pop((database, key), _NOTHING)
        self.held += WRITE_BYTES + len(key) - held
        if (value := database.stored(key)) is None:
            return
        spills = self.tiers and _may_spill(key, value)
        if not is_container(value):
            size = min(size + added, direct_bytes(key, value))
        elif is_replaced:
            size = added
        elif spills and len(value) > length_max:
            size += added
        else:
            self.held += added
        held = 0 if spills and size <= spill_bytes_max(self.limit) else size
        self.held += held
        if size:
            self.written[database, key] = _Written(size, held, len(value), max(len(value), length_max))
            self.held += PAIR_BYTES * (length_max < 0)
        if self.held > 2 * self.limit // _PREPAID_SHARE:  # so that a later DEL comes here too, for its refund
            self.held, self.room = self.held - self.room, 0


_NOTHING: Final = _Written()


class Request(Protocol):
    """The part of a command's context from which its budget follows."""

    keyspace: Keyspace
    growth: Any
    version: int
    is_undo: bool


@versioned
def new_budget(ctx: Request) -> RequestMemory | None:
    """Return the budget for a request that begins now, or None if memory is not limited."""
    limits, growth = ctx.keyspace.job_limits, ctx.growth
    if limits is None or not limits.request_bytes_max or ctx.is_undo:
        return None
    free = 0 if growth is None or growth.ceiling is None else growth.ceiling - growth.grown
    return RequestMemory(limits.request_bytes_max, free, limits.command_bytes_max > 0, may_copy(ctx.keyspace))


def elements_max(ctx: Any, each: int) -> int:
    """Return the highest count that ``ctx.require_elements(count, each)`` accepts, for a search that must stop there."""
    if (memory := ctx.memory or new_budget(ctx)) is None:
        return _UNLIMITED_ELEMENTS
    left: int = memory.limit - memory.held + memory.room
    return max(left // (each + _ENCODED_BYTES), UNCHECKED_ELEMENTS_MAX)


def beside_copies(spare: int) -> int:
    """Return what is left of the spare RAM while the parents of branches may copy all their data."""
    return max(spare // _BRANCHED_SHARE, min(spare, _BRANCHED_BYTES_MIN))


def may_copy(keyspace: Keyspace) -> bool:
    """Return whether a request may have to copy values that branches share. It is the same on every replica."""
    return bool(keyspace.sharing_databases and not keyspace.local and copied_databases(keyspace))


def check_growth(memory: RequestMemory | None) -> None:
    """Raise LimitError if the RAM cannot take a command that adds data, although Redis would let it exceed ``maxmemory``."""
    if memory is not None and not memory.may_grow:
        raise LimitError(
            "the data is so far above 'maxmemory' that the node's RAM can hold no more, so nothing was changed. Delete "
            "keys, branches or hooks that write, acknowledge pending stream entries, or raise maxmemory and the RAM",
            code="OOM",
        )


def check_definitions(ctx: Request, kind: str, size: Callable[[], int]) -> None:
    """Raise LimitError if all definitions of a kind, which ``maxmemory`` does not count, would take too much RAM."""
    limits = ctx.keyspace.job_limits
    if limits is not None and (limit := limits.request_bytes_max // _DEFINITIONS_SHARE) and size() > limit:
        raise LimitError(
            f"all {kind} together would take more than {limit} bytes, the most that the node's RAM can hold, so nothing "
            "was changed. Remove or shorten some, or give the nodes more RAM",
            code="OOM",
        )


def _extra_bytes(collection: Any, count: int) -> int:
    """Return by how much the strings of any ``count`` elements of a collection may exceed short ones."""
    extra = 0
    for column in (collection, collection.values()) if hasattr(collection, "values") else (collection,):
        left = count
        for size, times in sorted(Counter(len(item) for item in column if type(item) is bytes).items(), reverse=True):
            extra += min(times, left) * max(min(size, _SHARED_BYTES) - _SHORT_BYTES, 0)
            left -= min(times, left)
    return extra


def _may_spill(key: bytes, value: Any) -> bool:
    length_min = 0 if is_container(value) else SPILL_BYTES_MIN
    return len(key) <= KEY_BYTES_MAX and length_min <= len(value) <= value_type_of(value).spill_length_max
