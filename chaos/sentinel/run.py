"""A run against Redis or Valkey: the workloads and nemeses that apply, its clients, and what its results state."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final

from chaos.clients import RedisPyClient
from chaos.history import Operation
from chaos.run import results
from chaos.run.nemeses import Nemesis
from chaos.run.runner import Plan, ProgressCallback, Run
from chaos.sentinel.client import SentinelClient
from chaos.sentinel.config import Deployment
from chaos.sentinel.target import ABILITIES, RedisTarget
from chaos.workloads import Workload
from raftkv.admin.connection import ReplyError
from raftkv.errors import ConfigError


def _fail_over(target: RedisTarget, _rng: Random) -> Iterator[str]:
    old = target.leader()
    target.fail_over(old)
    yield f"SENTINEL FAILOVER from {target.names[old]}"


def _rewrite_logs(target: RedisTarget, _rng: Random) -> Iterator[str]:
    for node in target.present:
        with suppress(ReplyError):  # a rewrite is already in progress
            target.execute(node, "BGREWRITEAOF")
    yield "BGREWRITEAOF on all"


_COUNTERPARTS: Final[dict[str, Any]] = {"transfer": _fail_over, "snapshots": _rewrite_logs}
"""What Redis does in place of the nemeses that send raftkv's administrative commands."""


def redis_workloads(names: str, selected: Sequence[type[Workload]]) -> list[type[Workload]]:
    """Return those of the workloads selected by ``names`` that Redis can run. Raise ConfigError if one was named that
    it cannot.
    """
    usable = [workload for workload in selected if not (workload.eventual or workload.raftkv_client_only)]
    if names != "all" and (others := [workload.name for workload in selected if workload not in usable]):
        raise ConfigError(
            f"--workload {','.join(others)} tests a feature of raftkv that Redis lacks; use --cluster dev"
        )
    return usable


def redis_nemeses(names: str, selected: Sequence[Nemesis], deployment: Deployment) -> list[Nemesis]:
    """Return those of the nemeses selected by ``names`` that apply to Redis. Raise ConfigError if one was named that
    does not.
    """
    usable = [item for item in selected if item.needs in ABILITIES and (deployment.sentinel or item.name != "transfer")]
    for name in filter(None, names.split(",")):
        if name not in {"all", "none"} and not any(f"{item.name}-".startswith(f"{name}-") for item in usable):
            remedy = "--nodes 3" if name == "transfer" else "--cluster dev"
            raise ConfigError(f"--nemesis {name} is not supported for this {deployment.product}; use {remedy}")
    return [
        replace(item, begin=contextmanager(_COUNTERPARTS[item.name])) if item.needs == "commands" else item
        for item in usable
    ]


class RedisRun(Run):
    """All clients use redis-py, and find the primary through Sentinel if there is one."""

    def __init__(self, plan: Plan, target: RedisTarget, progress: ProgressCallback) -> None:
        super().__init__(plan, target, progress)
        self._deployment = target.deployment
        self.load.prefix, self.load.only_client = "", RedisPyClient
        if target.sentinels:
            self.load.addresses = target.sentinel_addresses
            self.load.only_client = partial(SentinelClient, wait_replicas=target.deployment.wait_replicas)

    @property
    def _checks_failover(self) -> bool:
        return False  # all clients connect to the primary

    def _more_results(self, _operations: Sequence[Operation], _ended: float) -> dict[str, Any]:
        deployment = self._deployment
        server = f"{deployment.product} {deployment.version}{' with Sentinel' if deployment.sentinel else ''}"
        cluster = {"kind": deployment.kind, "server": server, "nodes": list(self.target.names)}
        return {
            "cluster": cluster | {"settings": deployment.settings},
            "versions": {deployment.product.lower(): deployment.version} | results.versions(),
        }
