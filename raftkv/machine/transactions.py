"""Applies MULTI/EXEC transactions."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from itertools import repeat
from operator import itemgetter
from typing import TYPE_CHECKING, Final, Protocol, cast

from raftkv.commands import atomicity
from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Context
from raftkv.commands.request_memory import ELEMENT_BYTES, new_budget
from raftkv.commands.slots import data_command
from raftkv.commands.unlocked_reads import UNLOCKED_GROUPS, UnlockedReads
from raftkv.errors import CommandError, OutOfMemoryError, RefusedError
from raftkv.fast import parse
from raftkv.machine.batch import Group, WatchedKey
from raftkv.machine.packed import count_in, is_packed, names_in, writes_in
from raftkv.machine.results import is_too_long_to_keep
from raftkv.machine.runner import SCALAR_COMMANDS, Runner, reply_too_large
from raftkv.machine.watches import Watches
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import NIL_ARRAY, OK, Raw, Reply
from raftkv.protocol.sizes import SMALL, exceeds
from raftkv.protocol.string_pool import StringPool
from raftkv.rules import versioned
from raftkv.store.database.fast_path import FAST_REPLY_BYTES_MAX
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import OWNED, SLOTS
from raftkv.versions import ALL_OR_NOTHING_TRANSACTIONS, LOGGED_PUBLISH

if TYPE_CHECKING:
    from raftkv.fast.plain import Buffer

DISCARDED: Final = "Transaction discarded because of: "
"""The start of the message of EXECABORT. The error that caused it follows."""
ALL_OR_NOTHING: Final = b"RAFT.ALLORNOTHING"
"""Follows the writes of a transaction whose AFTER hooks wait for its last write, such as a plugin call. It has no
reply, and clients cannot send it.
"""
PLAIN_COMMANDS: Final = SCALAR_COMMANDS - {*b"XADD APPEND LPOP RPOP xadd append lpop rpop".split()}
"""Common commands that meet no limit of raftkv's own. A test calls each to check this. With APPEND, each
GET of a transaction could return another copy of a long string, and a pop with a count needs memory.
"""
_WITHOUT_VALUES: Final = PLAIN_COMMANDS - {*b"GET GETDEL GETEX HGET get getdel getex hget".split()}
_ENCODED_AGAIN_BYTES_MAX: Final = 64 * 1024
"""Up to this size of a transaction, common commands take the fast path even after others, and are copied for that."""
_FAST_BYTES_MAX: Final = 2 * FAST_REPLY_BYTES_MAX
"""More than the replies of one run of the fast path."""
_ALL_OWNED: Final = bytearray([OWNED]) * SLOTS
_NAME: Final = itemgetter(0)


class Host(Protocol):
    """The parts of the state machine that a transaction uses."""

    keyspace: Keyspace
    runner: Runner
    watches: Watches


def as_all_or_nothing(writes: Sequence[Argv], version: int) -> list[Argv]:
    """Return a transaction's commands with :data:`ALL_OR_NOTHING`, if they need it and the cluster accepts it."""
    return [*writes, [ALL_OR_NOTHING]] if len(writes) > 1 and version in ALL_OR_NOTHING_TRANSACTIONS else [*writes]


def run_transaction(
    host: Host, context: Context, group: Group, commands: Sequence[Argv], reply_bytes_max: int = 0
) -> Reply:
    """Run ``commands`` atomically, and return their replies. Return a nil array if a key that ``group`` watches has
    changed, or an error if the transaction is refused; nothing has changed in either case. It is also refused if its
    replies exceed ``reply_bytes_max``, if that is given.
    """
    all_or_nothing = (
        len(commands) > 1 and commands[-1][0] == ALL_OR_NOTHING and context.version in ALL_OR_NOTHING_TRANSACTIONS
    )
    if all_or_nothing:
        commands = commands[:-1]
    runner = host.runner
    stepper = runner.stepper
    if stepper is not None and (skipped := stepper.admit(commands)) is not None:
        return skipped
    if runner.guard is not None:
        try:
            runner.guard.check_transaction(context, commands, (watched.key for watched in group.watches))
        except CommandError as error:
            return error
    growth = runner.growth
    if growth.ceiling is not None and growth.grown > growth.ceiling:
        growth.admit(context, commands)
    if (refusal := admit_transaction(host, context, commands, group.watches, all_or_nothing)) is not None:
        return refusal
    replies = run_admitted(host, context, commands, group.data, all_or_nothing, reply_bytes_max)
    if growth.ceiling is not None and growth.grown > growth.ceiling:
        growth.settle(context, commands)
    if runner.serve_blocked is not None:
        runner.serve_blocked(context)
    return replies


