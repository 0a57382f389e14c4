"""Stand-ins for the pending requests of clients."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

from raftkv.protocol.decoder import ReplyParser, ResponseError
from raftkv.protocol.encoder import encode_commands


def shared_request(rows, proto=2, room=1 << 20):
    """Return what the runner needs of a shared batch. Each row is a list of commands."""
    return SimpleNamespace(
        rows=[*map(encode_commands, rows)],
        sizes=[*map(len, rows)],
        is_shared=True,
        parsed=None,
        counts=Counter(argv[0].upper() for row in rows for argv in row),
        group=None,
        database=0,
        proto=proto,
        max_reply_bytes=room,
    )


def values_of(results):
    """Decode the replies to a request of one row. Errors are the original objects, and OK is a ``str``."""
    (result,) = results
    if type(result) is list:
        return result
    errors = {str(error): error for _, error in getattr(result, "errors", ())}
    replies = ReplyParser().feed(getattr(result, "replies", result))
    return [
        errors[str(reply)] if isinstance(reply, ResponseError) else "OK" if reply == b"OK" else reply
        for reply in replies
    ]
