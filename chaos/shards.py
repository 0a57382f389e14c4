"""Runs a real sharded cluster on this machine: one :class:`chaos.cluster.Cluster` per shard.

Shards are identified by their index in :attr:`ShardedCluster.shards`. The cluster numbers its shards in the order in
which they are added, so index and number agree as long as spares are added in order.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Final

from chaos.cluster import Cluster, DeadlineError, wait_until
from raftkv.admin.connection import Connection
from raftkv.admin.shards import Json, is_running, slots_of
from raftkv.admin.topology import LOOPBACK, free_layout, in_shard
from raftkv.errors import RaftKVError
from raftkv.store.slots import SLOTS, key_slot

PLAN_WITHIN_S: Final = 120.0


class ShardedCluster:
    """Shards of ``nodes`` local processes each. ``settings`` are server settings that apply to every node.

    ``ports`` returns the given number of free ports, none twice. With ``proxy``, every node opens a proxy port.
    """

    def __init__(
        self,
        directory: Path,
        nodes: int = 1,
        *,
        ports: Callable[[int], list[int]],
        proxy: bool = False,
        **settings: object,
    ) -> None:
        self.shards: list[Cluster] = []
        self.proxy_ports: list[list[int]] = []
        """The proxy port of each node, by shard."""
        self._directory = directory
        self._nodes = nodes
        self._ports = ports
        self._proxy = proxy
        self._settings = settings

    def __getitem__(self, shard: int) -> Cluster:
        return self.shards[shard]

    @property
    def addresses(self) -> list[str]:
        """The client addresses of all nodes of all shards."""
        return [address for shard in self.shards for address in shard.addresses]

    # ------------------------------------------------------------------ processes
    def start(self, shards: int, spares: int = 0) -> None:
        """Start ``shards`` shards and spread the slots over them, and start ``spares`` more without adding them.

        Shards that were prepared beforehand count towards these numbers.
        """
        while len(self.shards) < shards + spares:
            self.prepare()
        for shard in self.shards:
            shard.start_all()
        for shard in self.shards:
            shard.wait_founded()
        for index in range(1, shards):
            self.add(index)

    def prepare(self, spare_nodes: int = 0) -> Cluster:
        """Lay out one more shard without starting it, so that its arguments or patches can be set."""
        nodes = self._nodes + spare_nodes
        members = free_layout(nodes, self._directory, among=self._ports(3 * nodes))
        shard = Cluster(in_shard(members, len(self.shards)), spare_nodes, **self._settings)
        self.shards.append(shard)
        self.proxy_ports.append(self._ports(nodes) if self._proxy else [])
        for node, port in enumerate(self.proxy_ports[-1]):
            shard.extra_env[node] = {"RAFTKV_PROXY_LISTEN": f"{LOOPBACK}:{port}"}
        return shard

    def heal(self) -> None:
        """Resume paused nodes, restart stopped ones, and wait until all serve requests."""
        for shard in self.shards:
            for node in sorted(shard.paused):
                shard.resume(node)
            shard.start_all()
        for shard in self.shards:
            shard.wait_ready()

    def close(self) -> None:
        for shard in self.shards:
            shard.close()

    def connect(self, shard: int = 0) -> Connection:
        """Open a connection to the leader of a shard."""
        return self[shard].connect(self[shard].leader())

    def connect_proxy(self, shard: int = 0, node: int = 0) -> Connection:
        """Open a connection to the proxy port of a node."""
        connection = Connection(LOOPBACK, self.proxy_ports[shard][node], timeout_s=10.0)
        connection.handshake(password=self[shard].password)
        return connection

    # ------------------------------------------------------------- administration
    def admin(self, *words: str | int, via: int = 0) -> Json:
        """Send ``RAFT.SHARDS words`` to shard ``via`` and return the JSON reply. Raises ReplyError if it is refused."""
        with self[via].connect(self[via].leader(), timeout_s=30.0) as connection:
            reply = connection.request("RAFT.SHARDS", *words)
        assert isinstance(reply, bytes), reply
        return dict(json.loads(reply))

    def status(self, via: int = 0) -> Json:
        return self.admin("STATUS", via=via)

    def add(self, shard: int, *flags: str, wait: bool = True) -> Json:
        """Add a spare shard and return the plan. Like the other changes, it waits for the plan unless told not to."""
        member = self[shard].members[0]
        cluster_id = wait_until(lambda: self[shard].status(self[shard].running[0]), "the id of the cluster")["cluster"]
        return self._change(("ADD", cluster_id, member.node_id, f"{LOOPBACK}:{member.peer_port}", *flags), wait)

    def remove(self, shard: int, *flags: str, wait: bool = True) -> Json:
        return self._change(("REMOVE", shard, *flags), wait)

    def move(self, first: int, last: int, shard: int, *flags: str, wait: bool = True) -> Json:
        return self._change(("MOVE", first, last, shard, *flags), wait)

    def move_key(self, key: str | bytes, shard: int, *flags: str, wait: bool = True) -> Json:
        """Move the slot of ``key`` to ``shard``."""
        return self.move(slot_of(key), slot_of(key), shard, *flags, wait=wait)

    def rebalance(self, *flags: str, wait: bool = True) -> Json:
        return self._change(("REBALANCE", *flags), wait)

    def _change(self, words: tuple[str | int, ...], wait: bool) -> Json:
        plan = self.admin(*words)
        if wait and "DRYRUN" not in words:
            status = self.wait_idle()
            assert not status["last_error"], f"the plan failed: {status['last_error']}"
        return plan

    def wait_idle(self, within_s: float = PLAN_WITHIN_S) -> Json:
        """Wait until no plan is running and no move is open, and return the status."""
        last: Json = {}

        def idle() -> bool:
            try:
                last.update(self.status())
            except (OSError, RaftKVError):
                return False
            return not is_running(last) and not last["moves"]

        try:
            wait_until(idle, "the plan is finished", within_s)
        except DeadlineError as error:
            raise DeadlineError(f"{error}; last status: {last}") from None
        return last

    # ------------------------------------------------------------------ ownership
    def owner(self, key: str | bytes) -> int:
        """Return the shard that owns the slot of ``key``, according to shard 0."""
        slot = slot_of(key)
        return next(int(shard["number"]) for shard in self.status()["shards"] if slot in slots_of(shard["ranges"]))

    def key_in(self, shard: int, prefix: str = "key") -> str:
        """Return a key that begins with ``prefix`` and belongs to ``shard``."""
        slots = _owned(self.status(), shard)
        assert slots, f"shard {shard} owns no slots"
        return next(key for number in range(100 * SLOTS) if slot_of(key := f"{prefix}{number}") in slots)

    def claims(self) -> dict[int, set[int]]:
        """Return the slots that each shard claims for itself, by shard number. Only these claims are authoritative."""
        listed = {shard["cluster_id"]: shard["number"] for shard in self.status()["shards"]}
        claims = {}
        for index, shard in enumerate(self.shards):
            number = listed.get((shard.status(shard.running[0]) or {}).get("cluster")) if shard.running else None
            if number is not None:
                claims[number] = _owned(self.status(index), number)
        return claims

    def assert_one_owner_per_slot(self) -> list[int]:
        """Assert that exactly one shard claims each slot, and return the owner of each. No plan may be running."""
        return sole_owners(self.claims())


def sole_owners(claims: dict[int, set[int]]) -> list[int]:
    """Return the owner of each slot. Raises AssertionError if a slot has none or several."""
    owners = [[shard for shard, slots in claims.items() if slot in slots] for slot in range(SLOTS)]
    if wrong := [slot for slot, found in enumerate(owners) if len(found) != 1]:
        raise AssertionError(
            f"{len(wrong)} slots do not have exactly one owner; slot {wrong[0]} is claimed by shards {owners[wrong[0]]}"
        )
    return [found[0] for found in owners]


def slot_of(key: str | bytes) -> int:
    return key_slot(key.encode() if isinstance(key, str) else key)


def _owned(status: Json, number: int) -> set[int]:
    return slots_of(next(shard["ranges"] for shard in status["shards"] if shard["number"] == number))
