"""The client's view of the shards: their nodes, their sessions, and which of them owns each slot.

The slot map is only a hint. A shard refuses the slots that it does not own, and its redirect corrects the map.
"""

from __future__ import annotations

import threading
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from raftkv.client.nodes import Nodes
from raftkv.client.queueing import Queueing
from raftkv.client.requests import Session
from raftkv.protocol.slots import PlacedPrefixes, slot_function
from raftkv.routing.slots import owner_table

READ_MAP: Final = [b"RAFT.SLOTS"]
"""The command whose reply :meth:`Topology.load` parses."""
REFRESH_S: Final = 0.1
"""The shortest interval between two requests for the map, unless a redirect names an unknown node."""
MAP_AGE_S_MAX: Final = 10.0
"""The age at which a leader check also renews the map. Commands without keys get no redirects that would."""


@dataclass(slots=True, eq=False)
class Shard:
    """One Raft group. An unsharded cluster is shard 0."""

    number: int
    nodes: Nodes
    retired: bool = False
    """Whether the shard was removed. It still answers the retries of its sessions."""
    has_slots: bool = True
    """A shard without slots gets no writes, because a removed shard retires only when its sessions have expired."""
    session: Session | None = None
    opening: Any = None
    """While a session is being opened, the event that is set afterwards."""
    setbacks: int = 0
    """Counts redirects and failed attempts, after which the shard's remaining requests are routed again."""
    queueing: Queueing = field(default_factory=Queueing)


