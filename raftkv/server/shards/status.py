"""Builds the reply to ``RAFT.SHARDS STATUS`` by asking every shard, so it works on any node and without shard 0."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container
from typing import Any, TypeAlias

from msgspec import UNSET, to_builtins
from msgspec.structs import asdict, replace

from raftkv.consensus.zones import zone_warning
from raftkv.errors import RaftKVError
from raftkv.health import UNAVAILABLE, Health
from raftkv.machine.shards.directory import Directory
from raftkv.machine.shards.slot_map import SlotMap, SlotRange
from raftkv.machine.shards.state import Move
from raftkv.server.shards.coordinator import can_unshard
from raftkv.server.shards.gossip import Gossip
from raftkv.server.shards.messages import Description, ShardReport
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.sizes import total_size
from raftkv.server.shards.tasks import gather
from raftkv.server.shards.view import ClusterView, ShardView

Json: TypeAlias = dict[str, Any]


async def cluster_status(
    replica: Replica, view: ClusterView, gossip: Gossip, unreachable: Container[str], own_health: Callable[[], Health]
) -> Json:
    """``unreachable`` is the set in which calls record the nodes that did not answer."""
    if replica.state.directory_number is None:
        return _unsharded(replica, own_health())
    answers: dict[int, Description | RaftKVError] = {}
    # Shard 0's answer may list shards that this node did not know.
    while numbers := [shard.number for shard in view.shards() if shard.number not in answers]:
        answers.update(zip(numbers, await gather(replica.call_later, map(gossip.describe, numbers)), strict=True))
    directory, ranges = view.directory, view.ranges()
    if replica.state.number is None:  # rules then change without the directory
        directory = replace(directory, placement=replica.machine.keyspace.placement.rules, autopilot=UNSET)
    reports = [answer.report for answer in answers.values() if isinstance(answer, Description)]
    shards = [
        _shard(shard, ranges, answers.get(shard.number), unreachable)
        for shard in filter(None, (view.shard(listed.number) for listed in directory.shards))
    ]
    errors = [shard["error"] for shard in shards if shard["error"] and shard["state"] in ("active", "draining")]
    errors += [error for report in reports for error in report.errors]
    errors += _duplicate_ids(view.shards())
    status, head = _status(directory, shards, ranges, reports, errors), answers.get(0)
    if not isinstance(head, Description):
        return status | {"enabled": replica.state.number is not None}
    if status["autopilot"]:
        status["autopilot"]["verdict"] = head.autopilot
    version = head.report.status.cluster_version  # 0 for earlier releases
    if head.is_sharded and len(directory.live_shards) == 1 and version and can_unshard(version):
        return status | {"phase": "finishing"}
    return status | {"enabled": head.is_sharded}


def _unsharded(replica: Replica, health: Health) -> Json:
    status, ranges = replica.status(), replica.state.map.ranges()
    shard = _shard(ShardView(0, "active", status.cluster_id, status.leader_id, status.members), ranges, None, set())
    shard["keys"], shard["bytes"] = total_size(replica.machine.keyspace)
    shard["health"], shard["reasons"] = health.verdict, health.reasons
    return _status(Directory(placement=replica.machine.keyspace.placement.rules), [shard], ranges, [], [])


def _status(
    directory: Directory, shards: list[Json], ranges: list[SlotRange], reports: list[ShardReport], errors: list[str]
) -> Json:
    owners, plan = SlotMap(ranges).owners, directory.plan
    pinned = {shard.number: shard.pinned_leader for shard in directory.shards}
    passed = [report.last_error for report in reports if report.last_error and plan]
    return {
        "enabled": bool(directory.shards),
        "revision": directory.revision,
        "phase": _phase(directory, reports),
        "force": directory.force,
        "autopilot": to_builtins(directory.autopilot) | {"verdict": ""} if directory.autopilot else None,
        "shards": [shard | {"pinned_leader": pinned.get(shard["number"], "")} for shard in shards],
        "placed": [
            {
                "prefixes": [prefix.decode(errors="backslashreplace") for prefix in rule.prefixes],
                "databases": [*rule.databases],
                "slot": rule.slot,
                "shard": owners[rule.slot],
            }
            for rule in directory.placement or ()
        ],
        "eventual": [
            {"database": number, "spread": number in (directory.spread or ())} for number in directory.eventual
        ],
        "plan": [asdict(item) for item in plan],
        "progress": {
            "slots_total": sum(item.last + 1 - item.first for item in plan),
            "slots_moved": sum(owners[item.first : item.last + 1].count(item.target) for item in plan),
        },
        "moves": [_move(report.status.number, report.move) for report in reports if report.move is not None],
        "errors": errors,
        "last_error": next(iter(errors + passed), ""),
    }


def _shard(
    shard: ShardView, ranges: list[SlotRange], answer: Description | RaftKVError | None, unreachable: Container[str]
) -> Json:
    description = answer if isinstance(answer, Description) else None
    if isinstance(answer, RaftKVError):
        members = tuple(replace(member, reachable=member.node_id not in unreachable) for member in shard.members)
        shard = shard._replace(leader="", members=members)
    owned = [[item.first, item.last] for item in ranges if item.shard == shard.number]
    return {
        "number": shard.number,
        "state": shard.state,
        "cluster_id": shard.cluster_id,
        "leader": "" if shard.state == "retired" else shard.leader,
        "members": [asdict(member) for member in shard.members],
        "ranges": owned,
        "slots": sum(last + 1 - first for first, last in owned),
        "keys": description.keys if description else 0,
        "bytes": description.bytes if description else 0,
        "sessions": description.report.sessions if description else 0,
        "in_doubt": [asdict(item) for item in description.in_doubt] if description else [],
        "error": answer.message if isinstance(answer, RaftKVError) else "",
        "health": description.health if description else UNAVAILABLE if answer else "",
        "reasons": description.reasons if description else [],
        "zone_warning": zone_warning({m.node_id: m.zone for m in shard.members if m.voter}) if owned else "",
    }


def _move(source: int, move: Move) -> Json:
    return {"source": source, "target": move.target, "first": move.first, "last": move.last, "phase": move.phase}


def _phase(directory: Directory, reports: list[ShardReport]) -> str:
    """A plan is over once every shard that answers accepts flushes again, and none is about to change its state."""
    if directory.placing is not UNSET or (directory.is_busy and not directory.cancelled):
        return "moving" if directory.running or directory.spreads_keys else "preparing"
    draining = {shard.number for shard in directory.shards if shard.state == "draining"}
    is_settling = any(
        report.rebalancing or (report.status.number in draining and (report.ranges or not report.sessions))
        for report in reports
    )
    return "finishing" if directory.cancelled or is_settling else "idle"


def _duplicate_ids(shards: list[ShardView]) -> list[str]:
    counts = Counter(member.node_id for shard in shards for member in shard.members)
    return [
        f"several shards have a node '{node_id}', which cluster clients cannot tell apart; replace one of them"
        for node_id, count in counts.items()
        if count > 1
    ]