@versioned
def admit_transaction(
    host: Host, _context: Context, commands: Sequence[Argv], watches: Sequence[WatchedKey], _all_or_nothing: bool
) -> Reply:
    """Return None if memory and watches let a transaction run, and otherwise its reply."""
    aborted = host.runner.transaction_refusal(commands)
    if aborted is not None:
        return aborted
    if watches and not all(map(host.watches.unchanged, watches)):
        return NIL_ARRAY
    return None


def run_admitted(
    host: Host,
    context: Context,
    commands: Sequence[Argv],
    raw: Buffer,
    all_or_nothing: bool,
    reply_bytes_max: int = 0,
) -> list[Reply] | CommandError:
    """Run the commands of a transaction, whose RESP form is ``raw``, and return their replies. If one is refused, roll
    all of them back and return EXECABORT.
    """
    runner, gate = host.runner, host.keyspace.write_gate
    needs_savepoint = may_be_refused(context, commands, reply_bytes_max) and not context.is_decided
    savepoint = atomicity.begin(context) if needs_savepoint else None
    replies: list[Reply] = []
    refusal: CommandError | None = None
    if gate is None and commands and commands[0][0] in SCALAR_COMMANDS and commands[-1][0] in SCALAR_COMMANDS:
        replies = runner.run_scalars(context, raw, commands)
    if len(replies) < len(commands):
        runner.growth.begin_transaction(context)
        context.in_transaction, watchdog = True, context.time_together()
        try:
            if gate is None or not all_or_nothing:
                refusal = _run_commands(runner, context, raw, commands, replies, reply_bytes_max)
            else:
                with gate.postponing(context) as react:  # the caller's writes come before those of hooks
                    refusal = _run_commands(runner, context, raw, commands, replies, reply_bytes_max)
                refusal = refusal or runner.run_postponed(context, commands[-1], react)
        finally:
            context.in_transaction, context.watchdog = False, watchdog
            runner.growth.end_transaction(context)
    elif host.keyspace.savepoint is not None and (limits := host.keyspace.job_limits) is not None:
        may_exceed = limits.request_bytes_max < _FAST_BYTES_MAX + ELEMENT_BYTES * len(replies)
        if may_exceed and (memory := new_budget(context)) is not None:
            refusal = memory.hold_replies(replies)
    if refusal is None and reply_bytes_max and savepoint and is_too_long_to_keep(context, replies, reply_bytes_max):
        refusal = reply_too_large(reply_bytes_max)
    if refusal is None and savepoint is not None:
        savepoint.commit()
    return discarded(refusal) if refusal and atomicity.end(savepoint, is_refused=True) else replies


def may_be_refused(context: Context, commands: Sequence[Argv], reply_bytes_max: int) -> bool:
    """Return False if nothing can refuse an admitted transaction, which then needs no savepoint."""
    if context.keyspace.write_gate is not None or (context.out_of_memory and context.keyspace.extensions):
        return True
    if is_packed(commands):
        return not _WITHOUT_VALUES.issuperset(names_in(commands[0]))
    limits = context.keyspace.job_limits
    if not reply_bytes_max and (limits is None or not (limits.command_bytes_max or limits.request_bytes_max)):
        return not PLAIN_COMMANDS.issuperset(map(_NAME, commands))
    for argv in commands:
        if (name := argv[0]) not in _WITHOUT_VALUES:
            return True
        if len(argv) > 3 and name in {b"SET", b"set"} and b"GET" in map(bytes.upper, argv[3:]):
            return True
    return False


def discarded(error: CommandError | None) -> CommandError:
    """Return the reply to a transaction that has changed nothing because of ``error``."""
    return CommandError(f"{DISCARDED}{error}", code="EXECABORT")


