"""If the replies of a part were too large, all its commands got the same definite error."""

from raftkv.errors import CommandError
from raftkv.legacy import replaces
from raftkv.machine.shards import transactions
from raftkv.protocol.replies import Reply


@replaces(transactions._without_large_replies)
def _without_any_reply(_context: object, _part: object, replies: list[Reply]) -> list[Reply]:
    lost = f"the command was applied, but its replies from one shard exceed {transactions.REPLY_BYTES_MAX} bytes"
    return [CommandError(f"{lost}; use fewer keys at once")] * len(replies)
