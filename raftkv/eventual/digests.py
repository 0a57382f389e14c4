"""Digests that replicas of the eventually consistent databases compare for anti-entropy.

Each stripe (a range of hash slots) has a digest in two parts. The first part covers the CRDT metadata: it hashes the
timestamp of every live write, counter, container creation and TTL, and XORs the hashes. It is updated with every change
(:meth:`CrdtValue.set_mark`, :meth:`EventualDatabase.set_mark`). The second part is computed on demand from a bounded
sample of the values that commands see, so it also detects a value that changed without a write.
"""

from __future__ import annotations

from typing import Any, Final

from xxhash import xxh3_64_intdigest

from raftkv.eventual.contents import KIND_OF, LIST, PLAIN_TYPES
from raftkv.eventual.operations import encode
from raftkv.eventual.packing import elements_of, places_of
from raftkv.eventual.stripes import STRIPE_BITS
from raftkv.eventual.view import EventualDatabase

SAMPLE_KEYS: Final = 128
"""The maximum number of keys sampled from one database."""
SAMPLE_ELEMENTS: Final = 16
SAMPLE_BYTES: Final = 256
"""A sample covers only the length of a larger container, and the length and this many bytes of a longer string."""


def sample(number: int, view: EventualDatabase, stripe: int, sample_round: int) -> int:
    """Hash the values and expiry times of a sample of the keys in ``stripe`` (a range of hash slots), for anti-entropy.

    ``view`` is the database to sample, and ``number`` is its database number. ``sample_round`` selects the slot at
    which the sample starts, so that different rounds cover different keys.
    """
    slots, left, total = 1 << STRIPE_BITS, SAMPLE_KEYS, 0
    for offset in range(slots if view.entries[stripe] else 0):
        bucket = view.bucket(stripe * slots + (sample_round + offset) % slots)
        if bucket and len(bucket) <= left:
            left -= len(bucket)
            for key, value in bucket.items():
                summary = _head(value) if type(value) is bytes else _summary(value, view.entries[stripe].get(key))
                total ^= xxh3_64_intdigest(encode((number, _head(key), bucket.deadline(key), summary)))
    return total


def _head(value: Any) -> Any:
    return (len(value), value[:SAMPLE_BYTES]) if type(value) is bytes else value


def _summary(container: Any, mark: Any) -> Any:
    is_plain = type(container) not in PLAIN_TYPES
    kind = KIND_OF[type(container)] if is_plain else container.kind
    if len(container) > SAMPLE_ELEMENTS:
        return kind, len(container)
    places = () if kind != LIST else places_of(mark, len(container)) if is_plain else container.places
    return kind, [(_head(element), _head(value)) for element, value in sorted(elements_of(kind, container, places))]
