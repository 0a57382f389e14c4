"""The cluster on which :mod:`chaos.fuzz.resources` runs: one node, one Raft group, or shards behind a proxy port."""

from __future__ import annotations

from typing import Final, NamedTuple

from chaos.cluster import LOG_LINES_SHOWN, Cluster
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK
from raftkv.protocol.typed import Value

TIMEOUT_S: Final = 180.0


class Fingerprint(NamedTuple):
    """What each shard holds."""

    keys: list[Value]
    digests: list[str] | None
    """None while history has keys left to record, because that changes the digest in the background."""


class Target:
    """The shards of a cluster. A single one is not sharded."""

    def __init__(self, cluster: ShardedCluster, shards: int, patch: Patch) -> None:
        """Lay out the shards of an empty ``cluster``, whose nodes will all apply ``patch``."""
        self.cluster = cluster
        self.refusals = 0
        """The number of refusals after which the data was compared."""
        for _ in range(shards):
            shard = cluster.prepare()
            shard.patches = dict.fromkeys(range(len(shard.members)), patch)
            shard.probe_timeout_s = TIMEOUT_S

    @property
    def pids(self) -> list[int]:
        return [pid for shard in self.cluster.shards for pid in shard.pids if pid is not None]

    def logs(self, lines: int = LOG_LINES_SHOWN) -> str:
        return "\n".join(shard.log(node, lines) for shard in self.cluster.shards for node in range(len(shard.members)))

    def start(self) -> None:
        self.cluster.start(len(self.cluster.shards))

    def restart(self) -> None:
        """Kill all nodes at once, and wait until they serve again."""
        for shard in self.cluster.shards:
            shard.kill(*shard.running)
        for shard in self.cluster.shards:
            shard.start_all()
        for shard in self.cluster.shards:
            shard.wait_ready(TIMEOUT_S)

    def connect(self) -> Connection:
        """Connect by the longest route: to a proxy port, or else to a follower if there is one."""
        first, *others = self.cluster.shards
        if others:
            return Connection(LOOPBACK, self.cluster.proxy_ports[0][0], timeout_s=TIMEOUT_S)
        return first.connect(first.follower() if len(first.members) > 1 else 0, TIMEOUT_S)

    def records_baseline(self) -> bool:
        return any(rule[b"state"] == b"baseline" for rule in self._history_rules())

    def fingerprint(self) -> Fingerprint:
        """Wait until the replicas of each shard agree, and return what they hold."""
        with self.connect() as connection:
            connection.request("DEL", "absent")  # follows the writes of a client that was disconnected
            connection.request("DBSIZE")  # waits for the transactions across shards
        keys = [_ask(shard, "DBSIZE") for shard in self.cluster.shards]
        is_quiet = all(rule[b"state"] in {b"recording", b"overflow"} for rule in self._history_rules())
        digests = [shard.wait_converged(TIMEOUT_S) for shard in self.cluster.shards]
        return Fingerprint(keys, digests if is_quiet else None)

    def has_fingerprint(self, expected: Fingerprint) -> bool:
        """Return whether the data is unchanged."""
        found = self.fingerprint()
        return found.keys == expected.keys and expected.digests in (None, found.digests)

    def _history_rules(self) -> list[dict[Value, Value]]:
        replies = [_ask(shard, "HISTORY.INFO") for shard in self.cluster.shards]
        rules = [rule for reply in replies if isinstance(reply, list) for rule in reply if isinstance(rule, list)]
        return [dict(zip(rule[::2], rule[1::2], strict=True)) for rule in rules]


def _ask(shard: Cluster, command: str) -> Value:
    with shard.connect(shard.leader(TIMEOUT_S), TIMEOUT_S) as connection:
        return connection.request(command)