def _run_commands(
    runner: Runner, context: Context, raw: Buffer, commands: Sequence[Argv], replies: list[Reply], reply_bytes_max: int
) -> CommandError | None:
    """Run the commands that have no reply yet. Return the refusal at which they stop because they can be rolled back."""
    if is_packed(commands):
        replies.append(reply := run_packed(runner, context, commands[0], reply_bytes_max))
        return reply if isinstance(reply, CommandError) else None
    memory = None if context.keyspace.savepoint is None else context.memory
    if replies and memory is not None and (refusal := memory.hold_replies(replies)) is not None:
        return refusal
    stepper, count, pool = runner.stepper, len(commands), None
    end = count if replies else 0  # of the commands that were last offered to the fast path
    while (at := len(replies)) < count:
        argv = commands[at]
        if at >= end and argv[0] in SCALAR_COMMANDS and (not at or len(raw) <= _ENCODED_AGAIN_BYTES_MAX):
            end = at + 1
            while end < count and commands[end][0] in SCALAR_COMMANDS:
                end += 1
            scalars = commands[at:end]
            found = runner.run_scalars(context, _encoded(scalars) if at else raw, scalars)
            replies += found
            if memory is not None and (refusal := memory.hold_replies(found)) is not None:
                return refusal
            continue
        if stepper is not None:
            stepper.enter(at)
        if (name := argv[0].upper()) == b"SELECT" and len(argv) == 2:
            replies.append(_select(context, argv[1]))
        elif name in {b"PUBLISH", b"SPUBLISH"} and len(argv) == 3 and context.version in LOGGED_PUBLISH:
            if context.publish is not None:
                context.publish(name, argv[1], argv[2])
            replies.append(context.index)  # the client's node replaces it by the number of subscribers
        else:
            reads = context.unlocked_reads
            reply = runner.call(context, argv) if reads is None else _call_as_tried(runner, context, argv, reads)
            if type(reply) in SMALL:
                replies.append(reply)
            else:
                is_alone = pool is None and at + 1 == count
                replies.append(
                    reply if is_alone or type(reply) is bytes else (pool := pool or StringPool()).share(reply)
                )
                if context.keyspace.savepoint is not None:
                    if isinstance(reply, CommandError) and is_refusal(reply):
                        return reply
                    if memory is not None and (refusal := memory.hold_replies((reply,))) is not None:
                        return refusal
            if runner.after_command is not None:
                runner.after_command()
    return None


def run_packed(runner: Runner, context: Context, packed: Argv, reply_bytes_max: int) -> Raw | CommandError:
    """Run packed commands, whose slots the caller has checked. If they only read or can be rolled back, stop at a
    refusal, or once the replies exceed ``reply_bytes_max``, and return that error.
    """
    raw, proto, left, writes = packed[1], int(packed[2]), count_in(packed), writes_in(packed)
    keyspace, reads, parts, at, together = context.keyspace, context.unlocked_reads, [b"*%d\r\n" % left], 0, 1
    may_stop = keyspace.savepoint is not None or keyspace.local
    room = reply_bytes_max if may_stop else sys.maxsize
    while left and room >= 0:
        if runner.has_fast_path(writes=writes):
            at, done, _, part = context.db.run(raw, at, left, proto, _ALL_OWNED, writes=writes)
            parts.append(part)
            left, room = left - done, room - len(part)
            if done:
                together = 1
                continue
        commands, at = parse(raw, at, min(together, left), len(raw), len(raw))
        left, together = left - len(commands), 8 * together
        for argv in commands:
            reply = runner.call(context, argv) if reads is None else _call_as_tried(runner, context, argv, reads)
            is_error = isinstance(reply, CommandError)  # its wording may differ between releases, so it takes no room
            if is_error and may_stop and is_refusal(reply):
                return cast("CommandError", reply)
            if not is_error and exceeds((reply,), room):
                return reply_too_large(reply_bytes_max)
            parts.append(encode(reply, proto))
            if (room := room - (0 if is_error else len(parts[-1]))) < 0:
                break
            if runner.after_command is not None:
                runner.after_command()
    return reply_too_large(reply_bytes_max) if room < 0 else Raw(b"".join(parts))


def _call_as_tried(runner: Runner, context: Context, argv: Argv, reads: UnlockedReads) -> Reply:
    """Run a command of a transaction across shards. If locks do not protect its reply, that is the one of the trial."""
    command = None if argv[0] in SCALAR_COMMANDS else data_command(argv, context.version)
    if command is None or command.write or command.group not in UNLOCKED_GROUPS:
        return runner.call(context, argv)
    try:
        return reads.read(argv[0].upper(), partial(runner.call, context, argv), context.memory)
    except CommandError as error:
        return error.with_traceback(None)


def _encoded(commands: Sequence[Argv]) -> bytes:
    """A command has the RESP form of a list of strings, and the encoder of replies is in C."""
    return b"".join(map(encode, commands, repeat(2)))


def is_refusal(error: CommandError) -> bool:
    """Full memory refuses a transaction as a whole, even if only a script in it finds out."""
    return isinstance(error, RefusedError | OutOfMemoryError)


def _select(context: Context, number: bytes) -> Reply:
    try:
        index = parse_int(number)
        context.keyspace[index]
    except CommandError as error:
        return error
    context.db_index = index
    return OK
