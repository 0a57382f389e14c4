"""A cursor of SSCAN was a position in the set, so a scan missed members if another value replaced the key."""

from raftkv.commands import costs, hash_scan, sets
from raftkv.commands.registry import Context
from raftkv.commands.traits import ExecutedCommand
from raftkv.fast import IndexedSet
from raftkv.legacy import replaces


@replaces(hash_scan.scan_set_page)
def _scan_backwards(ctx: Context, members: IndexedSet, cursor: int, count: int) -> tuple[int, list[bytes]]:
    """The positions below the cursor were unvisited. A removal moves only the last member, so none could escape."""
    ctx.require_elements(min(count, len(members)), of=(members,))
    end = min(cursor, len(members)) if cursor else len(members)
    start = max(0, end - count)
    return start, members.slice(start, end)[::-1]


@replaces(sets._sscan_cost)
def _sscan_cost(run: ExecutedCommand) -> int:
    return 500 + min(costs.integer_option(run.argv, b"COUNT", 10), run.size_before) * 20
