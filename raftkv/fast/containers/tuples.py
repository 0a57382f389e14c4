"""Builds the tuples of an index that is restored from its cache."""

from __future__ import annotations

from itertools import pairwise
from typing import Any


def gather_tuples(items: list[Any], positions: bytes, offsets: list[int], /) -> list[tuple[Any, ...]]:
    """Look up the items at ``positions``, which are native u32, and return those between each two offsets as a tuple."""
    at = memoryview(positions).cast("I")
    return [tuple(map(items.__getitem__, at[start:end])) for start, end in pairwise(offsets)]
