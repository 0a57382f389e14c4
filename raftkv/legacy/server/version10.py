"""Apply did not limit the cold values of a single command, so the client's node refused it before the log. The catalog had
no settings. Blocking commands in several slots always ran as transactions, proxies gave no receipts, and
scripts kept to their declared keys. The last shard stayed a shard, and analytics knew no spans. Moves shifted no deadlines.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import TABLE, Argv
from raftkv.errors import BusyError, RaftKVError
from raftkv.legacy import replaces
from raftkv.machine.batch import ORDER, PLAIN, RUN, TXN, Group, commands_in, groups
from raftkv.machine.cold_keys import ColdKeys
from raftkv.machine.idempotency import RECEIPTS
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.transaction_orders import TRANSACTIONS, Decide, Prepare, decode_order
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.server.branch_clients import fences_for
from raftkv.server.catalog import control
from raftkv.server.client_state import PendingGroup, PendingRequest
from raftkv.server.commands import raft, shards, slots
from raftkv.server.connections import across_slots
from raftkv.server.proxy import BlockedAcrossSlots, blocking
from raftkv.server.shards import clocks, coordinator
from raftkv.server.shards.transactions import probes
from raftkv.server.writes import screening
from raftkv.server.writes.screening import RETURNING_WRITES, without_refused
from raftkv.store.database.loads import too_much_cold_data
from raftkv.store.slots import key_slot

_MOVE_BACK: Final = b"""if redis.call('LPOS', KEYS[1], ARGV[3]) then
  redis.call(ARGV[1], KEYS[2], ARGV[3])
  redis.call('LREM', KEYS[1], ARGV[2], ARGV[3])
end"""


@replaces(
    control._has_settings,
    across_slots.can_reach_any_key,
    blocking._takes_receipts,
    clocks.can_shift,
    coordinator.can_unshard,
    shards.can_report_spans,
    slots.orders_pipelines,
    raft._takes_pop_attempts,
)
def _not_yet(_version: int) -> bool:
    return False


@replaces(blocking.BlockedCommand._put_back)
async def _push_back(command: blocking.BlockedCommand, undo: list[Argv], _version: int) -> None:
    """Send the plain commands, which a shard checks like any write."""
    command.give_receipt()
    for step in undo:
        if not await command._repeat_until_run(step, key_slot(step[1])):
            break


@replaces(BlockedAcrossSlots._move_back)
async def _move_back_by_script(command: BlockedAcrossSlots, undo: list[Argv], _version: int) -> None:
    """If this fails, the element stays in its destination, as in Redis."""
    if command._router.node.machine.keyspace.write_gate is None:  # a hook could change the script's element
        (_, destination, count, element), (push, source, _) = undo
        with suppress(RaftKVError):
            await command._attempt([b"EVAL", _MOVE_BACK, b"2", destination, source, push, count, element])


@replaces(probes.EmptyKeys._answer)
def _always_run(*_args: object) -> probes.Answer:
    return probes.Answer(must_run=True)


@replaces(screening.screen_cold_values)
def _screen_cold_values(request: PendingRequest, machine: StateMachine, _version: int) -> list[PendingRequest]:
    """Return what may enter the log of ``request``, and refuse the commands whose cold values would not fit in memory."""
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


@replaces(fences_for)
def _no_fences(_requests: list[PendingRequest], _branches: object, _version: int) -> list[PendingGroup]:
    return []
