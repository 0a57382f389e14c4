"""The values that a transaction across shards stores at keys of this shard, with all of their state.

A part stores one with RESTORE, whose payload is then not that of Redis. A small value is packed into the payload. A large
one arrives beforehand in ``Stage`` orders, and is built piece by piece, so that no log entry takes long.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct

from raftkv.errors import LimitError
from raftkv.machine.shards.directory import Natural
from raftkv.machine.shards.transaction_orders import Stage, TransactionId
from raftkv.machine.shards.transfer import UNREADABLE
from raftkv.store.value_types.registry import BY_NUMBER, value_type_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

STAGED_BYTES_MAX: Final = 1024 * 1024 * 1024
"""The most that all pieces on one shard may take, since a snapshot holds them in one record."""
_PACKED, _STAGED = b"\xff", b"\xfe"
"""No payload of Redis begins with these."""


def packed_payload(value: Any) -> bytes:
    """Return the payload that holds a small value."""
    value_type = value_type_of(value)
    return b"%b%c%b" % (_PACKED, value_type.number, value_type.pack(value))


def staged_payload(name: bytes) -> bytes:
    """Return the payload that refers to a staged value."""
    return _STAGED + name


class Assembly:
    """Builds a value from the pieces that its type has split it into."""

    def __init__(self, type_number: int, pieces: Iterable[bytes] = ()) -> None:
        self._joining = BY_NUMBER[type_number].join()
        self.value: Any = None
        """None until the last piece."""
        next(self._joining)
        self.add(pieces)

    def add(self, pieces: Iterable[bytes]) -> None:
        """Take the next pieces. Damaged ones raise one of :data:`UNREADABLE`."""
        for piece in pieces:
            if self.value is not None:
                raise ValueError("a piece follows the last")
            try:
                self._joining.send(piece)
            except StopIteration as end:
                self.value = end.value


class Staged(Struct, array_like=True):
    """The pieces of one value that have arrived."""

    id: TransactionId
    name: bytes
    type_number: Natural
    size: Natural
    pieces: list[bytes]


class StagedValues:
    """Those of the prepared transactions."""

    def __init__(self, staged: Iterable[Staged] = ()) -> None:
        """Raises one of :data:`UNREADABLE`."""
        self._values = {(item.id, item.name): (item, Assembly(item.type_number, item.pieces)) for item in staged}

    @property
    def all(self) -> list[Staged]:
        return [item for item, _ in self._values.values()]

    def needed_bytes(self, order: Stage) -> tuple[int, int]:
        """Return the memory that a transaction's values take once that of ``order`` is built, and that of the others."""
        own, others = order.size + sum(map(len, order.pieces)), 0
        for item in self.all:
            size = sum(map(len, item.pieces)) + (0 if (item.id, item.name) == (order.id, order.name) else item.size)
            own, others = (own + size, others) if item.id == order.id else (own, others + size)
        return own, others

    def add(self, order: Stage) -> None:
        """Take the pieces of an order, unless they have arrived before. Raises CommandError."""
        held = sum(sum(map(len, item.pieces)) for item in self.all)
        if held + sum(map(len, order.pieces)) > STAGED_BYTES_MAX:
            raise LimitError(f"at most {STAGED_BYTES_MAX} bytes can be on their way to one shard; nothing was done")
        try:
            if (order.id, order.name) not in self._values:
                staged = Staged(order.id, order.name, order.type_number, order.size, [])
                self._values[order.id, order.name] = staged, Assembly(order.type_number)
            staged, assembly = self._values[order.id, order.name]
            if order.first == len(staged.pieces):
                staged.pieces += order.pieces
                assembly.add(order.pieces)
        except UNREADABLE:
            raise _unreadable() from None

    def drop(self, transaction: TransactionId) -> None:
        if self._values:
            self._values = {name: item for name, item in self._values.items() if name[0] != transaction}

    def source_of(self, transaction: TransactionId, payload: bytes, *, is_last: bool) -> Callable[[], Any] | None:
        """Return what supplies the value of a payload, or None for one of Redis. Raises CommandError.

        A trial and the commit share a staged value, so they get copies unless no later command can change it.
        """
        if payload.startswith(_PACKED):
            return partial(_unpack, payload)
        if not payload.startswith(_STAGED):
            return None
        found = self._values.get((transaction, payload[1:]))
        if found is None or (value := found[1].value) is None:
            raise _unreadable()
        return (lambda: value) if is_last else partial(value_type_of(value).clone, value)


def _unpack(payload: bytes) -> Any:
    try:
        return BY_NUMBER[payload[1]].unpack(payload[2:])
    except UNREADABLE:
        raise _unreadable() from None


def _unreadable() -> LimitError:
    return LimitError("a value from another shard is incomplete or cannot be read; nothing was done")
