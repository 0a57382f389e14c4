"""Writes the changes of a mirror to a sharded cluster, where a transaction is limited to one slot.

A batch becomes one transaction for each of its slots, and the client's sessions apply each exactly once. Keys that a
command ties to another slot are rewritten in full instead. The import stops if an outcome stays unknown, because that
write could still arrive after a later one.

Those transactions cannot watch the owner key (:mod:`raftkv.migration.live.target`). They run between two that do: the
first sets a *busy* key, and the second removes it. A new import waits until that key is gone. If it expires while an
import that was displaced is still writing, that import removes the owner key, which stops the new one too.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

from raftkv.client import RaftKV
from raftkv.client.policy import Request, RequestKind
from raftkv.commands.args import printable_arg
from raftkv.commands.registry import Argv, lookup
from raftkv.errors import PartialError, RaftKVError
from raftkv.migration.live.target import (
    RETRY_DELAY_S,
    TRANSIENT,
    DisplacedError,
    RefusedError,
    Target,
    chunks,
    is_harmless,
    with_selects,
)
from raftkv.migration.mirror import LIBRARIES, KeyRef, MirrorBatch, MirrorUnion, Step
from raftkv.store.slots import key_slot

BUSY_MS: Final = 30_000
CLOCK_SKEW_MS: Final = 1000
"""How far the clock of another shard may be ahead of the one that the import reads."""


def within_slots(batch: MirrorBatch) -> MirrorBatch:
    """Return the batch without commands over several slots. Their keys, and keys computed from those, are rewritten."""
    steps: list[Step] = []
    rewritten: set[KeyRef] = set()
    for database, argv in batch.steps:
        keys = lookup(argv).keys_of(argv)
        named = {(database, key) for key in keys}
        if len({key_slot(key) for key in keys}) <= 1 and rewritten.isdisjoint(named):
            steps.append((database, argv))
        else:
            rewritten |= named.union(*(batch.destinations.get(ref, ()) for ref in named)) & batch.changed
    return replace(
        batch, steps=steps, rewrites=batch.rewrites | rewritten, valid_until_ms=batch.valid_until_ms - CLOCK_SKEW_MS
    )


class ShardedTarget(Target):
    """A sharded cluster that a continuous import writes to."""

    @staticmethod
    def _owner_of(manifest: bytes) -> bytes:
        return b"{%b}:owner" % manifest

    @property
    def _busy(self) -> bytes:
        return b"{%b}:busy" % self.manifest

    def claim(self) -> None:
        super().claim()
        while self._client.execute("EXISTS", self._busy):
            self._on_wait("an earlier import of this Redis may still be writing")
            time.sleep(RETRY_DELAY_S)

    def deliver(self, mirror: MirrorUnion, batch: MirrorBatch) -> None:
        super().deliver(mirror, within_slots(batch))

    def _send(self, first: Collection[Step], steps: Iterable[Step], last: Collection[Step], bytes_max: int) -> None:
        before, after, is_busy = [argv for _, argv in first], [argv for _, argv in last], False
        try:
            for chunk in chunks(steps, bytes_max):
                self._commit([*before, [b"SET", self._busy, self._token, b"PX", b"%d" % BUSY_MS]])
                before, is_busy = [], True
                self._write_chunk(chunk)
            self._commit([*before, *after, [b"DEL", self._busy]])
        except DisplacedError:
            if is_busy and self._client.execute("GETDEL", self._busy) != self._token:
                self._client.execute("DEL", self._owner)
            raise

    def _write_chunk(self, chunk: list[Step]) -> None:
        by_slot: dict[int, list[Step]] = {}
        for database, argv in chunk:
            if keys := lookup(argv).keys_of(argv):
                by_slot.setdefault(key_slot(keys[0]), []).append((database, argv))
            else:  # a library or an index
                client = self._client if database == LIBRARIES else self._client_of(database)
                self._run(client, [Request([argv], RequestKind.WRITE)])
        back = [b"SELECT", b"%d" % self.metadata_db]
        self._run(
            self._client,
            [
                Request([*with_selects(steps, self.metadata_db), back], RequestKind.WRITE, atomic=True)
                for steps in by_slot.values()
            ],
        )

    def _run(self, client: RaftKV[bytes], requests: list[Request]) -> None:
        """Run requests that are independent of each other, and repeat those that definitely had no effect."""
        refusal = None
        while requests:
            client._run(requests)  # the public interface forbids SELECT, and sends one transaction at a time
            again = []
            for request in requests:
                reply = request.reply
                if isinstance(reply, RaftKVError) and reply.code != PartialError.code and not reply.definite:
                    raise RaftKVError(f"the outcome of a write is unknown: {reply.message}")
                if isinstance(reply, TRANSIENT) or (isinstance(reply, RaftKVError) and reply.code == "TRYAGAIN"):
                    self._on_wait(reply.message)
                    again.append(Request(request.commands, request.kind, request.atomic))
                else:
                    refusal = refusal or _refusal([list(argv) for argv in request.commands], reply)
            requests = again
            if again:
                time.sleep(RETRY_DELAY_S)
        if refusal is not None:  # only now, when nothing is in flight
            raise refusal


def _refusal(commands: list[Argv], result: object) -> RefusedError | None:
    replies = result if isinstance(result, list) else [result] * len(commands)
    for argv, reply in zip(commands, replies, strict=True):
        if isinstance(reply, RaftKVError) and reply.code != PartialError.code and not is_harmless(argv, reply):
            return RefusedError(f"the cluster rejected '{printable_arg(b' '.join(argv[:2]))}': {reply}")
    return None
