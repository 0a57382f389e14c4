"""Turns MGET, MSET, DEL and the like into one command for each key, so that they can be packed with any others."""

from __future__ import annotations

from itertools import islice
from typing import Final

from raftkv.commands.registry import Argv
from raftkv.errors import PartialError
from raftkv.fast import split_replies
from raftkv.protocol.encoder import encode

WORDS_PER_KEY: Final = {b"MGET": 1, b"DEL": 1, b"UNLINK": 1, b"EXISTS": 1, b"TOUCH": 1, b"MSET": 2}
_ONE_ITEM: Final = len(b"*1\r\n")


def _key_count(argv: Argv) -> int:
    """Return into how many commands a call is divided."""
    step = WORDS_PER_KEY.get(argv[0].upper())
    return 1 if step is None or (len(argv) - 1) % step else max((len(argv) - 1) // step, 1)


def by_key(commands: list[Argv]) -> tuple[bytes, int]:
    """Return the encoded commands that together do the same, and their number."""
    pieces: list[Argv] = []
    for argv in commands:
        if (count := _key_count(argv)) == 1:
            pieces.append(argv)
        elif count == len(argv) - 1:
            pieces += [[argv[0], key] for key in argv[1:]]
        else:
            pieces += [[argv[0], *pair] for pair in zip(argv[1::2], argv[2::2], strict=True)]
    return encode(pieces, 2).partition(b"\n")[2], len(pieces)  # a command has the form of an array reply


def merge_by_key(commands: list[Argv], replies: bytes, count: int) -> bytes:
    """Return the replies to ``commands``, given those to the ``count`` commands of :func:`by_key`."""
    each = iter(split_replies(replies, [1] * count) or ())
    return b"".join([_merge([*islice(each, _key_count(argv))]) for argv in commands])


def _merge(replies: list[bytes]) -> bytes:
    if len(replies) == 1 or (least := min(replies))[:1] == (most := max(replies))[:1] == b"+":
        return replies[0]
    if least[:1] == most[:1] == b"*":
        return b"*%d\r\n%b" % (len(replies), b"".join([reply[_ONE_ITEM:] for reply in replies]))
    if least[:1] == most[:1] == b":":
        return b":%d\r\n" % replies.count(b":1\r\n")
    error = next(reply for reply in replies if reply.startswith(b"-"))  # only a command that is aborted gets here
    cause = error[1:-2].decode(errors="replace")
    return (
        error if least == most else encode(PartialError(f"the command ran only in part, so check its keys: {cause}"), 2)
    )
