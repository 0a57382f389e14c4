"""Builds the reply to ``RAFT.SHARDS STATUS`` by asking every shard, so it works on any node and without shard 0."""

from __future__ import annotations

from collections import Counter
from typing import Any, TypeAlias

from msgspec.structs import asdict

from raftkv.errors import RaftKVError
from raftkv.machine.shards.directory import Directory
from raftkv.machine.shards.slot_map import SlotMap
from raftkv.server.shards.gossip import Gossip
from raftkv.server.shards.messages import Description, ShardReport
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.sizes import total_size
from raftkv.server.shards.tasks import gather
from raftkv.server.shards.view import ClusterView, ShardView
from raftkv.store.slots import SLOTS

Json: TypeAlias = dict[str, Any]


async def cluster_status(replica: Replica, view: ClusterView, gossip: Gossip) -> Json:
    if replica.state.number is None:
        return _unsharded(replica)
    answers: dict[int, Description | RaftKVError] = {}
    # Shard 0's answer may list shards that this node did not know.
    while numbers := [shard.number for shard in view.shards() if shard.number not in answers]:
        answers.update(zip(numbers, await gather(replica.call_later, map(gossip.describe, numbers)), strict=True))
    directory, ranges = view.directory, view.ranges()
    reports = [answer.report for answer in answers.values() if isinstance(answer, Description)]
    shards = []
    for shard in filter(None, (view.shard(listed.number) for listed in directory.shards)):
        slots = [[item.first, item.last] for item in ranges if item.shard == shard.number]
        shards.append(_shard(shard, slots, answers.get(shard.number)))
    errors = [error for report in reports for error in report.errors]
    errors += [shard["error"] for shard in shards if shard["error"] and shard["state"] in ("active", "draining")]
    errors += _duplicate_ids(view.shards())
    return {
        "sharded": True,
        "shard": replica.state.number,
        "revision": directory.revision,
        "shards": shards,
        "plan": _plan(directory, reports, SlotMap(ranges)),
        "moves": [
            {"source": report.status.number}
            | {name: getattr(move, name) for name in ("target", "first", "last", "phase")}
            for report in reports
            if (move := report.move) is not None
        ],
        "error": errors[0] if errors else None,
        "errors": errors,
        "last_error": next((report.last_error for report in reports if report.last_error), None),
    }


def _unsharded(replica: Replica) -> Json:
    status = replica.status()
    shard = _shard(ShardView(0, "active", status.cluster_id, status.leader_id, status.members), [[0, SLOTS - 1]], None)
    shard["keys"], shard["bytes"] = total_size(replica.machine.keyspace)
    quiet: Json = {"plan": None, "moves": [], "error": None, "errors": [], "last_error": None}
    return {"sharded": False, "shard": 0, "revision": 0, "shards": [shard]} | quiet


def _shard(shard: ShardView, slots: list[list[int]], answer: Description | RaftKVError | None) -> Json:
    description = answer if isinstance(answer, Description) else None
    return {
        "number": shard.number,
        "state": shard.state,
        "cluster_id": shard.cluster_id,
        "leader": shard.leader if shard.leader and shard.state != "retired" else None,
        "members": [asdict(member) for member in shard.members],
        "slots": slots,
        "keys": description.keys if description else 0,
        "bytes": description.bytes if description else 0,
        "sessions": description.report.sessions if description else 0,
        "error": answer.message if isinstance(answer, RaftKVError) else None,
    }


def _plan(directory: Directory, reports: list[ShardReport], owners: SlotMap) -> Json | None:
    """Describe the plan, which counts as finished only once every shard that answers accepts flushes again."""
    draining = {shard.number for shard in directory.shards if shard.state == "draining"}
    settling = any(
        report.rebalancing or (report.status.number in draining and (report.ranges or not report.sessions))
        for report in reports
    )
    if not (directory.is_busy or settling):
        return None
    if directory.cancelled or not directory.is_busy:
        phase = "cancelling" if directory.cancelled else "finishing"
    else:
        phase = "moving" if directory.running else "preparing"
    return {
        "phase": phase,
        "force": directory.force,
        "transfers": [asdict(item) for item in directory.plan],
        "slots": sum(item.last + 1 - item.first for item in directory.plan),
        "slots_done": sum(owners.owners[item.first : item.last + 1].count(item.target) for item in directory.plan),
    }


def _duplicate_ids(shards: list[ShardView]) -> list[str]:
    counts = Counter(member.node_id for shard in shards for member in shard.members)
    return [
        f"several shards have a node '{node_id}', which cluster clients cannot tell apart; replace one of them"
        for node_id, count in counts.items()
        if count > 1
    ]
