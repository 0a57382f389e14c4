"""Random sampling for RANDOMKEY, SPOP, SRANDMEMBER, HRANDFIELD and ZRANDMEMBER.

Only ``Random.random()`` is used. It is the one method whose sequence Python guarantees across versions, so nodes on
different Python versions draw the same values.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from random import Random
from typing import Final

from raftkv.commands.args import INT64_MAX, STRING_BYTES_MAX, parse_int, syntax_error
from raftkv.commands.registry import Argv
from raftkv.errors import CommandError, LimitError

REPEATS_MAX: Final = 1 << 17
"""The most draws with replacement in one command; a larger count fails with "value is out of range". Redis has no
limit, but here the command may be part of a transaction, which must not stall apply for more than half a second.
"""
REPEATED_BYTES_MAX: Final = STRING_BYTES_MAX
"""The maximum total size of draws with replacement, so that a short command cannot produce a reply of terabytes."""
_SPARSE_MAX: Final = 4096
_SHUFFLED_SHARE: Final = 4


def draw(rng: Random, below: int) -> int:
    """Return a number in ``range(below)``. ``below`` is a container size, far under the 2**53 where bias
    would appear.
    """
    return int(rng.random() * below)


def shrinking_draws(rng: Random, size: int, count: int) -> list[int]:
    """Like ``count`` calls of :func:`draw`, for a collection that loses an element after each."""
    return [int(rng.random() * below) for below in range(size, size - count, -1)]


def parse_count(argv: Argv, option: bytes | None = None) -> tuple[int, bool]:
    """Parse ``COMMAND key count [option]`` into the count and whether the option is present.

    A negative count requests that many draws with replacement. Raises CommandError.
    """
    count = parse_int(argv[2])
    if count < -INT64_MAX:
        raise CommandError(f"value is out of range, value must between {-INT64_MAX} and {INT64_MAX}")
    with_option = len(argv) > 3
    if with_option:
        if len(argv) > 4 or argv[3].upper() != option:
            raise syntax_error()
        if abs(count) > INT64_MAX // 2:
            raise CommandError("value is out of range")
    return count, with_option


def positions(rng: Random, size: int, count: int) -> Sequence[int]:
    """Sample positions in ``range(size)``: ``count`` distinct positions, or ``-count`` with replacement if negative.

    If ``count >= size``, all positions are returned in order. Raises CommandError for more than REPEATS_MAX draws with
    replacement.
    """
    if count >= size:
        return range(size)
    if count >= 0:
        return _distinct(rng, size, count)
    if -count > REPEATS_MAX:
        raise LimitError("value is out of range")
    return [draw(rng, size) for _ in range(-count)]


def _distinct(rng: Random, size: int, count: int) -> list[int]:
    """Run the first ``count`` steps of a Fisher-Yates shuffle, in O(count) time and space. For a small part of a
    collection, only the swaps are stored.
    """
    picked = []
    if count * _SHUFFLED_SHARE > size > _SPARSE_MAX:
        order = array("I", range(size))
        for at, offset in enumerate(shrinking_draws(rng, size, count)):
            picked.append(order[at + offset])
            order[at + offset] = order[at]
        return picked
    moved: dict[int, int] = {}
    for at in range(count):
        other = at + draw(rng, size - at)
        picked.append(moved.get(other, other))
        moved[other] = moved.get(at, at)
    return picked


def check_repeated(count: int, parts: Iterable[bytes]) -> None:
    """Limit the reply size of a draw with replacement (a negative ``count``), as in ``SRANDMEMBER key -5``.

    Raise CommandError if the drawn byte strings, ``parts``, total more than REPEATED_BYTES_MAX bytes.
    """
    if count < 0 and sum(map(len, parts)) > REPEATED_BYTES_MAX:
        raise LimitError("value is out of range")
