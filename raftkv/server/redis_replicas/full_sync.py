"""Full synchronization of Redis replicas: a forked child writes the state at the time of the fork to a socket as RDB.

Later changes are recorded and sent after the RDB file (:mod:`raftkv.server.redis_replicas.stream`).
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Final

from raftkv import __version__
from raftkv.errors import BusyError, CommandError, RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.machine.rdb_export import export_rdb
from raftkv.replicator import Replicator
from raftkv.server.client_state import Client, ReplicaOptions, completed
from raftkv.server.redis_replicas.stream import CHUNK_BYTES, ReplicaStream
from raftkv.server.runtime import ChildOutput, Component, GroupEvents
from raftkv.server.telemetry import Logger, contain, containment
from raftkv.store.keyspace import Database
from raftkv.store.rdb.writer import Modules
from raftkv.util.clock import Clock

COPIES_MAX: Final = 2
"""The maximum number of concurrent full syncs. Any more are rejected, and a Redis replica retries."""
MARK_BYTES: Final = 20
"""The size of the random marker that, in hex, ends a transfer whose length was not announced."""
SIZE_BYTES: Final = 8


class RedisReplicas(Component):
    """Manages the Redis replicas of one node. Any member can have them, not only the leader."""

    def __init__(
        self,
        run_id: str,
        replicator: Replicator,
        machine: StateMachine,
        clock: Clock,
        log: Logger,
        eventual: Callable[[], Mapping[int, Database]],
        json_as: str,
    ) -> None:
        """``eventual`` is a function that returns the eventually consistent databases, which are outside the state
        machine.

        Changes to those databases are not streamed to Redis replicas. The databases are therefore sent only to clients
        that want just an RDB file.
        """
        self._eventual = eventual
        self._modules: Modules = "json" if json_as == "module" else "none"
        """Whether replicas have RedisJSON, which they do not announce. RDB-only dumps always keep the JSON type."""
        self._run_id = run_id
        self._replicator = replicator
        self._machine = machine
        self._clock = clock
        self._log = log
        self._streams: list[ReplicaStream] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._copies = 0

    def __iter__(self) -> Iterator[ReplicaStream]:
        """Iterate over the replicas that are syncing or streaming."""
        return iter(self._streams)

    # ------------------------------------------------------------ changes
    def attach(self, events: GroupEvents) -> None:
        events.disputed.subscribe(self.replaced)

    def changed(self, database: int, key: bytes) -> None:
        """Mark a key that the state machine changed as dirty for every replica."""
        for stream in self._streams:
            try:
                stream.changed(database, key)
            except Exception as error:  # noqa: BLE001 -- must not reach apply; the replica reconnects for a full copy
                containment.handle("listener", error)
                stream.client.close()

    def all_changed(self, database: int, keys: Iterable[bytes]) -> None:
        """Mark all keys of a database as dirty."""
        for key in keys:
            self.changed(database, key)

    def replaced(self) -> None:
        """Disconnect all replicas when the data is replaced or disputed. They reconnect and do a full sync."""
        for stream in self._streams:
            stream.client.close()

    # ------------------------------------------------------------ full sync
    async def copy(self, client: Client, *, announced: bool) -> None:
        """Send the full state to a client and then, unless it asked only for the RDB file, stream changes.

        ``announced`` means that the client sent PSYNC and expects a FULLRESYNC line first.
        """
        if self._copies >= COPIES_MAX:
            raise BusyError(f"{COPIES_MAX} full syncs are already in progress; try again later")
        self._copies += 1
        client.blocked = True
        try:
            await self._caught_up()
            stream = ReplicaStream(client, lambda: self._machine.keyspace, self._clock.monotonic, modules=self._modules)
            await self._copy(stream, announced=announced)
        except ChildProcessError as error:
            self._log.error("full sync to a Redis replica failed", reason=str(error))
            client.close()
        except ConnectionError:
            client.close()
        finally:
            self._copies -= 1
            client.blocked = False

    async def _caught_up(self) -> None:
        """Wait until this node has applied every acknowledged write."""
        try:
            await completed(self._replicator.read_barrier)
        except RaftKVError as error:
            raise CommandError(error.message, code="NOMASTERLINK") from None  # a Redis replica retries on this code

    async def _copy(self, stream: ReplicaStream, *, announced: bool) -> None:
        client = stream.client
        options = client.replica or ReplicaOptions()
        began, eventual = self._clock.monotonic(), self._eventual() if options.rdb_only and not options.empty else {}
        for number, database in eventual.items():
            database.require_all_keys(number)  # the child could only close the connection
        # Do not yield to the event loop between the fork and the start of change tracking, or changes would be lost.
        sized = not options.eof
        try:
            child = ChildOutput.of(
                "a full sync to a Redis replica", lambda: self._write(options, eventual, sized=sized)
            )
        except OSError as error:
            raise CommandError(f"cannot fork a process for the full sync: {error.strerror}") from error
        if not options.rdb_only:
            stream.mark_field_ttls()
            self._streams.append(stream)
            self._listen()
        self._log.info("full sync to a Redis replica started", client=client.address)
        try:
            with child:
                size = await self._transfer(stream, child, announced=announced, sized=sized)
        except BaseException:
            self._drop(stream)
            raise
        self._log.info(
            "full sync to a Redis replica finished",
            client=client.address,
            bytes=size,
            seconds=round(self._clock.monotonic() - began, 3),
        )
        if options.rdb_only:
            client.close()
            return
        task = asyncio.create_task(self._follow(stream))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _write(self, options: ReplicaOptions, eventual: Mapping[int, Database], *, sized: bool) -> Iterator[bytes]:
        """Yield the RDB file, preceded by its size if ``sized``. Runs in the forked child."""
        facts = {"raftkv-ver": __version__, "redis-bits": "64", "ctime": str(self._clock.wall_ms() // 1000)}
        # A streaming replica gets functions and field TTLs as commands instead, which an older Redis ignores.
        read = partial(
            export_rdb,
            self._machine,
            facts,
            empty=options.empty,
            functions=options.rdb_only,
            others=eventual,
            modules="all" if options.rdb_only else self._modules,
            field_ttls=options.rdb_only,
        )
        if sized:
            yield sum(map(len, read())).to_bytes(SIZE_BYTES, "big")
        yield from read()

    async def _transfer(self, stream: ReplicaStream, child: ChildOutput, *, announced: bool, sized: bool) -> int:
        """Relay the RDB file from the child to the client and return its size. Raises ConnectionError or
        ChildProcessError.
        """
        mark = secrets.token_hex(MARK_BYTES).encode()
        head = b"+FULLRESYNC %s 0\r\n" % self._run_id.encode() if announced else b""
        size = await child.read(SIZE_BYTES) if sized else b""  # the child sends the size in a single write
        await stream.send(head + (b"$%d\r\n" % int.from_bytes(size, "big") if sized else b"$EOF:%s\r\n" % mark))
        sent = 0
        while chunk := await child.read(CHUNK_BYTES):
            await stream.send(chunk)
            sent += len(chunk)
        if not sized:
            await stream.send(mark)
        return sent

    async def _follow(self, stream: ReplicaStream) -> None:
        try:
            with contain("listener", stream.client.close):
                try:
                    await stream.follow()
                except ChildProcessError as error:
                    self._log.error("sending a large value to a Redis replica failed", reason=str(error))
                    stream.client.close()
        finally:
            self._drop(stream)

    def _drop(self, stream: ReplicaStream) -> None:
        if stream in self._streams:
            self._streams.remove(stream)
            self._listen()

    def _listen(self) -> None:
        """Subscribe to key changes only while there are replicas, so that writes pay nothing otherwise."""
        self._machine.listen(self, wanted=bool(self._streams))

    # ------------------------------------------------------------ lifecycle
    async def stop(self) -> None:
        """Cancel the streams at shutdown, after the node has closed its clients."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
