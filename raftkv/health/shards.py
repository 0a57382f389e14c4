"""Derives the health of a sharded cluster from that of its shards."""

from __future__ import annotations

from typing import Final

from raftkv.health.cluster import UNAVAILABLE, Fields, Health

IN_DOUBT_SHOWN: Final = 5
"""How many transactions are listed for each shard."""


def assess_shards(status: Fields) -> Health:
    """Assess a reply to RAFT.SHARDS STATUS. The cluster is unavailable if writes to some slots cannot succeed."""
    outages: list[str] = []
    problems: list[str] = []
    for shard in status["shards"]:
        name = f"shard {shard['number']}"
        if shard["state"] == "retired":
            continue
        is_unavailable = shard.get("health") == UNAVAILABLE
        if shard["error"] or not shard["leader"]:
            is_unavailable, reasons = True, [f"{name} is unavailable: {shard['error'] or 'it has no leader'}"]
        else:
            reasons = [f"{name}: {reason}" for reason in shard.get("reasons", ())]
            down = [member["node_id"] for member in shard["members"] if not member["reachable"]]
            if down and not reasons:  # the leaders of older releases give no reasons
                reasons = [f"{name}: {', '.join(down)} cannot be reached"]
        (outages if is_unavailable and shard["slots"] else problems).extend(reasons)
        problems += [f"{name}: {_in_doubt_text(item)}" for item in shard.get("in_doubt", ())[:IN_DOUBT_SHOWN]]
    reported = {shard["error"] for shard in status["shards"]}
    return Health(outages, problems + [error for error in status["errors"] if error not in reported])


def _in_doubt_text(item: Fields) -> str:
    locked = ", ".join(item["keys"]) or f"{item['slots']:,} slot{'s' * (item['slots'] != 1)}"
    age_s = item["age_ms"] / 1000
    return f"transaction {item['id']} has locked {locked} for {age_s:.0f} s, and waits for shard {item['decider']}"
