"""The progress of a rolling upgrade: a run that starts on another release and ends on this one."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from chaos.cluster import wait_until
from chaos.run.targets import LocalCluster
from raftkv.versions import LATEST


class RollingUpgrade:
    """Says when the next member of ``shards`` is due, and checks the outcome. Without shards, nothing is ever due."""

    def __init__(self, shards: Sequence[LocalCluster]) -> None:
        self._shards = shards
        self._members = self.remaining
        self._before = min((shard.cluster_version() for shard in shards), default=LATEST)

    @property
    def remaining(self) -> int:
        """The number of members that still run the other release."""
        return sum(len(shard.on_other) for shard in self._shards)

    def is_due(self, elapsed_s: float, run_s: float) -> bool:
        """Return whether to upgrade another member, so that the steps are spread evenly over a run of ``run_s``."""
        return self.remaining > 0 and (self._members - self.remaining) * run_s <= elapsed_s * self._members

    def check(self) -> dict[str, Any]:
        """Wait for the cluster version of the healed cluster, and return the verdict and the note of the check."""
        if self.remaining:
            return {"verdict": "unknown", "note": f"the run ended before {self.remaining} members were upgraded"}
        for shard in self._shards:
            try:
                wait_until(partial(_is_latest, shard), f"cluster version {LATEST}", shard.timeout_s)
            except AssertionError as error:
                return {"verdict": "unknown", "note": f"{shard.names[0]} and its peers: {error}"}
        if self._before == LATEST:
            return {"verdict": "ok", "note": f"both releases have cluster version {LATEST}"}
        return {"verdict": "ok", "note": f"the cluster version rose from {self._before} to {LATEST}"}


def _is_latest(shard: LocalCluster) -> bool:
    return shard.cluster_version() == LATEST
