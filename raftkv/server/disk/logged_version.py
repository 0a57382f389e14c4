"""Infers the cluster version of a data directory written by release 412f4ba, whose snapshots do not record it.

The version is first inferred from the features that the snapshot's data uses. That can be too low, because a bitmap
looks like any string and a geospatial index like any sorted set. So the versions of the entries still in the log are
checked too.
"""

from __future__ import annotations

from persistence.snapshots import SnapshotMeta
from persistence.wal import Log
from raftkv.consensus.journal import REGULAR
from raftkv.versions import V3


def version_at(snapshot: SnapshotMeta, implied: int, log: Log) -> int:
    """Return the cluster version as of ``snapshot``, for a snapshot that does not record it.

    ``implied`` is the version inferred from the snapshot's content. ``log`` may still hold entries from before the
    snapshot. If one of them has a higher version, that version is returned instead.
    """
    if implied >= V3 or log.term_at(snapshot.index) != snapshot.term:  # a different term means a different history
        return implied
    version = implied
    for payload, index, _ in log.beginning_with(REGULAR, log.first_index):
        if index > snapshot.index or version >= V3:
            break
        version = max(version, payload[1])
    return version
