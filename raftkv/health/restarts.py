"""The rule for restart permits, which tools share with the leader."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from raftkv.health.member import KINDS, is_healthy


def restart_refusal(node_id: str, voters: Collection[str], running: Mapping[str, str], *, is_growing: bool) -> str:
    """Return why the running member ``node_id`` must not restart now, or an empty string if it may.

    ``running`` maps each member that responds to the kind of its most serious problem, or to an empty string.
    ``is_growing`` says that more voters are expected.
    """
    # Replicas fill their disks together, and a larger disk may need a restart. They still store the log meanwhile.
    excused = "disk_full" if running.get(node_id) == "disk_full" else ""
    healthy = {name for name, kind in running.items() if is_healthy(kind) or kind == excused}
    others = [voter for voter in voters if voter != node_id]
    missing = [voter for voter in others if voter not in healthy]
    if 2 * (len(others) - len(missing)) > len(voters):
        return ""
    if behind := [name for name in missing if running.get(name, "lagging") == "lagging"]:
        return f"the other voters would have no quorum, because these are down or behind: {', '.join(behind)}"
    if missing:
        causes = "; ".join(f"{name} is unhealthy: {KINDS[running[name]].summary}" for name in missing)
        return f"the other voters would have no healthy quorum, because {causes}"
    # One or two voters lose their quorum in every restart, so waiting helps only if a third is on its way.
    return "the other voters would have no quorum until another member has been promoted" if is_growing else ""
