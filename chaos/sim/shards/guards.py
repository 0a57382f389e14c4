"""Switches that each inject one bug into slot migration, to prove that the simulator can detect it."""

from __future__ import annotations

from typing import Any, Final

from msgspec.structs import replace

from chaos.sim.faults.guards import GuardSwitch
from raftkv.client.requests import Request
from raftkv.client.router import Router
from raftkv.client.topology import Shard
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError
from raftkv.machine.batch import Group, SessionRequest
from raftkv.machine.catalog import AddScripts, Catalog, Copy
from raftkv.machine.machine import StateMachine
from raftkv.machine.sessions import Sessions
from raftkv.machine.shards import orders
from raftkv.machine.shards.guard import SlotError
from raftkv.machine.shards.slot_map import SlotRange
from raftkv.machine.shards.state import ShardState
from raftkv.machine.watches import Watches
from raftkv.server.catalog import CatalogControl
from raftkv.store.keyspace import Keyspace

_abort = ShardState._abort
_stage = ShardState._stage
_give = ShardState._give
_take = ShardState._take
_apply_run = StateMachine._apply_run
_store_reply = Sessions.store_reply
_add_scripts = Catalog._add_scripts


# -- the steps of a move
def _abort_after_give(self: ShardState, order: orders.Abort) -> None:
    move = self.outgoing
    if move is not None and move.id == order.move and move.phase == "given" and self.number is not None:
        self.outgoing = replace(move, phase="frozen")
        self.map.assign(SlotRange(move.first, move.last, self.number, move.epoch))
    _abort(self, order)


def _stage_old_move(self: ShardState, context: Context, order: orders.Stage) -> None:
    known = self.incoming.get(order.source)
    if known is None or order.move > known.move or (order.move == known.move and known.parts):
        _stage(self, context, order)
        return
    del self.incoming[order.source]
    try:
        _stage(self, context, order)
    finally:
        self.incoming.setdefault(order.source, known)


def _give_any_move(self: ShardState, context: Context, order: orders.Give) -> None:
    _give(self, context, order if self.outgoing is None else replace(order, move=self.outgoing.id))


def _take_any_move(self: ShardState, context: Context, order: orders.Take) -> None:
    known = self.incoming.get(order.source)
    if known is not None and known.parts:
        order = replace(order, move=known.move, first=known.first, last=known.last, parts=len(known.parts))
    _take(self, context, order)


def _take_at_own_time(self: ShardState, context: Context, order: orders.Take) -> None:
    _take(self, context, replace(order, stamp_ms=0))


# -- sessions
def _retry_at_owner(self: Router, request: Request) -> Shard:
    shard = self.owner(request)
    if request.session is not None and request.session.shard != shard.number:
        request.leave_session()
    return shard


def _check_slot_first(
    self: StateMachine, context: Context, group: Group, run: SessionRequest, commands: list[Argv]
) -> Any:
    if self.runner.guard is not None and self.sessions.has_reply(run):
        try:
            self.runner.guard.check_transaction(context, commands, ())
        except CommandError as error:
            if isinstance(error, SlotError):
                return error
    return _apply_run(self, context, group, run, commands)


def _forget_refusal(self: Sessions, run: SessionRequest, reply: tuple[bytes, bytes]) -> None:
    if not reply[0].startswith(b"-WRONGSHARD"):
        _store_reply(self, run, reply)


# -- the catalog
def _is_any_copy_next(_self: Catalog, _order: Copy) -> bool:
    return True


def _add_old_scripts(self: Catalog, keyspace: Keyspace, order: AddScripts) -> None:
    _add_scripts(self, keyspace, replace(order, generation=max(order.generation, self.generation)))


async def _skip(_self: CatalogControl, *_args: object, **_options: object) -> None:
    return None


SHARD_GUARDS: Final[dict[str, GuardSwitch]] = {
    "abort-after-give": GuardSwitch(
        "a late ABORT returns committed slots to their source", (ShardState, "_abort", _abort_after_give)
    ),
    "old-stage": GuardSwitch(
        "a late STAGE reopens a closed move, or replaces the keys of a newer one",
        (ShardState, "_stage", _stage_old_move),
    ),
    "give-name": GuardSwitch(
        "a late GIVE commits a newer move, whose keys are not staged yet", (ShardState, "_give", _give_any_move)
    ),
    "take-name": GuardSwitch(
        "a late TAKE installs a newer move, which its source has not committed",
        (ShardState, "_take", _take_any_move),
    ),
    "take-stamp": GuardSwitch(
        "an expired key returns on a target whose clock is behind", (ShardState, "_take", _take_at_own_time)
    ),
    "give-watches": GuardSwitch(
        "EXEC misses a write that was made while the watched key was on another shard",
        (Watches, "drop_slots", lambda _self, _first, _last: None),
    ),
    "session-shard": GuardSwitch(
        "a client retries a write in doubt at the slot's new owner, which applies it again",
        (Router, "_destination", _retry_at_owner),
    ),
    "session-first": GuardSwitch(
        "the retry of an applied write is redirected, and applied again",
        (StateMachine, "_apply_run", _check_slot_first),
    ),
    "session-refusal": GuardSwitch(
        "a late copy of a refused write is applied after the client has sent the write anew",
        (Sessions, "store_reply", _forget_refusal),
    ),
    "catalog-order": GuardSwitch(
        "a late copy of the catalog brings back a deleted user", (Catalog, "_is_next", _is_any_copy_next)
    ),
    "catalog-flush": GuardSwitch(
        "a late copy brings back scripts after SCRIPT FLUSH", (Catalog, "_add_scripts", _add_old_scripts)
    ),
    "catalog-publish": GuardSwitch(
        "a change of users or scripts is acknowledged before every shard has it", (CatalogControl, "publish", _skip)
    ),
    "catalog-move": GuardSwitch(
        "keys move to a shard that lacks the users and scripts of their source", (CatalogControl, "_prepare", _skip)
    ),
}
