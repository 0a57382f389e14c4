"""A Core for unit tests of single guards: a real log on an in-memory disk, with a fake engine, clock and network."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

from chaos.disk import Disk
from persistence.wal import Log, LogOptions
from raftkv.consensus.core import Core, Timing
from raftkv.consensus.durability import DurabilityGuard

TIMING = Timing(heartbeat_s=1 / 16, election_min_s=0.5, election_max_s=0.75, request_s=5.0)
"""Exactly representable in binary, so that a test can set the clock exactly to a deadline."""
OPTIONS = LogOptions(segment_bytes=1 << 20, cache_bytes=1 << 20, preallocate=False)
WALL_MS = 1_700_000_000_000


class Recorded:
    """Stands in for a table of the engine, and reports each assignment."""

    def __init__(self, record):
        self._record = record

    def __getitem__(self, _peer):
        return 0

    def __setitem__(self, peer, value):
        self._record(peer, value)


class FakeCore:
    """The member ``n1``. ``sent`` records outgoing messages, and ``delivered`` the messages passed to the engine."""

    def __init__(self, peers=("n2", "n3"), *, term=1, leads=True):
        self.now = 128.0
        self.sent = []
        self.refuses = set()
        """Peers to which nothing can be sent."""
        self.delivered = []
        self.heard, self.counted = [], []
        """The peers recorded for check-quorum, and the (peer, index) match updates, since the lists were last
        cleared.
        """
        self.log = Log.open("data/log", OPTIONS, memory())
        self.core = Core("n1", tuple(peers), TIMING, self.log, None, self, lambda: self.now, lambda: WALL_MS, Random(1))
        self.core.engine = SimpleNamespace(
            is_held=False,
            noop_index=0,
            last_response=Recorded(lambda peer, _now: self.heard.append(peer)),
            match_index=Recorded(lambda peer, index: self.counted.append((peer, index))),
            nodes={peer: peer for peer in ("n1", *peers)},
        )
        self.change_term(term, leads=leads)
        self.core.transport = SimpleNamespace(deliver=lambda peer, message: self.delivered.append((peer, message)))
        self.durability = DurabilityGuard(self.core)

    def send(self, peer, message):
        if peer in self.refuses:
            return False
        self.sent.append((peer, message))
        return True

    def take(self, peer=None):
        """Remove and return the messages sent since the last call (only those to ``peer``, if given), in order."""
        taken = [(to, message) for to, message in self.sent if peer in {None, to}]
        self.sent = [item for item in self.sent if item not in taken]
        return [message for _, message in taken] if peer else taken

    def write(self, *terms, size=10, durable=True):
        """Append entries of these terms."""
        for term in terms:
            self.log.append(self.log.last_index + 1, term, b"x" * size)
        if durable:
            self.log.sync()

    def commit(self, index, *, applied=None):
        self.core.committed, self.core.applied = index, index if applied is None else applied

    def change_term(self, term, *, leads, leader=""):
        core = self.core
        core.term, core.is_leader = term, leads
        core.engine.is_leader, core.engine.leader_id = leads, "n1" if leads else leader


def memory():
    """Return an in-memory disk."""
    disk = Disk(Random(1))
    disk.make_dir("data")
    return disk
