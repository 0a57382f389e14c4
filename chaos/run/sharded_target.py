"""A sharded cluster under test. Each shard is a :class:`LocalCluster`, so every nemesis can be applied to a shard."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

from chaos.patches import NO_PATCH, Patch
from chaos.run.targets import CONVERGED_WITHIN_S, SPARES, Ability, LocalCluster, Target, local_settings, route_links
from chaos.run.tier_probe import TierProbe
from chaos.shards import ShardedCluster
from chaos.toxiproxy.launch import start_server
from chaos.workloads import EVENTUAL_DATABASE
from raftkv.admin.topology import LOOPBACK, free_ports


class ShardedTarget(Target):
    """Local processes that the run starts. The nodes of all shards are numbered consecutively."""

    kind: str = "dev"

    def __init__(
        self,
        directory: Path,
        shards: int,
        nodes: int,
        wanted: frozenset[Ability],
        rng: Random,
        toxiproxy: str = "",
        patch: Patch = NO_PATCH,
        other: str = "",
        round_trip_ms: int = 0,
    ) -> None:
        """Start the shards and spread the slots over them. For the ``rebalance`` nemesis, the last shard is left out,
        to be added under load. The other arguments are those of :class:`LocalCluster`.
        """
        self.abilities: frozenset[Ability] = wanted | {"processes", "commands"}
        self.user = self.password = ""
        self.cluster = ShardedCluster(directory, nodes, ports=free_ports, proxy=True, **local_settings(wanted))
        self.shards: list[LocalCluster] = []
        self._proxy: subprocess.Popen[bytes] | None = None
        for number in range(shards):
            shard = self.cluster.prepare(SPARES if "members" in wanted else 0)
            files = directory / f"shard{number}"
            self.shards.append(LocalCluster(files, nodes, wanted, rng, patch=patch, other=other, shard=shard))
        self._nodes = [(shard, node) for shard in self.shards for node in range(len(shard.names))]
        self.names: Sequence[str] = [shard.names[node] for shard, node in self._nodes]
        self.tiers: Sequence[TierProbe] = [tier for shard in self.shards for tier in shard.tiers]
        initial = shards - ("shards" in wanted)
        try:
            if "links" in wanted:
                if not toxiproxy:
                    self._proxy, toxiproxy = start_server(directory)
                self.mesh = route_links(toxiproxy, self.shards, round_trip_ms)
                for local in self.shards:  # cluster clients connect to the advertised addresses
                    for node, address in enumerate(local.addresses):
                        local.cluster.extra_env[node]["RAFTKV_ADVERTISE"] = address
            self.cluster.start(initial, shards - initial)
        except BaseException:
            self.close()
            raise
        self.addresses: Sequence[str] = [shard.addresses[node] for shard, node in self._nodes]
        # Until it is added, a shard would serve clients as a separate cluster.
        self.seeds = [address for shard in self.shards[:initial] for address in shard.addresses[:nodes]]
        self.proxies = [f"{LOOPBACK}:{port}" for some in self.cluster.proxy_ports[:initial] for port in some[:nodes]]

    def make_eventual(self) -> None:
        """Create the database of the eventual workloads on all shards. The first ``add`` has to come before that."""
        if not self.cluster.status()["enabled"]:
            self.cluster.add(1)
        self.cluster.admin("EVENTUAL", EVENTUAL_DATABASE)
        self.cluster.wait_idle()
        for shard in self.shards:
            shard.has_eventual_data = True

    @property
    def present(self) -> list[int]:
        running = {shard: shard.present for shard in self.shards}
        return [index for index, (shard, node) in enumerate(self._nodes) if node in running[shard]]

    def leader(self) -> int:
        """Return the leader of shard 0, which coordinates the plans."""
        return self.shards[0].leader()

    def kill(self, *indexes: int) -> None:
        for index in indexes:  # otherwise the later shards would run on while the first one's processes exit
            self.pause(index)
        for shard in self.shards:
            shard.kill(*(self._nodes[index][1] for index in indexes if self._nodes[index][0] is shard))

    def stop(self, node: int) -> None:
        LocalCluster.stop(*self._nodes[node])

    def start(self, node: int) -> None:
        LocalCluster.start(*self._nodes[node])

    def pause(self, node: int) -> None:
        LocalCluster.pause(*self._nodes[node])

    def resume(self, node: int) -> None:
        LocalCluster.resume(*self._nodes[node])

    def cut_power(self) -> None:
        """Simulate a power failure of all shards at the same moment."""
        running = {shard: shard.present for shard in self.shards}
        self.kill(*self.present)
        for shard, nodes in running.items():
            shard.discard_unsynced(nodes)

    def status(self, node: int) -> dict[str, str] | None:
        return LocalCluster.status(*self._nodes[node])

    def execute(self, node: int, *args: str) -> Any:
        return LocalCluster.execute(*self._nodes[node], *args)

    def heal(self) -> None:
        # A shard's time follows a large jump and never goes back. Transactions across shards need equal times.
        ahead_s = max(shard.furthest_jump_s for shard in self.shards)
        for shard in self.shards:
            shard.clock_offset_s = ahead_s
            shard.heal()

    def settle(self) -> None:
        self.cluster.wait_idle(CONVERGED_WITHIN_S)
        for shard in self.shards:
            shard.settle()

    def save_logs(self, folder: Path) -> list[str]:
        return [name for shard in self.shards for name in shard.save_logs(folder)]

    def close(self) -> None:
        self.cluster.close()
        if self.mesh is not None:
            self.mesh.close()
        if self._proxy is not None:
            self._proxy.terminate()
            self._proxy.wait()
