"""Refuses commands that need too many cold values before they reach the log, and removes refused ones from pipelines.

A transaction with such a command is refused as a whole. In a pipeline only those commands get the error;
the others run. Other requests are not affected.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import TABLE, Argv
from raftkv.errors import BusyError, RaftKVError
from raftkv.fast import split_replies
from raftkv.machine.batch import ORDER, PLAIN, RUN, TXN, Group, commands_in, groups
from raftkv.machine.cold_keys import ColdKeys
from raftkv.machine.idempotency import RECEIPTS
from raftkv.machine.machine import StateMachine
from raftkv.machine.results import EncodedReplies, RowResults
from raftkv.machine.shards.transaction_orders import TRANSACTIONS, Decide, Prepare, decode_order
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.server.client_state import PendingRequest, unreadable_response
from raftkv.store.database.loads import too_much_cold_data

_RETURNING_NAMES: Final = """
    GETDEL GETEX GETSET SET HGETDEL HGETEX SPOP JSON.ARRPOP SORT GEORADIUS GEORADIUSBYMEMBER PFDEBUG
    LPOP RPOP LMPOP LMOVE RPOPLPUSH BLPOP BRPOP BLMPOP BLMOVE BRPOPLPUSH
    ZPOPMIN ZPOPMAX ZMPOP BZPOPMIN BZPOPMAX BZMPOP XREADGROUP XCLAIM XAUTOCLAIM TOPK.ADD TOPK.INCRBY
"""
RETURNING_WRITES: Final = frozenset(_RETURNING_NAMES.split())
"""The writes that can reply with stored data, except scripts. A test calls every write to check this."""


def screen_cold_values(request: PendingRequest, machine: StateMachine) -> list[PendingRequest]:
    """Return what may enter the log of ``request``, and refuse the commands whose cold values would not fit in memory.

    Apply cannot refuse them, because each replica has other cold values.
    """
    group = request.group
    if group is not None and group.kind not in {PLAIN, TXN, RUN, ORDER}:
        return [request]
    if group is not None and group.kind == ORDER:
        raw = encode_commands(_commands_of(group))
    else:
        raw = request.raw or encode_commands(request.commands)
    if group is not None and group.kind == RUN:
        raw = b"".join([inner.data for inner in groups(raw, 0)])
    if not _exceeded_limit(machine, request.database, raw):
        return [request]
    return [kept for part in request.split() if (kept := _screen_cold_one(part, machine)) is not None]


def _screen_cold_one(request: PendingRequest, machine: StateMachine) -> PendingRequest | None:
    group, database = request.group, request.database
    commands = request.commands if group is None else _commands_of(group)
    has_several_scripts = sum(map(_is_script, commands)) > 1  # a script loads its keys one after another
    refused: dict[int, RaftKVError] = {}
    selected: list[Argv] = []
    reads: list[Argv] = []
    for at, argv in enumerate(commands):
        if argv[0].upper() == b"SELECT":
            selected = [argv]
            reads.append(argv)
            continue
        if not _is_script(argv) and (limit := _exceeded_limit(machine, database, encode_commands([*selected, argv]))):
            refused[at] = too_much_cold_data(limit)
        if _may_reply_with_values(argv) or (has_several_scripts and _is_script(argv)):
            reads.append(argv)
    # The replies of a transaction keep their values in memory.
    if group is not None and not refused and (limit := _exceeded_limit(machine, database, encode_commands(reads))):
        refused[0] = too_much_cold_data(limit)
    if group is None or not refused:
        return without_refused(request, refused)
    error = refused[min(refused)]
    # An earlier attempt of a session's request or of RAFT.ONCE may have been applied. Only TRYAGAIN leaves that open.
    request.fail(error if group.run is None and group.kind != ORDER else BusyError(error.message))
    return None


def _commands_of(group: Group) -> list[Argv]:
    """Return the data commands of a group."""
    commands = commands_in(group)
    return commands if group.kind != ORDER else [argv for record in commands for argv in _commands_of_order(record)]


def _commands_of_order(record: Argv) -> list[Argv]:
    """Return the data commands of RAFT.ONCE, or of a part of a transaction across slots that may still be refused."""
    if record[0] == RECEIPTS:
        return parse_commands(record[-1])
    if record[0] == TRANSACTIONS and isinstance(order := decode_order(record[-1]), Prepare | Decide):
        return [[b"SELECT", b"%d" % order.part.database], *order.part.commands]
    return []


def _may_reply_with_values(argv: Argv) -> bool:
    command = TABLE.get(argv[0].upper())
    return command is not None and (not command.write or command.name in RETURNING_WRITES)


def _is_script(argv: Argv) -> bool:
    command = TABLE.get(unwrap_script(argv)[0].upper())  # the marker of a plugin's writes is not a command
    return command is not None and command.group == "scripting"


def _exceeded_limit(machine: StateMachine, database: int, commands: bytes) -> int:
    keys = ColdKeys(machine)
    keys.add_commands(database, commands)
    return keys.exceeded_limit()


def without_refused(request: PendingRequest, refused: dict[int, RaftKVError]) -> PendingRequest | None:
    """Return the rest of a pipeline whose commands at the given positions get errors, or None if nothing is left."""
    if not refused:
        return request
    if len(refused) < request.count:
        return _Remainder(request, refused)
    request.complete_values(list(refused.values()))
    return None


def unscreened(request: PendingRequest) -> PendingRequest:
    """Return the original request, including any commands that were removed as too new for the cluster
    version. Used to retry the request with another leader.
    """
    return request.whole if isinstance(request, _Remainder) else request


class _Remainder(PendingRequest):
    """What remains of a pipeline after removing the refused commands.

    The replies to the remaining commands are merged with the errors for the removed ones.
    """

    __slots__ = ("_refused", "client", "whole")

    def __init__(self, whole: PendingRequest, refused: dict[int, RaftKVError]) -> None:
        kept = [argv for index, argv in enumerate(whole.commands) if index not in refused]
        super().__init__(kept, encode_commands(kept), whole.database)
        self.whole = whole
        self.client = whole.client
        self._refused = refused

    @property
    def proto(self) -> int:
        return self.whole.proto

    @property
    def max_reply_bytes(self) -> int:
        return self.whole.max_reply_bytes

    def successors(self) -> Iterable[PendingRequest]:
        return self.whole.successors()

    def complete(self, results: RowResults) -> None:
        whole, (result,) = self.whole, results
        replies, size, misses, errors = EncodedReplies(result, len(result)) if type(result) is bytes else result
        if replies or not size:  # otherwise they were too large to keep
            parts = split_replies(replies, [1] * self.count)
            if parts is None:
                self.fail(unreadable_response())
                return
            for index, error in self._refused.items():
                parts.insert(index, encode(error, self.proto))
            size = len(replies := b"".join(parts))
        refusals = [(whole.commands[index], error) for index, error in self._refused.items()]
        whole.complete([EncodedReplies(replies, size, misses, [*errors, *refusals])])

    def fail(self, error: RaftKVError) -> None:
        self.whole.fail(error)
