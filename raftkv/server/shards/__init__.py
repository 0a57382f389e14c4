"""Sharding at run time: what a node knows about the other shards, and how slots move between them.

service         ``node.shards``, the interface for the rest of the server
transport       carries calls over tunnels
control         connects the parts below, none of which does I/O, so the simulator runs them too
view, gossip    the members, leaders and slots of all shards, and how they spread
rpc, messages   calls between shards
identity        checks that this node is in the shard that a caller expects
replacement     lets a survivor take the place of a shard that has lost its quorum
administration  checks and plans an operator's changes, with ``planner`` and ``sizes``
autopilot       starts plans by itself, as ``balancing`` decides from ``sizes`` and ``load``
coordinator     takes a plan through its stages
mover           moves slots, once ``clocks`` has compared the times of both shards
eventual_moves  the part that the members play when slots with eventual keys move
eventual_databases  creates and spreads eventual databases
transactions    two-phase commit across slots and shards
spreading       spreads the leaders over the hosts
status          ``RAFT.SHARDS STATUS``
statistics      the figures for INFO and the metrics
replica, tasks  what is passed in, and the coroutines on top of it
"""

from raftkv.server.shards.control import ELECTION_S, ShardControl
from raftkv.server.shards.identity import ShardIdentity
from raftkv.server.shards.messages import (
    DESCRIBE,
    POLL,
    Add,
    Cancel,
    Change,
    Cursor,
    MakeEventual,
    Method,
    MoveSlots,
    Place,
    Plan,
    Rebalance,
    Remove,
    SetAutopilot,
    Unplace,
)
from raftkv.server.shards.replica import GroupStatus, MemberView, Memory, Replica
from raftkv.server.shards.rpc import is_unsupported
from raftkv.server.shards.service import Shards, ShardService
from raftkv.server.shards.statistics import ShardStatistics
from raftkv.server.shards.tasks import Done, Signal, Steps, Task, gather
from raftkv.server.shards.transactions import delegation, groups, optimistic_reads, reads
from raftkv.server.shards.transactions.completion import Completion
from raftkv.server.shards.transactions.coordinator import TransactionCoordinator
from raftkv.server.shards.transactions.messages import SUBMIT
from raftkv.server.shards.transactions.probes import Finding
from raftkv.server.shards.transactions.recovery import PATIENCE_MS, Recovery
from raftkv.server.shards.transactions.request import Caller, Pop, Transaction, Watch
from raftkv.server.shards.transactions.single_keys import WORDS_PER_KEY, merge_by_key
from raftkv.server.shards.transactions.values import SMALL_BYTES_MAX
from raftkv.server.shards.transport import SERVICE
from raftkv.server.shards.view import ShardView

__all__ = [
    "DESCRIBE",
    "ELECTION_S",
    "PATIENCE_MS",
    "POLL",
    "SERVICE",
    "SMALL_BYTES_MAX",
    "SUBMIT",
    "WORDS_PER_KEY",
    "Add",
    "Caller",
    "Cancel",
    "Change",
    "Completion",
    "Cursor",
    "Done",
    "Finding",
    "GroupStatus",
    "MakeEventual",
    "MemberView",
    "Memory",
    "Method",
    "MoveSlots",
    "Place",
    "Plan",
    "Pop",
    "Rebalance",
    "Recovery",
    "Remove",
    "Replica",
    "SetAutopilot",
    "ShardControl",
    "ShardIdentity",
    "ShardService",
    "ShardStatistics",
    "ShardView",
    "Shards",
    "Signal",
    "Steps",
    "Task",
    "Transaction",
    "TransactionCoordinator",
    "Unplace",
    "Watch",
    "delegation",
    "gather",
    "groups",
    "is_unsupported",
    "merge_by_key",
    "optimistic_reads",
    "reads",
]
