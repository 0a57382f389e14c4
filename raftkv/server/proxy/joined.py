"""Runs pipelines with many changes of shard as transactions of packed commands, without parsing them.

The pipelines that arrive while such a transaction is open share the next one. Alone, each would pay for its own log
entries, and would wait for the slots that the others have locked anyway.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from typing import Final, NamedTuple

from raftkv.fast import split_replies
from raftkv.machine.packed import names_in, pack
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.server.client_state import PendingRequest, SharedBatch
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.in_order import (
    INTERNAL_ERROR,
    across_slots,
    complete,
    complete_with,
    did_nothing,
    is_unavailable,
    run_parsed,
)
from raftkv.server.proxy.router import Router
from raftkv.server.proxy.upstream import SCRIPT_NAME
from raftkv.server.telemetry import containment

JOINED_BYTES_MAX: Final = 512 * 1024
"""A transaction takes no further pipeline beyond this size."""


class _Row(NamedTuple):
    request: PendingRequest
    raw: bytes
    sender: Sender
    done: Callable[[], None]
    writes: bool


def join(router: Router, sender: Sender, request: PendingRequest, done: Callable[[], None], *, writes: bool) -> None:
    """Run one client's pipeline, complete it and call ``done``."""
    row = _Row(request, request.raw or encode_commands(request.commands), sender, done, writes)
    kind = sender.user, sender.context.db, sender.context.proto, writes
    if SCRIPT_NAME.search(row.raw):
        _run_separately(router, row)
    elif kind in router.joined:
        router.joined[kind].append(row)
    else:
        router.joined[kind] = deque([row])
        router.spawn(_run_waiting(router, kind))


async def _run_waiting(router: Router, kind: Hashable) -> None:
    waiting: deque[_Row] = router.joined[kind]
    try:
        while waiting:
            rows = [waiting.popleft()]
            size = len(rows[0].raw)
            while waiting and (size := size + len(waiting[0].raw)) <= JOINED_BYTES_MAX:
                rows.append(waiting.popleft())
            await _run_together(router, rows)
    finally:
        del router.joined[kind]


async def _run_together(router: Router, rows: list[_Row]) -> None:
    sender, sizes, started = rows[0].sender, [row.request.count for row in rows], router.node.clock.monotonic()
    placed = router.placement.prefixes_in(sender.context.db)
    if (packed := pack(b"".join([row.raw for row in rows]), sum(sizes), sender.context.proto, placed)) is None:
        for row in rows:  # the placement rules have changed since they were split by shard
            _run_separately(router, row)
        return
    try:
        reply = await across_slots(router, sender, [packed], is_multi=True)
    except Exception as error:  # noqa: BLE001 -- fails these requests only
        containment.handle("command", error)
        reply = encode(INTERNAL_ERROR, 2)
    if reply.startswith(b"*"):
        replies = split_replies(reply[reply.index(b"\n") + 1 :], sizes) or []
        _record(router, [row.request for row in rows], names_in(packed), started)
    elif did_nothing(reply) and not (len(rows) == 1 and is_unavailable(reply)):  # some may not need the failed shard
        for row in rows:
            _run_separately(router, row)
        return
    else:
        replies = [reply * size for size in sizes]
    del reply
    for row, own in zip(rows, replies, strict=True):
        complete(router, row.request, own, writes=row.writes)
        row.done()


def _record(router: Router, requests: list[PendingRequest], names: list[bytes], started: float) -> None:
    """Account for the commands, which no shard has seen as such. If all have one name, that needs no parsing."""
    for request in requests if len(names) == 1 else ():
        if isinstance(request, SharedBatch):
            request.counts = {names[0]: request.count}
    router.node.account.record_requests(requests, started)


def _run_separately(router: Router, row: _Row) -> None:
    replies = run_parsed(router, row.sender, row.request.commands, row.request.client)
    router.spawn(complete_with(router, row.request, replies, row.done, writes=row.writes))
