"""The first copy: an RDB file that a forked child writes into a socket, as the state is at the fork.

What changes from that moment on is noted, and sent after it (:mod:`raftkv.server.replicas.follower`).
"""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from raftkv import __version__, forked
from raftkv.clock import Clock
from raftkv.errors import BusyError, CommandError, RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.replicator import Replicator
from raftkv.server.clients import Client, Replica
from raftkv.server.replicas.follower import PIECE_BYTES, Follower
from raftkv.server.telemetry import Logger, contain, containment
from raftkv.store.keyspace import Database

COPIES_MAX: Final = 2
"""Copies that are being written at once; one more is refused, and a Redis server asks again."""
MARK_BYTES: Final = 20
"""Random; in hex it ends a copy whose length was not announced."""
SIZE_BYTES: Final = 8


class Replicas:
    """Of one node; any member has them, the leader or not."""

    def __init__(
        self, run_id: str, replicator: Replicator, machine: StateMachine, clock: Clock, log: Logger,
        eventual: Callable[[], Mapping[int, Database]], json_as: str,
    ) -> None:  # fmt: skip
        """``eventual``: databases that the machine does not hold. They are in a copy for whoever wants that alone: their
        changes are told to nobody who follows.
        """
        self._eventual = eventual
        self._modules = json_as == "module"
        """Whoever follows has RedisJSON; it does not say so itself. A copy alone always keeps documents what they are."""
        self._run_id = run_id
        self._replicator = replicator
        self._machine = machine
        self._clock = clock
        self._log = log
        self._followers: list[Follower] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._copies = 0
        self._children: list[int] = []
        """Whose work nobody waits for."""

    def __iter__(self) -> Iterator[Follower]:
        """Who copies or follows now."""
        return iter(self._followers)

    # ------------------------------------------------------------ changes
    def changed(self, database: int, key: bytes) -> None:
        """The machine changed a key."""
        for one in self._followers:
            try:
                one.changed(database, key)
            except Exception as error:  # noqa: BLE001 -- must not reach apply; the replica reconnects for a full copy
                containment.handle("listener", error)
                one.client.close()

    def replaced(self) -> None:
        """A snapshot took the place of all data: they have to begin anew, and will."""
        for one in self._followers:
            one.client.close()

    # ------------------------------------------------------------ the first copy
    async def copy(self, client: Client, *, announced: bool) -> None:
        """Send the state to a client, and then, unless it wants no more than that, all that changes.

        ``announced``: it asked with PSYNC, and is told where the stream begins.
        """
        if self._copies >= COPIES_MAX:
            raise BusyError(f"{COPIES_MAX} copies are being written already; ask again")
        self._copies += 1
        client.blocked = True
        try:
            await self._caught_up()
            follower = Follower(client, lambda: self._machine.keyspace, self._clock.monotonic, modules=self._modules)
            ours, theirs = socket.socketpair()
            with ours, theirs:
                await self._copy(follower, ours, theirs, announced=announced)
        except ConnectionError:
            client.close()
        finally:
            self._copies -= 1
            client.blocked = False

    async def _caught_up(self) -> None:
        """All that was acknowledged before is in the state here."""
        answer: asyncio.Future[RaftKVError | None] = asyncio.get_running_loop().create_future()

        def done(_now_ms: int, error: RaftKVError | None) -> None:
            if not answer.done():
                answer.set_result(error)

        self._replicator.read_barrier(done)
        error = await answer
        if error is not None:
            raise CommandError(error.message, code="NOMASTERLINK")  # for which a Redis server asks again

    async def _copy(self, follower: Follower, ours: socket.socket, theirs: socket.socket, *, announced: bool) -> None:
        client = follower.client
        wishes = client.replica or Replica()
        began = self._clock.monotonic()
        # No turn of the loop lies between the fork and the first change that is noted.
        into = theirs.fileno()
        sized = not wishes.eof
        try:
            child = forked.start("a copy for Redis", lambda: self._write(into, wishes, sized=sized), {into})
        except OSError as error:
            raise CommandError(f"no process can be started for a copy: {error.strerror}") from error
        finally:
            theirs.close()
        if not wishes.rdb_only:
            self._followers.append(follower)
            self._listen()
        self._log.info("a copy for Redis begins", client=client.address)
        try:
            size = await self._transfer(follower, ours, child, announced=announced, sized=sized)
        except BaseException:
            with suppress(ProcessLookupError):
                os.kill(child, signal.SIGKILL)
            self._children.append(child)
            self._drop(follower)
            raise
        self._log.info("a copy for Redis was sent", client=client.address, bytes=size,
                       seconds=round(self._clock.monotonic() - began, 3))  # fmt: skip
        if wishes.rdb_only:
            client.close()
            return
        task = asyncio.create_task(self._follow(follower))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _write(self, pipe: int, wishes: Replica, *, sized: bool) -> None:
        """In the child: the file, after its size if that is wanted."""
        facts = {"raftkv-ver": __version__, "redis-bits": "64", "ctime": str(self._clock.wall_ms() // 1000)}
        others = self._eventual() if wishes.rdb_only else {}
        # A Redis that follows gets them as commands, which one before version 7 passes over.
        read = partial(
            self._machine.rdb,
            facts,
            empty=wishes.empty,
            functions=wishes.rdb_only,
            others=others,
            modules=wishes.rdb_only or self._modules,
        )
        with os.fdopen(pipe, "wb", 0) as file:
            if sized:
                file.write(sum(map(len, read())).to_bytes(SIZE_BYTES, "big"))
            for chunk in read():
                rest = memoryview(chunk)
                while rest:
                    rest = rest[os.write(pipe, rest) :]

    async def _transfer(
        self, follower: Follower, source: socket.socket, child: int, *, announced: bool, sized: bool
    ) -> int:
        """From the child to the client; how many bytes. Raises ConnectionError when either of them ends too early."""
        # No transport: if its set-up is cancelled, uvloop closes the descriptor, and its file object closes it again.
        source.setblocking(False)
        receive = partial(asyncio.get_running_loop().sock_recv, source)
        mark = secrets.token_hex(MARK_BYTES).encode()
        head = b"+FULLRESYNC %s 0\r\n" % self._run_id.encode() if announced else b""
        size = await receive(SIZE_BYTES) if sized else b""  # the child writes it in one piece
        if sized and len(size) < SIZE_BYTES:
            raise ConnectionError("the copy could not be written")
        await follower.put(head + (b"$%d\r\n" % int.from_bytes(size, "big") if sized else b"$EOF:%s\r\n" % mark))
        sent = 0
        while piece := await receive(PIECE_BYTES):
            await follower.put(piece)
            sent += len(piece)
            await asyncio.sleep(0)  # neither call has to wait, and other clients need their turn
        while (status := forked.ended(child)) is None:  # noqa: ASYNC110 -- its socket is closed: it ends now, and no event says so
            await asyncio.sleep(0.001)
        if status:
            self._log.error("a copy for Redis could not be written", reason=str(forked.failure(status) or "see above"))
            raise ConnectionError("the copy could not be written")
        if not sized:
            await follower.put(mark)
        return sent

    async def _follow(self, follower: Follower) -> None:
        try:
            with contain("listener", follower.client.close):
                await follower.follow()
        finally:
            self._drop(follower)

    def _drop(self, follower: Follower) -> None:
        if follower in self._followers:
            self._followers.remove(follower)
            self._listen()

    def _listen(self) -> None:
        """Writes pay for it only while somebody follows."""
        self._machine.listen(self, wanted=bool(self._followers))

    # ------------------------------------------------------------ life
    def sweep(self) -> None:
        """Now and then: children that were ended leave nothing behind."""
        self._children = [child for child in self._children if forked.ended(child) is None]

    async def stop(self) -> None:
        """The node stops, and has closed its clients."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
