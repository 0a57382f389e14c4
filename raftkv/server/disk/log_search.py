"""What the archiver reads from a node's log: terms, timestamps, and whether an archive ends in the same history."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from persistence.archive import WriterState, payload_digest
from raftkv.machine.batch import timestamp_of

REGULAR: Final = 0
"""The first byte of a state machine entry. Only these entries have a timestamp."""
SEARCHED_MAX: Final = 64
"""How many entries are read in search of a timestamp."""


class Log(Protocol):
    """The node's log, accessed only from the event loop thread."""

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    def entries(self, low: int, count: int) -> Sequence[tuple[bytes, int, int]]: ...
    def term_at(self, index: int) -> int | None: ...


def last_up_to_term(log: Log, term: int, applied: int) -> int:
    """Return the last applied entry whose term is at most ``term``, or 0 if the log no longer has one."""
    indexes = range(log.first_index, applied + 1)
    count = bisect_right(indexes, term, key=lambda index: log.term_at(index) or 0)
    return indexes[count - 1] if count else 0


def stamp_after(log: Log, index: int, applied: int) -> int | None:
    """Return the timestamp of the first applied write after entry ``index`` that the log still has."""
    return next(_stamps(log, range(max(index + 1, log.first_index), applied + 1)), None)


def divergence(log: Log, archive: WriterState) -> str:
    """Return how the archive's last entry differs from the log's, or an empty string if it does not, or is gone."""
    index, term = archive.archived.index, log.term_at(archive.archived.index)
    if not index or term is None or not archive.archived.term:
        return ""
    if term != archive.archived.term:
        return f"entry {index} has term {term}, but was archived with term {archive.archived.term}"
    if archive.digest and index > log.first_index and archive.digest != payload_digest(log.entries(index, 1)[0][0]):
        return f"entry {index} was archived with other content"
    # The archive has the highest timestamp so far. Unlike the content, it is known for bases and encrypted files.
    earlier = range(index, log.first_index - 1, -1)
    found = next((stamp for stamp in _stamps(log, earlier) if stamp >= archive.stamp_ms), None)
    may_be_gone = log.first_index > 1 and len(earlier) <= SEARCHED_MAX
    if found == archive.stamp_ms or (found is None and (may_be_gone or not any(_stamps(log, earlier)))):
        return ""
    return f"entry {index} was archived with another timestamp"


def _stamps(log: Log, indexes: range) -> Iterator[int]:
    for index in indexes[:SEARCHED_MAX]:
        for payload, _, _ in log.entries(index, 1):
            if payload[0] == REGULAR:
                yield timestamp_of(payload)
