"""A lock refused a blocking pop like any other command."""

from raftkv.commands.registry import Context
from raftkv.legacy import replaces
from raftkv.machine.blocked_clients import BlockedClients, BlockedCommand


@replaces(BlockedClients._waits_for_lock)
def _is_refused(_clients: BlockedClients, _context: Context, _blocked: BlockedCommand) -> bool:
    return False
