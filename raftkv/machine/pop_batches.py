"""Pop batches: the blocking commands of many clients, run together for as long as none has to wait.

A batch has one *row* for each client, which is a blocking command or a pipeline that includes some. A row stops at the
first command that would wait, and the client's node submits that command again by itself. So no command of a batch is
ever queued at a key. None overtakes a queued command either, because a key that can serve its queue has already done so.

The rows and their replies are replicated as one record, which :mod:`raftkv.machine.blocked_clients` treats like the
record of one client. The commands that put elements back are derived from the replies, in the rare case that they are
needed.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from itertools import chain, repeat
from typing import Final, TypeAlias

import msgspec

from raftkv.commands.blocking import parse_timeout
from raftkv.commands.registry import TABLE, Argv, Command, Context
from raftkv.errors import CommandError
from raftkv.machine.runner import Runner
from raftkv.machine.shards.guard import SlotError
from raftkv.protocol.decoder import ReplyParser, ResponseError
from raftkv.protocol.encoder import encode, encode_command, encode_commands
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.protocol.sizes import exceeds
from raftkv.store.database.fast_path import FAST_REPLY_BYTES_MAX

ROWS_MAX: Final = 1024
REPLY_BYTES_MAX: Final = 4 << 20
"""Every replica keeps the replies, so a batch runs no further command once they have this many bytes."""
_FAST_BYTES_MAX: Final = 2 * FAST_REPLY_BYTES_MAX
"""A bound on the replies of one call of the fast path."""
_SCALAR_FORMS: Final = {b"BLPOP": b"LPOP", b"BRPOP": b"RPOP", b"blpop": b"LPOP", b"brpop": b"RPOP"}
"""The blocking commands whose non-blocking form has a fast path."""
_SHORT_NAMES: Final = b"LPUSH RPUSH XADD ZADD ZREM SADD SREM HSET HDEL INCR INCRBY EXPIRE PEXPIRE"
_SHORT_WRITES: Final = frozenset((_SHORT_NAMES + b" " + _SHORT_NAMES.lower()).split())
"""Writes that often accompany pops and have a fast path. Their replies are too short to count against the limit, so
changing this set changes where a row stops, and needs a new cluster version.
"""

EqualRows: TypeAlias = tuple[list[Argv], int]
"""The commands of consecutive equal rows, and the number of those rows. The workers of a queue all send the same."""


class Outcome(msgspec.Struct, array_like=True):
    """What the rows of a batch did."""

    replies: list[bytes]
    """The RESP replies of each row."""
    stopped: dict[int, int]
    """For each row that did not finish, the number of commands that ran."""
    dropped: list[int]
    """The rows whose pops have been undone, because their replies will not be delivered, or all rows once their branch
    is gone.
    """


decode_rows: Final = msgspec.msgpack.Decoder(list[EqualRows]).decode
decode_outcome: Final = msgspec.msgpack.Decoder(Outcome).decode


def run_batch(runner: Runner, context: Context, rows: Sequence[EqualRows], proto: int, room: int) -> Outcome:
    """Run a batch until its replies have ``room`` bytes, and encode them in RESP version ``proto``."""
    outcome = Outcome([], {}, [])
    room = min(room, REPLY_BYTES_MAX)
    for commands, count in rows:
        popped = _pop_on_fast_path(runner, context, commands[0], count, room) if len(commands) == 1 else []
        outcome.replies += popped
        room -= sum(map(len, popped))
        for _ in range(count - len(popped)):
            replies = _run_row(runner, context, commands, proto, room)
            if len(replies) < len(commands):
                outcome.stopped[len(outcome.replies)] = len(replies)
            outcome.replies.append(b"".join(replies))
            room -= len(outcome.replies[-1])
    return outcome


def _run_row(runner: Runner, context: Context, commands: Sequence[Argv], proto: int, room: int) -> list[bytes]:
    """Run commands until one must wait, belongs to another shard or lacks room for its reply. Return the replies."""
    replies: list[bytes] = []
    while (at := len(replies)) < len(commands) and room > 0:
        if len(commands) > 1 and (done := _run_on_fast_path(runner, context, commands, at, proto)):
            replies += done
            room -= len(done[-1]) if commands[len(replies) - 1][0] in _SCALAR_FORMS else 0
            continue
        argv = commands[at]
        reply = runner.run_one(context, argv)
        if isinstance(reply, CommandError):
            if reply.code == SlotError.code:
                break
            replies.append(encode(reply, proto))
            continue
        command = _command_of(argv)
        if command.blocking is not None and (reply is None or reply is NIL_ARRAY):
            break
        if not command.write and exceeds((reply,), room):
            break
        replies.append(encode(reply, proto))
        if argv[0] not in _SHORT_WRITES:
            room -= len(replies[-1])
    return replies


def _run_on_fast_path(runner: Runner, context: Context, commands: Sequence[Argv], at: int, proto: int) -> list[bytes]:
    """Run the short writes from ``commands[at]`` on, and a pop of one list that follows them, as far as the fast path
    can. Return their replies, without that of a pop that found nothing.
    """
    end = at
    while end < len(commands) and commands[end][0] in _SHORT_WRITES:
        end += 1
    plain = [*commands[at:end]]
    if end < len(commands) and len(argv := commands[end]) == 3 and (name := _scalar_form(argv)) is not None:
        plain.append([name, argv[1]])
    found = runner.run_scalars(context, encode_commands(plain), plain) if plain else []
    if len(found) > end - at and (item := found.pop()) is not None:
        found.append([plain[-1][1], item])
    return [encode(reply, proto) for reply in found]


def _pop_on_fast_path(runner: Runner, context: Context, argv: Argv, count: int, room: int) -> list[bytes]:
    """Run ``argv`` up to ``count`` times as LPOP or RPOP, and return the replies that :func:`_run_row` would give."""
    replies: list[bytes] = []
    if (name := _scalar_form(argv)) is None:
        return replies
    if len(argv) > 3 and (runner.guard is not None or context.keyspace.write_gate is not None):
        return replies  # these check all keys of a command, not only the one that serves it
    for key in argv[1:-1]:
        plain, left = [name, key], count - len(replies)
        head = b"*2\r\n$%d\r\n%b\r\n" % (len(key), key)
        if room <= left * len(head) + _FAST_BYTES_MAX:  # the batch may have to stop at one of these rows
            break
        found = runner.run_scalars(context, encode_command(plain) * left, [plain] * left)
        served = [b"%b$%d\r\n%b\r\n" % (head, len(item), item) for item in found if item is not None]
        replies += served
        if len(served) == len(found):  # all rows are served, or the fast path has declined
            break
        room -= sum(map(len, served))
    return replies


def _scalar_form(argv: Argv) -> bytes | None:
    """Return the name of the non-blocking form of a valid BLPOP or BRPOP, otherwise None."""
    name = _SCALAR_FORMS.get(argv[0])
    if name is None or len(argv) < 3:
        return None
    try:
        parse_timeout(argv[-1])
    except CommandError:
        return None
    return name


def undo_steps(rows: Sequence[EqualRows], outcome: Outcome, wanted: Container[int]) -> Iterator[list[Argv]]:
    """Yield the commands that undo each pop in the ``wanted`` rows, oldest pop first."""
    dropped = set(outcome.dropped)
    for row, commands in enumerate(chain.from_iterable(repeat(*equal) for equal in rows)):
        if row in wanted and row not in dropped:
            for argv, reply in zip(commands, ReplyParser().feed(outcome.replies[row]), strict=False):
                if not isinstance(reply, ResponseError) and (blocking := _command_of(argv).blocking) is not None:
                    yield blocking.undo(argv, reply)


def _command_of(argv: Argv) -> Command:
    return TABLE.get(argv[0]) or TABLE[argv[0].upper()]
