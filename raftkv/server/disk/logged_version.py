"""Recovers the cluster version of a data directory that release 412f4ba wrote.

Its snapshots show a version only through what they hold, and a bitmap or a geospatial index looks like any string or
sorted set. The entries that are still in the log show the rest.
"""

from __future__ import annotations

from persistence.snapshots import SnapshotMeta
from persistence.wal import Log
from raftkv.consensus.journal import REGULAR
from raftkv.versions import V3


def version_at(snapshot: SnapshotMeta, implied: int, log: Log) -> int:
    """The cluster version as of ``snapshot``, whose content implies version ``implied``."""
    if implied >= V3 or log.term_at(snapshot.index) != snapshot.term:  # else these entries are not the snapshot's
        return implied
    version = implied
    for payload, index, _ in log.beginning_with(REGULAR, log.first_index):
        if index > snapshot.index or version >= V3:
            break
        version = max(version, payload[1])
    return version
