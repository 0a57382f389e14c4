"""Infers the cluster version of a data directory written by release 412f4ba.

That release's snapshots imply a version only through their content, in which a bitmap or geospatial index looks like
any string or sorted set. The entries still in the log supply the rest.
"""

from __future__ import annotations

from persistence.snapshots import SnapshotMeta
from persistence.wal import Log
from raftkv.consensus.journal import REGULAR
from raftkv.versions import V3


def version_at(snapshot: SnapshotMeta, implied: int, log: Log) -> int:
    """Return the cluster version as of ``snapshot``, for a snapshot that does not record it.

    ``implied`` is the version inferred from the snapshot's content. It is raised if an entry that the snapshot covers
    is still in ``log`` and has a higher version.
    """
    if implied >= V3 or log.term_at(snapshot.index) != snapshot.term:  # a different term means a different history
        return implied
    version = implied
    for payload, index, _ in log.beginning_with(REGULAR, log.first_index):
        if index > snapshot.index or version >= V3:
            break
        version = max(version, payload[1])
    return version
