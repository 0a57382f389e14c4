"""The rule for restart permits, which tools share with the leader."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from raftkv.health.member import KINDS, is_healthy


def has_recovered(kind: str) -> bool:
    """Return whether a member with this most serious problem has finished its restart, which does not cure all."""
    return is_healthy(kind) or kind in {"disk_full", "digest_conflict"}


def restart_refusal(
    node_id: str,
    voters: Collection[str],
    running: Mapping[str, str],
    *,
    is_growing: bool,
    keeps_data: bool = False,
    broken_links: Collection[tuple[str, str]] = (),
) -> str:
    """Return why the running member ``node_id`` must not restart now, or an empty string if it may.

    ``running`` maps each member that responds to the kind of its most serious problem, or to an empty string.
    ``is_growing`` says that more voters are expected, and ``keeps_data`` that the member returns with its disk.
    """
    own = running.get(node_id)
    if keeps_data and own == "disputed_copy":
        # It would forget that its digest is no evidence, and could help to outvote the last correct replica.
        return KINDS["disputed_copy"].summary
    # Members have these two problems together, still store the log, and may need a restart for a larger disk or an
    # upgrade. During a conflict, however, any disk may hold the only correct state.
    excused = {"disk_full": own == "disk_full", "digest_conflict": keeps_data}
    others = [voter for voter in voters if voter != node_id]
    healthy = {name for name in others if name in running and (is_healthy(running[name]) or excused.get(running[name]))}
    if 2 * len(healthy) > len(voters):
        broken = [link for link in broken_links if healthy.issuperset(link)]
        if any(2 * (len(healthy) - sum(name in link for link in broken)) > len(voters) for name in healthy):
            return ""
        causes = "; ".join(f"{a} has no link to {b}" for a, b in broken)
        return f"the other voters could not elect a leader, because {causes}"
    missing = [voter for voter in others if voter not in healthy]
    if behind := [name for name in missing if running.get(name, "lagging") == "lagging"]:
        return f"the other voters would have no quorum, because these are down or behind: {', '.join(behind)}"
    if missing:
        causes = "; ".join(f"{name} is unhealthy: {KINDS[running[name]].summary}" for name in missing)
        return f"the other voters would have no healthy quorum, because {causes}"
    # One or two voters lose their quorum in every restart, so waiting helps only if a third is on its way.
    return "the other voters would have no quorum until another member has been promoted" if is_growing else ""
