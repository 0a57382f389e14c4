"""Writes the changes of a mirror (an in-memory copy of a Redis) to the cluster, so that each change takes effect
exactly once.

Each batch is a transaction that watches and writes the *owner* key, a key in the cluster that holds the import's
fencing token. As a result, a batch with an unknown outcome cannot take effect after a later batch, and of two imports
of the same Redis only the newer can write. A batch is not retried if its outcome is unknown, or if one of its keys had
expired before the batch ran. Instead, the batch's keys are rewritten in full.

The *manifest* is a set of every key that the import has written, updated in the same transactions. A full sync, in this
run or a later one, deletes exactly the keys that are in the manifest but no longer in Redis.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import chain
from typing import Any, Final

from raftkv.admin.endpoint import Endpoint
from raftkv.client import RaftKV
from raftkv.client.errors import ConnectionLostError, WatchError
from raftkv.client.policy import Request, RequestKind
from raftkv.commands.args import printable_arg
from raftkv.commands.registry import Argv
from raftkv.errors import BusyError, NoLeaderError, RaftKVError, UnknownOutcomeError
from raftkv.migration.mirror import LIBRARIES, KeyRef, MirrorBatch, MirrorUnion, Step, is_key
from raftkv.migration.search_indexes import is_already_removed
from raftkv.protocol.decoder import ResponseError
from raftkv.store.import_keys import IMPORT_PREFIX
from raftkv.store.keyspace import DATABASES

TRANSACTION_BYTES_MAX: Final = 32 << 20
"""A larger batch is split into several transactions."""
ARG_OVERHEAD_BYTES: Final = 16
"""Estimated encoding overhead per argument."""
MANIFEST_DAYS: Final = 7
"""How long the manifest (the set of the keys that an import has written) is kept after the import ends."""
RETRY_DELAY_S: Final = 0.1
SLOW_S: Final = 2.0
"""Time without a reply after which the user is notified. The client itself keeps retrying for minutes."""
TRANSIENT: Final = (ConnectionLostError, NoLeaderError, BusyError, WatchError)
_PROBE_MS: Final = 1000


class RefusedError(RaftKVError):
    """A command in a transaction returned an error."""


class DisplacedError(RaftKVError):
    """The owner key no longer holds this import's token."""


def is_harmless(argv: Argv, error: RaftKVError) -> bool:
    """Return whether a command that failed was meant to remove a library or an index, which need not have existed."""
    return argv[:2] == [b"FUNCTION", b"DELETE"] or is_already_removed(argv, error)


def chunks(steps: Iterable[Step], bytes_max: int) -> Iterator[list[Step]]:
    """Cut ``steps`` into lists of about ``bytes_max`` bytes."""
    chunk: list[Step] = []
    size = 0
    for step in steps:
        if size >= bytes_max:
            yield chunk
            chunk, size = [], 0
        chunk.append(step)
        size += sum(map(len, step[1])) + ARG_OVERHEAD_BYTES * len(step[1])
    if chunk:
        yield chunk


def with_selects(steps: Iterable[Step], selected: int) -> Iterator[Argv]:
    """Yield the commands of ``steps``, with a SELECT wherever the database changes."""
    for database, argv in steps:
        if database not in (selected, LIBRARIES):
            selected = database
            yield [b"SELECT", b"%d" % database]
        yield argv


