"""The three-way comparison of a key's base with its state in the branch and in the parent."""

from __future__ import annotations

from typing import Final, NamedTuple

from raftkv.branches.fingerprints import KeptFingerprint, fingerprint, is_same
from raftkv.branches.table import BranchHeader
from raftkv.store.keyspace import Keyspace
from raftkv.store.sizes import freeing_work

ADDED: Final = b"added"
CHANGED: Final = b"changed"
DELETED: Final = b"deleted"
WORK_MAX: Final = 20_000
"""The most work that one command spends on comparing keys. It affects how the log replays."""


class Change(NamedTuple):
    """What a branch has done to a key."""

    kind: bytes
    is_conflict: bool
    """Whether the parent has changed the key in another way, or may have."""


class Comparison:
    """Compares the keys of a branch and its parent, during one command.

    No cold value is read, unless its base is a hash of which some fields have expired.
    """

    def __init__(self, keyspace: Keyspace, header: BranchHeader) -> None:
        self._keyspace = keyspace
        self.branch, self.parent = keyspace.databases[header.database], keyspace.databases[header.parent]

    def work(self, key: bytes) -> int:
        """Return the cost of comparing a key, which is 1 if its values are small. It is the same on every replica."""
        values = self.branch.stored(key), self.parent.stored(key)
        return 1 + sum([freeing_work(value) - 1 for value in values if value is not None])

    def change(self, key: bytes, kept: KeptFingerprint | None) -> Change | None:
        """Return the change to a key whose base is ``kept``, or None if there is none or the parent has made it too."""
        keyspace, branch, parent = self._keyspace, self.branch, self.parent
        base = None if kept is None else kept.current(keyspace)
        theirs = fingerprint(keyspace, branch.stored(key), branch.expiries.get(key), kept)
        if base is None and theirs is None and branch.stored(key) is not None:
            return None  # it has expired like its base, and only awaits removal
        # Once the base has expired, a side that lacks the data may have deleted or changed it before. So it is a
        # conflict if the other side still has it.
        is_outlived = kept is not None and (
            kept.is_outlived(keyspace, branch, key) or kept.is_outlived(keyspace, parent, key)
        )
        if is_same(theirs, base) and not is_outlived:
            return None
        ours = fingerprint(keyspace, parent.stored(key), parent.expiries.get(key), kept)
        if is_same(theirs, ours):
            return None
        kind = DELETED if theirs is None else ADDED if base is None else CHANGED
        return Change(kind, is_conflict=is_outlived or not is_same(ours, base))
