"""All scenarios, by name."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from chaos.matrix.archives import ArchiveScenario
from chaos.matrix.cells import Scenario
from chaos.matrix.directories import DirectoryScenario, MoveScenario, SetAsideScenario
from chaos.matrix.eventual import EventualScenario
from chaos.matrix.eventual_archives import EventualArchiveScenario
from chaos.matrix.logs import FullDiskScenario, LogScenario
from chaos.matrix.loss_markers import LossMarkerScenario
from chaos.matrix.manifests import ManifestScenario
from chaos.matrix.nodes import FollowerScenario, SingleNodeScenario
from chaos.matrix.schedules import ScheduleScenario
from chaos.matrix.stores import SnapshotStoreScenario, StateRepairScenario

SCENARIOS: Final[Mapping[str, Callable[[], Scenario]]] = MappingProxyType(
    {
        "log": LogScenario,
        "full disk": FullDiskScenario,
        "unsynced": LossMarkerScenario,
        "snapshots": SnapshotStoreScenario,
        "state repair": StateRepairScenario,
        "eventual": EventualScenario,
        "archive": ArchiveScenario,
        "eventual archive": EventualArchiveScenario,
        "manifest": ManifestScenario,
        "schedule": ScheduleScenario,
        "directory": DirectoryScenario,
        "move": MoveScenario,
        "set aside": SetAsideScenario,
        "node": SingleNodeScenario,
        "follower": FollowerScenario,
    }
)
