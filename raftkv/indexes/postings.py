"""The documents that contain a term, as one compact array.

A posting is a document number and the term's frequency in it, packed into 64 bits. Adding a posting and removing it
both append it, so a write takes constant time and the postings are those that occur an odd number of times. A read, or
a write that finds the array mostly obsolete, sorts it and drops the pairs.

Two items precede the postings: the number of removals among them, and the length that the array had when it was last put in order.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Sequence
from typing import Final, TypeAlias

from raftkv.indexes.numbering import Numbers

Postings: TypeAlias = "array[int]"

FREQUENCY_BITS: Final = 24
_REMOVALS, _ORDERED_LENGTH, _HEADER = 0, 1, 2
_SHORT: Final = 256
"""Up to this length an array is put in order without NumPy."""


def new_postings(posting: int) -> Postings:
    """Return an array with one posting."""
    return array("Q", (0, _HEADER + 1, posting))


def count(postings: Postings) -> int:
    """Return the number of documents."""
    return len(postings) - _HEADER - 2 * postings[_REMOVALS]


def remove(postings: Postings, posting: int) -> int:
    """Remove a posting, and return how many remain."""
    postings.append(posting)
    removals = postings[_REMOVALS] = postings[_REMOVALS] + 1
    remaining = len(postings) - _HEADER - 2 * removals
    # The limit varies, or one write would have to tidy the arrays of all common words.
    if remaining and removals > 4 + remaining // 2 and removals > remaining * (0.5 + id(postings) % 251 / 502):
        _tidy(postings)
    return remaining


def _tidy(postings: Postings) -> None:
    if len(postings) <= _SHORT:
        live = array("Q", sorted([posting for posting, times in Counter(postings[_HEADER:]).items() if times % 2]))
    else:
        import numpy as np

        items = np.frombuffer(postings[_HEADER:], np.int64)
        items.sort(kind="stable")  # which merges the runs that are already in order
        if postings[_REMOVALS]:
            starts = np.flatnonzero(np.diff(items, prepend=-1, append=-1))
            items = items[starts[:-1][np.diff(starts) & 1 == 1]]
        live = array("Q", items.tobytes())
    postings[_HEADER:] = live
    postings[_REMOVALS], postings[_ORDERED_LENGTH] = 0, len(postings)


def read(arrays: Sequence[Postings]) -> tuple[Numbers, Numbers]:
    """Return the document numbers of each array in turn, and the frequencies."""
    import numpy as np

    for postings in arrays:
        if postings[_ORDERED_LENGTH] != len(postings):
            _tidy(postings)
    items = np.frombuffer(b"".join([postings[_HEADER:] for postings in arrays]), np.int64)
    return items >> FREQUENCY_BITS, items & ((1 << FREQUENCY_BITS) - 1)
