"""The write path: turns client writes into log entries, on the leader or by forwarding to it."""

from raftkv.server.writes.calls import CALL_MARK, EVENTUAL_MARK, PeerCalls
from raftkv.server.writes.cluster_version import ClusterVersion, version_barrier
from raftkv.server.writes.digests import DigestProposer
from raftkv.server.writes.forwarding import Forwarder
from raftkv.server.writes.leader_time import JUMP_MS, LeaderTime
from raftkv.server.writes.lineage import Lineage
from raftkv.server.writes.member_drain import DRAIN_HOLD_S, MemberDrain
from raftkv.server.writes.proposer import Governor, Preface, Proposer
from raftkv.server.writes.screening import RETURNING_WRITES
from raftkv.server.writes.script_window import OVERLOADED
from raftkv.server.writes.sent_replies import SentReplies
from raftkv.server.writes.ticking import Ticker

__all__ = [
    "CALL_MARK",
    "DRAIN_HOLD_S",
    "EVENTUAL_MARK",
    "JUMP_MS",
    "OVERLOADED",
    "RETURNING_WRITES",
    "ClusterVersion",
    "DigestProposer",
    "Forwarder",
    "Governor",
    "LeaderTime",
    "Lineage",
    "MemberDrain",
    "PeerCalls",
    "Preface",
    "Proposer",
    "SentReplies",
    "Ticker",
    "version_barrier",
]
