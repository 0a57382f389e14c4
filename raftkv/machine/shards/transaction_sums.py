"""Checksums of sets of transactions, which tell two sets apart that have the same size.

A decider and a participant must sum the same transactions, although they reach cluster version 11 at different times. So
the coordinator marks a transaction's ID if all its shards have that version, and only marked IDs are summed. The mark is
part of the origin, which nodes of earlier releases pass on unchanged.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct
from xxhash import xxh3_64_intdigest

from raftkv.machine.shards.directory import Natural
from raftkv.machine.shards.transaction_orders import TransactionId
from raftkv.serialization import encode_msgpack

_ORIGIN_BYTES: Final = 8
_MARK: Final = b"+"
_MODULUS: Final = 1 << 62


def marked(transaction: TransactionId) -> TransactionId:
    return TransactionId(transaction.origin + _MARK, transaction.sequence, transaction.started_ms)


def is_marked(transaction: TransactionId) -> bool:
    return transaction.origin[_ORIGIN_BYTES:] == _MARK


class IdSum(Struct, frozen=True, array_like=True):
    """The number of marked transactions in a set, and the sum of their IDs' hashes."""

    count: Natural = 0
    total: Natural = 0

    def plus(self, *transactions: TransactionId) -> IdSum:
        hashes = [xxh3_64_intdigest(encode_msgpack(item)) for item in transactions if is_marked(item)]
        return IdSum(self.count + len(hashes), (self.total + sum(hashes)) % _MODULUS)

    def contradicts(self, other: IdSum) -> bool:
        """Return whether each of the two sets has a transaction that the other lacks, as far as sums can prove it."""
        return self.count == other.count and self.total != other.total


EMPTY_SUM: Final = IdSum()