class Topology:
    """The shards that a client knows. Shared by all its operations, and thread-safe."""

    def __init__(self, seeds: Sequence[str], monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self.first = Shard(0, Nodes(seeds, monotonic))
        self.shards = {0: self.first}
        self.home = self.first
        """The shard of the first node that answered, which serves the commands that have no keys."""
        self.seeds = Shard(-1, self.first.nodes)
        """The nodes that were known before the map, whatever their shards."""
        self.sharded = False
        self.is_unsharded_again = False
        self.eventual = False
        """Whether the client's database is eventual."""
        self.is_spread = False
        """Whether its keys are then on the owners of their slots, and not all on shard 0."""
        self.placed: PlacedPrefixes = ()
        """The placement rules of the client's database."""
        self.slot_of = slot_function(self.placed)
        self.orders_pipelines = False
        """Whether the cluster seems to have version 11, with RAFT.PIPELINE and RAFT.KEYSPACE STRICT."""
        self._reports_transactions = False
        self._cluster = b""
        """The id of the sharded cluster, once a node has named it."""
        self._incarnations: dict[int, bytes] = {}
        self._revision = 0
        """The newest revision of the directory since a shard was recovered, which alone changes an incarnation."""
        self._owners = array("H")
        self._shard_at: dict[str, int] = {}
        self.takes_pop_attempts: dict[int, bool] = {}
        """Whether each shard accepts RAFT.KEYSPACE FIRST and RETRY, as far as that is known."""
        self._stale = False
        self._informant: Shard | None = None
        self._refresh_at = 0.0
        self._turn = 0
        self._lock = threading.Lock()

    @property
    def seems_unsharded(self) -> bool:
        """Whether one group is believed to serve all keys, without checking their slots."""
        return not self.sharded or self.is_unsharded_again

    @property
    def has_map(self) -> bool:
        """Whether the slots of a sharded cluster are known."""
        return bool(self._owners)

    @property
    def has_current_map(self) -> bool:
        """Whether they are known, and nothing has called them into question."""
        return not self._stale and bool(self._owners)

    @property
    def has_transactions(self) -> bool:
        """Whether the shards are known to have cluster version 10. Release 0.2.0 shows that only by their incarnations."""
        return self._reports_transactions or all(shard.number in self._incarnations for shard in self.active())

    def owner(self, slot: int) -> Shard:
        """Return the shard that is believed to own ``slot``."""
        return self.shards[self._owners[slot]] if self._owners else self.first

    def active(self) -> list[Shard]:
        """Return the shards that are not retired."""
        return [shard for shard in self.shards.values() if not shard.retired]

    def addresses(self) -> list[str]:
        """Return the seeds, followed by the other known nodes."""
        return [address for shard in (self.seeds, *self.active()) for address in shard.nodes.known]

    def shard_at(self, address: str) -> Shard | None:
        """Return the shard of a node, or None if it is not in the map."""
        if not self.sharded:
            return self.first
        return self.shards.get(self._shard_at.get(address, -1)) if self._owners else None

    def after_fork(self) -> Topology:
        """Return a view without sessions or held locks that expects the same cluster."""
        fresh = Topology(self.addresses(), self._monotonic)
        fresh.sharded, fresh._cluster, fresh._revision = self.sharded, self._cluster, self._revision
        fresh._incarnations, fresh._shard_at = dict(self._incarnations), dict(self._shard_at)
        return fresh

    def verify(self, address: str, status: Any) -> str:
        """Return why a node with this RAFT.STATUS must not be used, or an empty string.

        A restore gives the cluster a new id. The client follows it there only on the word of shard 0, because any other
        shard may have been removed and added to another cluster.
        """
        if not isinstance(status, dict):
            return f"did not say which shard it is in ({status})" if self.sharded else ""
        if b"shard" not in status:
            return "is not in a shard" if self.sharded else ""
        number, cluster = status[b"shard"], status.get(b"sharded_cluster", self._cluster)  # older releases omit it
        if cluster != self._cluster:
            if self._cluster and not number == self._shard_at.get(address) == 0:
                return "is in another sharded cluster"
            self._cluster, self._incarnations, self._revision, self._stale = cluster, {}, 0, True
        if self._incarnations.get(number) not in {None, status.get(b"incarnation", b"")}:
            self.doubt()  # the other shards know whether it was recovered
            return f"is in another incarnation of shard {number}"
        return ""

    def learn(self, address: str, status: Any) -> str:
        """Update the view from a node's RAFT.STATUS. Return why that node has halted, or an empty string."""
        if isinstance(status, dict) and b"shard" in status:
            self._shard_at[address], self.sharded = status[b"shard"], True
            self.takes_pop_attempts[status[b"shard"]] = bool(status.get(b"pop_attempts"))
        shard = self.shard_at(address)
        if shard is not None:
            if self._monotonic() > self._refresh_at + MAP_AGE_S_MAX:
                self._stale = True
            return shard.nodes.learn(address, status)
        self._stale = True
        halted = self.seeds.nodes.learn(address, status)
        if not halted:
            self.seeds.nodes.set_leader(address)  # it has just answered, so ask it for the map
        return halted

    def load(self, address: str, reply: dict[bytes, Any]) -> None:
        """Adopt the map that the node at ``address`` has sent."""
        owners = owner_table(reply[b"slots"])
        numbers = set(owners)
        with self._lock:
            if (revision := reply.get(b"recovered", 0)) > self._revision:
                self._revision, self._incarnations = revision, dict(reply[b"incarnations"])
            self._incarnations = dict(reply.get(b"incarnations", ())) | self._incarnations
            shards, is_first = dict(self.shards), not self._owners
            for number, retired, leader, members in reply[b"shards"]:
                addresses = [member.decode() for member in members]
                self._shard_at.update(dict.fromkeys(addresses, number))
                nodes = Nodes(addresses or self.seeds.nodes.known, self._monotonic)
                if leader:
                    nodes.set_leader(leader.decode())
                shard = shards.setdefault(number, Shard(number, nodes))
                if is_first or not set(addresses) <= set(shard.nodes.known):
                    shard.nodes = nodes
                shard.retired, shard.has_slots = shard.retired or bool(retired), number in numbers
            self.shards, self.is_spread = shards, bool(reply.get(b"spread"))
            self.eventual = self.is_spread or bool(reply[b"eventual"])
            if (placed := tuple(map(tuple, reply.get(b"placed", ())))) != self.placed:
                self.placed, self.slot_of = placed, slot_function(placed)
            self.orders_pipelines = bool(reply.get(b"orders_pipelines"))
            self._reports_transactions = bool(reply.get(b"transactions"))
            self.is_unsharded_again = not reply.get(b"sharded", 1)
            if is_first:
                self._stale = False
                self.home = shards.get(reply[b"shard"], self.first)
                if self.eventual and (self.is_spread or self.home is self.first) and address:
                    self.home.nodes.set_leader(address)  # any node accepts writes, so stay there
            if self.home.retired:
                self.home = self.first
            if shards.keys() >= numbers:
                self._owners = owners
            self._refresh_at = self._monotonic() + REFRESH_S

    def redirected(self, by: Shard, slot: int, address: str) -> None:
        """Record that shard ``by`` has named the node at ``address`` as the owner of ``slot``."""
        target = self.shard_at(address)
        if target is None:
            self.doubt(by, urgent=True)
            return
        self._owners[slot] = target.number
        if target is by or target.nodes.leader is None:
            target.nodes.set_leader(address)
        if target is not by:
            self.doubt(by)  # slots move in ranges

    def doubt(self, informant: Shard | None = None, *, urgent: bool = False) -> None:
        """Ask for the map again before the next request, from ``informant`` or else from the shards in turn."""
        self._stale, self._informant = True, informant
        if urgent:
            self._refresh_at = 0.0

    def start_refresh(self) -> Shard | None:
        """Return the shard that the caller should now ask for the map, or None if no refresh is due."""
        if not self._owners:
            return self.seeds
        if not self._stale or self._monotonic() < self._refresh_at:
            return None
        with self._lock:
            informant, self._informant, self._stale = self._informant, None, False
            self._turn += 1
            sources = [shard for shard in self.active() if shard.nodes.leader] or [*self.active(), self.seeds]
            return informant or sources[self._turn % len(sources)]
