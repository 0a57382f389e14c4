"""Formats the replies of ``RAFT.SHARDS`` as text, and derives a verdict from the status. No I/O."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

from raftkv.admin.shards import Json, is_removed, is_running
from raftkv.cli import tables
from raftkv.health import assess_shards

BAR_WIDTH: Final = 20
RANGES_SHOWN: Final = 4
TRANSFERS_SHOWN: Final = 40
SPANS_SHOWN: Final = 20
SPANS_ADVICE: Final = (
    "They get slower on the proxy port and in the Python client, and the client port refuses them. To avoid that, first "
    "run raftkv shards place --prefix PREFIX 0, with one --prefix for each prefix of a line."
)
PAUSED: Final = "autopilot is paused, so that it does not undo your {}; to resume: raftkv shards autopilot on"
NOT_SHARDED: Final = "not sharded: one Raft group owns all slots. To add a shard: raftkv shards add HOST:PORT"


def status_text(status: Json) -> str:
    """Format the output of ``raftkv shards status``."""
    notes = [*rule_lines(status), *(removal_advice(shard) for shard in status["shards"] if is_removed(shard))]
    notes += [
        f"database {item['database']} is eventual, on {'all shards' if item['spread'] else 'shard 0'}"
        for item in status.get("eventual", ())  # older nodes report none
    ]
    if not status["enabled"]:
        return "\n".join([NOT_SHARDED, *notes])
    notes += autopilot_lines(status)
    health = assess_shards(status)
    verdict, reasons = health.verdict, health.reasons
    serving = [shard for shard in status["shards"] if not is_removed(shard)]
    first, *rest = reasons or [_count(len(serving), "shard") + ", all members are up"]
    lines = [f"{verdict}: {first}", *(f"  {reason}" for reason in rest)]
    # Older nodes report no zones.
    lines += [
        f"warning: shard {shard['number']}: {shard['zone_warning']}" for shard in serving if shard.get("zone_warning")
    ]
    if is_running(status):
        lines.append(f"rebalancing: {progress_text(status | {'errors': []})}")
    columns = ("shard", "state", "leader", "clients", "members up", "keys", "memory", "slots", "ranges")
    table = tables.table(columns, map(_shard_row, status["shards"]), {"members up", "keys", "memory", "slots"})
    return "\n".join([*map(printable, lines), "", table, *([""] if notes else []), *notes])


def rule_lines(status: Json) -> list[str]:
    """Describe each placement rule."""
    lines = []
    for rule in status.get("placed", ()):  # older nodes report none
        names = [*map("prefix '{}'".format, rule["prefixes"]), *map("database {}".format, rule["databases"])]
        lines.append(printable(f"placed on shard {rule['shard']}, in slot {rule['slot']}: {', '.join(names)}"))
    return lines


def autopilot_lines(status: Json) -> list[str]:
    """Describe automatic balancing and its last plans, unless it is off."""
    if not (state := status.get("autopilot")):
        return []
    lines = [f"autopilot moves at most {size(state['bytes_max'])} every {state['interval_s']} s"]
    lines += [f"  last reading: {state['verdict'] or 'unknown'}"]
    lines = [PAUSED.format(state["paused_by"])] if state["paused_by"] else lines
    for plan in reversed(state["plans"]):
        routes = ", ".join(f"{source} -> {target}" for source, target in plan["routes"])
        lines.append(
            f"  {datetime.fromtimestamp(plan['time_ms'] // 1000, UTC):%F %T} UTC: {_count(plan['slots'], 'slot')} "
            f"({size(plan['bytes'])}), shard {routes}, {plan['reason']}{', cancelled' if plan['cancelled'] else ''}"
        )
    return [*map(printable, lines)]


def _shard_row(shard: Json) -> list[str]:
    if shard["state"] == "retired":
        return [str(shard["number"]), shard["state"]]
    members = shard["members"]
    leader = next((member for member in members if member["node_id"] == shard["leader"]), None)
    ranges = [slot_range(*pair) for pair in shard["ranges"]]
    known = leader is not None and not shard["error"]
    return [
        str(shard["number"]),
        shard["state"],
        (shard["leader"] or "none") + (f" ({leader['zone']})" if leader and leader.get("zone") else ""),
        leader["client_address"] if leader else "",
        f"{sum(member['reachable'] for member in members)} of {len(members)}",
        f"{shard['keys']:,}" if known else "?",
        size(shard["bytes"]) if known else "?",
        f"{shard['slots']:,}",
        " ".join(ranges[:RANGES_SHOWN]) + (f" and {more} more" if (more := len(ranges) - RANGES_SHOWN) > 0 else ""),
    ]


def removal_advice(shard: Json) -> str:
    """Say whether the nodes of a removed shard are still needed."""
    if shard["state"] != "retired":
        return (
            f"shard {shard['number']} is removed and owns no slots. Keep its nodes running until it is retired, which "
            f"happens when its client sessions ({shard['sessions']:,} now) have expired."
        )
    return (
        f"shard {shard['number']} is retired. Its nodes can be stopped and their data deleted. Start them again only "
        "with shard_only = yes, or they accept writes from clients that still have their addresses."
    )


def plan_text(plan: Json) -> str:
    """Format the reply to a change: the transfers, their total, and any warnings."""
    transfers = plan["plan"]
    warnings = [printable(f"warning: {warning}") for warning in plan["warnings"]]
    if not transfers:
        return "\n".join(["no slots need to move", *warnings])
    rows = (
        [
            slot_range(item["first"], item["last"]),
            str(item["source"]),
            str(item["target"]),
            f"{item['keys']:,}",
            size(item["bytes"]),
        ]
        for item in transfers[:TRANSFERS_SHOWN]
    )
    columns = ("slots", "from shard", "to shard", "keys", "memory")
    lines = [tables.table(columns, rows, columns[1:])]
    if len(transfers) > TRANSFERS_SHOWN:
        lines.append(f" and {len(transfers) - TRANSFERS_SHOWN} more; --json lists all")
    total = f"{_count(plan['slots'], 'slot')} with about {_count(plan['keys'], 'key')} ({size(plan['bytes'])})"
    return "\n".join([*lines, "", f"{total} {'would' if plan['dry_run'] else 'will'} move", *warnings])


def spans_text(plan: Json) -> str:
    """Format the requests that would span shards. Only the plan of a first ``add`` has them."""
    spans = plan["spanning"]
    lines = ["no request with keys in several slots was observed"]
    if spans:
        rows = (
            [
                str(item["database"]),
                " ".join(map(ascii, item["prefixes"])),
                ", ".join(item["kinds"]),
                f"{item['samples']:,}",
            ]
            for item in spans[:SPANS_SHOWN]
        )
        lines = [
            "these requests have keys in several slots, and would span shards:",
            tables.table(("database", "key prefixes", "requests", "samples"), rows, {"database", "samples"}),
            *([f" and {more} more; --json lists them"] if (more := len(spans) - SPANS_SHOWN) > 0 else []),
            SPANS_ADVICE,
        ]
    if missing := plan["nodes_missing"]:
        lines.append(printable(f"the traffic of {', '.join(missing)} is unknown: no answer, or analytics are off"))
    return "\n".join(["", *lines])


def progress_text(status: Json) -> str:
    """Format the progress of the running plan as one line. An obstacle replaces the bar, to fit on a terminal."""
    moved, total = status["progress"]["slots_moved"], status["progress"]["slots_total"]
    share = moved / total if total else 1.0
    if status["errors"]:
        return printable(f"{int(share * 100)}%, " * bool(total) + f"waiting: {status['errors'][0]}")
    bar = ("#" * int(share * BAR_WIDTH)).ljust(BAR_WIDTH, ".")
    moves = ", ".join(f"{move['source']} -> {move['target']}" for move in status["moves"])
    doing = f"shard {moves}" if moves else status["phase"]
    return f"[{bar}] {int(share * 100):3}%  {moved:,} of {_count(total, 'slot')}  {doing}" if total else doing


def slot_range(first: int, last: int) -> str:
    return str(first) if first == last else f"{first}-{last}"


def size(count: float) -> str:
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 1024:
            return f"{count:.0f} B" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} TiB"


def printable(text: str) -> str:
    """Adapt a server's message: name subcommands instead of commands, and escape what a terminal would interpret."""
    text = text.replace("RAFT.SHARDS REBALANCE FORCE", "--force").replace("RAFT.SHARDS CANCEL", "raftkv shards cancel")
    return text if text.isprintable() else ascii(text)[1:-1]


def _count(number: int, what: str) -> str:
    return f"{number:,} {what}" + ("" if number == 1 else "s")
