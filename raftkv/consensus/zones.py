"""Finds the zones that a Raft group cannot lose without losing its quorum."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping


def zone_warning(zones: Mapping[str, str]) -> str:
    """Return why losing one zone would or may lose the quorum, or an empty string.

    ``zones`` maps each voter to its zone, which is empty if unknown. Such a voter may be in any zone. A group without
    any zone gets no warning.
    """
    sizes = Counter(filter(None, zones.values()))
    if not sizes:
        return ""
    tolerated = (len(zones) - 1) // 2
    if critical := sorted(zone for zone, size in sizes.items() if size > tolerated):
        left, quorum = len(zones) - min(sizes[zone] for zone in critical), len(zones) - tolerated
        return (
            f"losing zone {' or '.join(critical)} would lose the quorum ({left} of {len(zones)} voters left, {quorum} "
            "needed); place fewer than half of the voters in each zone"
        )
    unknown = sorted(voter for voter, zone in zones.items() if not zone)
    if max(sizes.values()) + len(unknown) > tolerated:
        return (
            f"losing one zone may lose the quorum: no zone is known for {', '.join(unknown)}; set zone on every voter"
        )
    return ""