class Target:
    """The cluster that a continuous import writes to. Methods raise RaftKVError.

    ``on_wait`` is called, on any thread, with the reason why the cluster is delaying the import. ``name`` identifies
    the source Redis, and ``aliases`` are other names for the same Redis. If an earlier import was recorded under an
    alias, this import continues under that alias.

    ``homes`` are the databases that may hold the import's own keys, the most suitable first. The keys of an earlier
    import stay where they are, because it may still be running and must be fenced off.
    """

    def __init__(
        self,
        client_of: Callable[[int], RaftKV[bytes]],
        name: str,
        on_wait: Callable[[str], None],
        aliases: Sequence[str] = (),
        homes: Sequence[int] = range(DATABASES - 1, -1, -1),
    ) -> None:
        self._is_eventual = cache(lambda number: _is_eventual(client_of(number)))
        manifests = [IMPORT_PREFIX + item.encode() for item in (*aliases, name)]
        homes = [number for number in homes if not self._is_eventual(number)] or [0]
        earlier = (
            (number, manifest)
            for number in homes
            for manifest in manifests
            if client_of(number).execute("EXISTS", manifest, self._owner_of(manifest))
        )
        self.metadata_db, self.manifest = next(earlier, (homes[0], manifests[-1]))
        self._client_of, self._client = client_of, client_of(self.metadata_db)
        self._on_wait = on_wait
        self._owner, self._token = self._owner_of(self.manifest), secrets.token_hex(16).encode()
        self._timestamp_ms = 0
        self.committed_at = 0.0
        """When the last transaction was committed."""

    @staticmethod
    def _owner_of(manifest: bytes) -> bytes:
        return manifest + b":owner"

    @property
    def now_ms(self) -> int:
        """An estimate of the current timestamp of the cluster's log."""
        return self._timestamp_ms + int(1000 * (time.monotonic() - self.committed_at))

    def claim(self) -> None:
        """Write this import's fencing token to the cluster, so that any earlier import of the same Redis can no longer
        write.
        """
        self._client.pipeline(transaction=True).set(self._owner, self._token).persist(self.manifest).execute()

    def release(self) -> None:
        """Delete this import's fencing token, and let the set of imported keys expire after :data:`MANIFEST_DAYS`.

        If the request fails, both remain until the next import.
        """
        with suppress(RaftKVError):
            self._attempt([[b"DEL", self._owner], [b"EXPIRE", self.manifest, b"%d" % (MANIFEST_DAYS * 86_400)]])

    def imported_keys(self) -> Iterator[KeyRef]:
        """Yield the database and name of every key recorded as imported from this Redis, in this run or an
        earlier one.
        """
        cursor = b"0"
        while True:
            try:
                cursor, members = self._client.execute("SSCAN", self.manifest, cursor, "COUNT", 1000)
            except TRANSIENT as error:
                self._on_wait(error.message)
                continue
            yield from ((int(number), key) for number, _, key in (member.partition(b":") for member in members))
            if cursor == b"0":
                return

    def deliver(self, mirror: MirrorUnion, batch: MirrorBatch) -> None:
        """Write ``batch`` so that the cluster matches ``mirror``, the in-memory copy of Redis."""
        with suppress(UnknownOutcomeError, RefusedError):
            self._write(
                mirror,
                batch.changed,
                chain(batch.steps, mirror.rewrite_commands(batch.rewrites)),
                TRANSACTION_BYTES_MAX,
            )
            if self._timestamp_ms < batch.valid_until_ms:
                return
        self.replace(mirror, batch.changed, TRANSACTION_BYTES_MAX)

    def replace(self, mirror: MirrorUnion, db_keys: Collection[KeyRef], bytes_max: int) -> None:
        """Rewrite the given keys in full from ``mirror``, the in-memory copy of Redis, in transactions of about
        ``bytes_max`` bytes.
        """
        while True:
            try:
                self._write(mirror, db_keys, mirror.rewrite_commands(db_keys), bytes_max)
            except UnknownOutcomeError as error:
                self._on_wait(error.message)
            else:
                return

    def _write(self, mirror: MirrorUnion, db_keys: Collection[KeyRef], steps: Iterable[Step], bytes_max: int) -> None:
        """Write the commands in ``steps`` to the cluster, in several transactions if necessary.

        A key is added to the manifest (the set of imported keys) before it is written, and removed from the manifest
        only after it is deleted.
        """
        if eventual := {*filter(self._is_eventual, {db_key[0] for db_key in db_keys if is_key(db_key)})}:
            raise RaftKVError(
                f"database {min(eventual)} is eventual, and --follow needs a linearizable one: import into another "
                "database (--database N:M), or copy the keys once, without --follow"
            )
        names: dict[bool, list[bytes]] = {True: [], False: []}
        for db_key in db_keys:
            names[db_key in mirror].append(b"%d:%b" % db_key)
        first = [(self.metadata_db, [b"SADD", self.manifest, *names[True]])] if names[True] else []
        last = [(self.metadata_db, [b"SREM", self.manifest, *names[False]])] if names[False] else []
        self._send(first, steps, last, bytes_max)

    def _send(self, first: Collection[Step], steps: Iterable[Step], last: Collection[Step], bytes_max: int) -> None:
        """Commit ``steps`` between the changes ``first`` and ``last`` of the manifest."""
        pieces = chunks(chain(first, steps, last), bytes_max)
        for chunk in chain([next(pieces, [])], pieces):  # an empty transaction still checks the owner key
            self._commit([*with_selects(chunk, self.metadata_db)])

    def _commit(self, commands: list[Argv]) -> None:
        # Setting, reading and removing a TTL reveals the entry's timestamp, and invalidates watches on the owner key.
        commands = [
            *commands,
            [b"SELECT", b"%d" % self.metadata_db],
            [b"PEXPIRE", self._owner, b"%d" % _PROBE_MS],
            [b"PEXPIRETIME", self._owner],
            [b"PERSIST", self._owner],
        ]
        while True:
            slow = threading.Timer(SLOW_S, self._on_wait, [f"no answer for {SLOW_S:g} s"])
            slow.start()
            try:
                replies = self._attempt(commands)
                break
            except TRANSIENT as error:
                self._on_wait(error.message)
                time.sleep(RETRY_DELAY_S)
            finally:
                slow.cancel()
        for argv, reply in zip(commands, replies, strict=True):
            if isinstance(reply, RaftKVError) and not is_harmless(argv, reply):
                raise RefusedError(f"the cluster rejected '{printable_arg(b' '.join(argv[:2]))}': {reply}")
        self._timestamp_ms, self.committed_at = replies[-2] - _PROBE_MS, time.monotonic()

    def _attempt(self, commands: list[Argv]) -> Any:
        request = Request(commands, RequestKind.WRITE, atomic=True)
        with self._client.watch(self._owner) as transaction:
            if transaction.get(self._owner) != self._token:
                raise DisplacedError(
                    f"another import of this Redis has taken over, or {self._owner.decode()} was removed from database "
                    f"{self.metadata_db}"
                )
            transaction._commit([request])  # multi() forbids SELECT; these commands end in the client's database
        if isinstance(request.reply, RaftKVError):
            raise request.reply
        return request.reply


def refuse_eviction(node: Endpoint) -> None:
    """Raise RaftKVError if the node's cluster or shard may evict keys."""
    with node.connect(node.timeout_s) as connection:
        info = connection.request("INFO", "memory")
    assert isinstance(info, bytes)
    if {b"maxmemory:0", b"maxmemory_policy:noeviction", b"maxmemory_policy:tier"}.isdisjoint(info.split()):
        raise RaftKVError(
            "the cluster may evict keys, and the next change to such a key would give it a wrong value: CONFIG SET "
            f"maxmemory-policy noeviction on {node.address}, until you have switched over"
        )


def _is_eventual(client: RaftKV[bytes]) -> bool:
    try:
        client.execute("CRDT.TOKEN")
    except ResponseError:
        return False
    return True
