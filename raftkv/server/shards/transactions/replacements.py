"""Builds the commands that give keys the contents that a coordinator has computed for them."""

from __future__ import annotations

from typing import Any, Final

from xxhash import xxh3_128, xxh3_128_digest

from raftkv.commands.args import printable_arg
from raftkv.commands.registry import Argv, Context, lookup
from raftkv.commands.slots import HASH_TAG_ADVICE
from raftkv.commands.traits import KeyRef
from raftkv.errors import CommandError
from raftkv.machine.shards.staged_values import STAGED_BYTES_MAX, packed_payload, staged_payload
from raftkv.serialization import encode_msgpack
from raftkv.server.shards.transactions.calls import UnsupportedError
from raftkv.server.shards.transactions.exploration import Run
from raftkv.server.shards.transactions.streaming import Pieces, Shipment, Stored
from raftkv.server.shards.transactions.values import VALUE_BYTES_MAX, estimated_bytes
from raftkv.store.pieces import PIECE_BYTES
from raftkv.store.rdb.writer import payload
from raftkv.store.sizes import direct_bytes
from raftkv.store.value_types.registry import value_type_of

RESULT_BYTES_MAX: Final = 2 * VALUE_BYTES_MAX
"""The most that the computed commands and replies of one transaction may take in one log entry."""


def too_large(limit: int = RESULT_BYTES_MAX) -> UnsupportedError:
    """Return the refusal of a transaction whose results exceed a limit."""
    return UnsupportedError(
        f"the keys are on several shards, and the writes and replies computed from them exceed {limit} bytes; nothing "
        f"was done. To lift the limit, {HASH_TAG_ADVICE}"
    )


class Replacements:
    """Those of one run. The methods raise UnsupportedError."""

    def __init__(self, ctx: Context, run: Run | None) -> None:
        """Without ``run``, a shard may be below cluster version 11."""
        self._ctx, self._run = ctx, run
        self.shipments: dict[tuple[int, bytes], Shipment] = {}
        """By shard and payload."""
        self.held_bytes = self._inline_bytes = 0

    def of(self, shard: int, key_ref: KeyRef, origin: Stored | None) -> Argv:
        """Return the command for a key. If that holds only a stand-in, ``origin`` is the real value."""
        database, key = key_ref
        db = self._ctx.keyspace[database]
        if (value := db.get(key)) is None:
            return [b"DEL", key]
        at_ms, size = db.expire_at(key), estimated_bytes(value)
        is_small = size <= PIECE_BYTES and self._inline_bytes <= RESULT_BYTES_MAX // 4
        if self._run is None:
            if max(direct_bytes(key, value), value_type_of(value).repeated_bytes(value)) > RESULT_BYTES_MAX:
                raise too_large()
        elif origin is not None:
            name, size = xxh3_128_digest(encode_msgpack(origin)), self._run.size_of(origin.key_ref)
            return _restore(key, at_ms, self._ship(Shipment(shard, name, size, origin)))
        elif not is_small:
            return _restore(key, at_ms, self._ship(self._split(shard, value, size)))
        self._inline_bytes += size
        if type(value) is bytes:
            return [b"SET", key, value] if at_ms is None else [b"SET", key, value, b"PXAT", b"%d" % at_ms]
        if self._run is not None:
            return _restore(key, at_ms, packed_payload(value))
        return self._as_in_redis(database, _restore(key, at_ms, payload(db.without_expired_fields(value))))

    def _split(self, shard: int, value: Any, size: int) -> Shipment:
        if (held := self.held_bytes + size) > (limit := self._limit):
            raise too_large(limit)
        self.held_bytes, value_type = held, value_type_of(value)
        pieces, hashed = [*value_type.split(value)], xxh3_128(bytes([value_type.number]))
        for piece in pieces:
            hashed.update(piece)
        return Shipment(shard, hashed.digest(), size, Pieces(value_type.number, pieces))

    @property
    def _limit(self) -> int:
        return STAGED_BYTES_MAX if self._ctx.memory is None else min(self._ctx.memory.limit, STAGED_BYTES_MAX)

    def _ship(self, shipment: Shipment) -> bytes:
        assert self._run is not None
        self._run.require_no_guess()  # a wrong guess would have sent it in vain
        self.shipments[shipment.shard, reference := staged_payload(shipment.name)] = shipment
        return reference

    def _as_in_redis(self, database: int, argv: Argv) -> Argv:
        """That format loses some state, so later commands must see exactly what the shard will have."""
        try:
            lookup(argv).function(Context(self._ctx.keyspace, database), argv)
        except CommandError as error:
            raise UnsupportedError(
                f"the value of '{printable_arg(argv[1])}' cannot be sent to its shard ({error}); nothing was done. To "
                f"keep the keys on one shard, {HASH_TAG_ADVICE}"
            ) from None
        return argv


def _restore(key: bytes, at_ms: int | None, value: bytes) -> Argv:
    return [b"RESTORE", key, b"%d" % (at_ms or 0), value, b"REPLACE", b"ABSTTL"]
