"""A cursor of SCAN was a slot, so a page held whole slots."""

from raftkv.commands import costs, scan, scan_cursors
from raftkv.commands.registry import Context
from raftkv.commands.traits import ExecutedCommand
from raftkv.legacy import replaces
from raftkv.store.slots import SLOTS


@replaces(scan_cursors.has_inner_cursors)
def _has_inner_cursors(_version: int) -> bool:
    return False


@replaces(scan._walk_slots)
def _walk_slots(ctx: Context, slot: int, count: int) -> tuple[int, list[bytes]]:
    found: list[bytes] = []
    db, visited = ctx.db, 0
    while slot < SLOTS and visited < count:
        if size := len(db.bucket(slot)):
            found += db.keys_in_slot(slot)
            visited += size
        slot += 1
    return slot if slot < SLOTS else 0, found


@replaces(scan._scan_cost)
def _scan_cost(run: ExecutedCommand) -> int:
    if not isinstance(run.reply, list) or not run.db.size:
        return 500
    slots = max((int(run.reply[0]) or SLOTS) - costs.integer_at(run.argv, 1), 0)
    return (
        500 + slots * 30 + min(costs.integer_option(run.argv, b"COUNT", 10) + run.db.size // SLOTS, run.db.size) * 150
    )
