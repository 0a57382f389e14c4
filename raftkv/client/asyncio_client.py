"""The asyncio client. One instance can be shared by any number of tasks on one event loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Literal, Self, TypeVar, Unpack, overload

from raftkv.client.base import Batch, ClientOptions, arguments_for, make_policy, options_of, result_of, single_request
from raftkv.client.changes import AsyncChanges, AsyncMessages
from raftkv.client.commands import T
from raftkv.client.commands.branches import BranchChange, database_of
from raftkv.client.commands.history import Point, point_words
from raftkv.client.commands.schemas import Violation
from raftkv.client.conversion import Shape, Word, decoded, split_name, to_bytes
from raftkv.client.effects import Effect, Exchange, Exchanges, Outcome, Wait
from raftkv.client.errors import ConnectionLostError, WatchError
from raftkv.client.lock import AsyncLock
from raftkv.client.policy import Policy
from raftkv.client.pubsub import AsyncPubSub
from raftkv.client.requests import Request, RequestKind
from raftkv.client.scripts import AsyncScript
from raftkv.client.streams import Connection, Pool, reset_on_fork
from raftkv.client.stubs import AsyncCommands, PipelineCommands
from raftkv.client.urls import parse_url
from raftkv.errors import CommandError, NoLeaderError

R = TypeVar("R")


class AsyncRaftKV(AsyncCommands[T]):
    """An asyncio client for a raftkv cluster: ``AsyncRaftKV(["127.0.0.1:7379"])``.

    Errors are subclasses of :class:`raftkv.errors.RaftKVError`, whose ``definite`` attribute is true if the operation
    definitely did not happen. Writes take effect exactly once, however often they are retried. Keys and values are
    ``bytes``, or ``str`` with ``decode_responses=True``. Use the client as a context manager, or call :meth:`close`.
    """

    @overload
    def __init__(
        self: AsyncRaftKV[bytes],
        nodes: Sequence[str] | None = None,
        *,
        decode_responses: Literal[False] = False,
        **options: Unpack[ClientOptions],
    ) -> None: ...
    @overload
    def __init__(
        self: AsyncRaftKV[str],
        nodes: Sequence[str] | None = None,
        *,
        decode_responses: Literal[True],
        **options: Unpack[ClientOptions],
    ) -> None: ...

    def __init__(
        self, nodes: Sequence[str] | None = None, *, decode_responses: bool = False, **options: Unpack[ClientOptions]
    ) -> None:
        """Create a client, which connects on the first command. See :class:`raftkv.client.base.ClientOptions`."""
        self._policy = make_policy(options_of(nodes, options), asyncio.Event)
        self._pool = Pool(self._policy)
        self._decode = decode_responses
        reset_on_fork(self)

    @classmethod
    def cluster(cls, nodes: Sequence[str], **options: Any) -> Self:
        """Create a client, like the constructor. Every client discovers the cluster from any node."""
        return cls(nodes, **options)

    @classmethod
    def from_url(cls, url: str, **kwargs: Any) -> Self:
        """Create a client from ``raftkv://user:password@host:port,host:port/db?option=value``.

        ``raftkvs://`` uses TLS. ``redis://`` and ``rediss://`` also work, with 6379 as the default port. As in redis-py,
        the URL overrides the keyword arguments.
        """
        nodes, options = parse_url(url, kwargs)
        return cls(nodes, **options)

    @property
    def sharded(self) -> bool:
        """Whether the client has found the cluster to be sharded."""
        return self._policy.topology.sharded

    async def connect(self) -> Self:
        """Connect now, so that a wrong address or password fails here instead of at the first command."""
        await self.ping()
        return self

    async def execute(self, *words: Word) -> Any:
        """Send any command, given as its name and arguments, and return the unconverted reply."""
        return await self._call(*words)

    async def execute_command(self, *args: Word) -> Any:
        """Like :meth:`execute`, but the first argument may include a subcommand, as in ``"CONFIG GET"``."""
        return await self._call(*split_name(args))

    def register_script(self, script: Word) -> AsyncScript:
        """Return a callable that runs a Lua script by its digest, and sends the source only when needed."""
        return AsyncScript(self, script)

    def lock(
        self,
        name: Word,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        lock_class: type[AsyncLock] | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
    ) -> AsyncLock:
        """Return a lock with a fencing token. It expires ``timeout`` seconds after it is acquired, or never."""
        options = (timeout, sleep, blocking, blocking_timeout, thread_local, raise_on_release_error)
        return (lock_class or AsyncLock)(self, name, *options)

    def pubsub(self, *, ignore_subscribe_messages: bool = False) -> AsyncPubSub:
        """Return an object that subscribes to channels and patterns on its own connection, like redis-py's."""
        return AsyncPubSub(self._policy, decode=self._decode, ignore_subscribe_messages=ignore_subscribe_messages)

    def at(self, point: Point) -> AsyncPast[T]:
        """Return a view whose read methods see the keys as they were at a log index or a datetime.

        ``await client.at(yesterday).hgetall("config:web")``
        """
        return AsyncPast(self, point)

    async def branch(self, name: Word) -> Self:
        """Return a new client with the same options, whose database is an existing branch. Close it after use.

        ``async with await client.branch("migration") as branch: ...``
        """
        arguments = arguments_for(self._policy, database_of(name, await self.branch_list()))
        arguments["decode_responses"] = self._decode
        return type(self)(**arguments)

    def pipeline(self, transaction: bool = False) -> AsyncPipeline[T]:
        """Return a pipeline, whose ``execute()`` sends the queued commands. ``transaction`` makes them atomic."""
        return AsyncPipeline(Batch(transaction=transaction, decode=self._decode), self._run)

    def watch(self, *keys: Word) -> AsyncTransaction[T]:
        """Start an optimistic transaction: WATCH ``keys``, read, then commit unless one of them has changed.

        ``async with client.watch("stock") as tx: left = await tx.get("stock");
        await tx.multi().decr("stock").execute()``
        """
        return AsyncTransaction(self._policy, self._pool, keys, decode=self._decode)

    async def transaction(self, body: Callable[[AsyncTransaction[T]], Awaitable[R]], *keys: Word) -> R:
        """Call ``body`` with a transaction that watches ``keys``, retrying while the transaction definitely failed.

        Return the result of ``body``. Raises WatchError if the deadline passes first.
        """
        until = time.monotonic() + self._policy.options.deadline_s
        while True:
            try:
                async with self.watch(*keys) as transaction:
                    return await body(transaction)
            except (WatchError, ConnectionLostError, NoLeaderError):
                if time.monotonic() >= until:
                    raise

    def scan_iter(
        self, match: Word | None = None, count: int | None = None, type_: str | None = None, *, _type: str | None = None
    ) -> AsyncIterator[T]:
        """Iterate over the keys with SCAN. A key that exists for the whole iteration is returned at least once.

        ``_type`` is redis-py's name for ``type_``.
        """
        return _scan_all(partial(self.scan, match=match, count=count, type_=type_ or _type))

    def sscan_iter(self, name: Word, match: Word | None = None, count: int | None = None) -> AsyncIterator[T]:
        """Iterate over the members of a set with SSCAN."""
        return _scan_all(partial(self.sscan, name, match=match, count=count))

    def hscan_iter(self, name: Word, match: Word | None = None, count: int | None = None) -> AsyncIterator[tuple[T, T]]:
        """Iterate over the fields and values of a hash with HSCAN."""
        return _scan_all(partial(self.hscan, name, match=match, count=count), dict.items)

    def zscan_iter(
        self, name: Word, match: Word | None = None, count: int | None = None, score_cast_func: Shape = float
    ) -> AsyncIterator[tuple[T, Any]]:
        """Iterate over the members and scores of a sorted set with ZSCAN."""
        scan = partial(self.zscan, name, match=match, count=count)
        return _scan_all(scan, lambda page: ((member, score_cast_func(score)) for member, score in page))

    def branch_diff_iter(
        self, name: Word, *, match: Word | None = None, count: int | None = None
    ) -> AsyncIterator[BranchChange[T]]:
        """Iterate over the keys that a merge of a branch would change, with BRANCH.DIFF."""
        return _scan_all(partial(self.branch_diff, name, match=match, count=count))

    def schema_scan_iter(
        self, name: Word, *, match: Word | None = None, count: int | None = None
    ) -> AsyncIterator[Violation[T]]:
        """Iterate over the existing keys that violate a schema, with SCHEMA.SCAN."""
        return _scan_all(partial(self.schema_scan, name, match=match, count=count))

    def changes(
        self, *keys: Word, prefix: Word | list[Word] | None = None, after: int | str | None = None
    ) -> AsyncChanges[T]:
        """Stream every change to these keys, exactly once and in order across node failures.

        The stream starts now, or after ``after``: the ``index`` of an earlier stream, or a :meth:`token`. On a sharded
        cluster, each key's changes are in order, but those of different keys need not be.

        ``async with client.changes(prefix="config:") as changes: async for change in changes: ...``
        """
        return AsyncChanges(self._policy, keys, prefix, after, decode=self._decode)

    def subscribe(self, *channels: Word) -> AsyncMessages[T]:
        """Subscribe to channels. If the node fails, the client resubscribes elsewhere and misses messages in between.

        ``async with client.subscribe("news") as messages: async for message in messages: ...``
        """
        return AsyncMessages(self._policy, channels, decode=self._decode)

    async def token(self) -> int | str:
        """Return a token that covers all writes acknowledged so far. Any client can pass it to :meth:`read_after`.

        It is a log index, or on a sharded cluster a string with one index per shard.
        """
        token: int | str = await self._call("RAFT.TOKEN", shape=decoded)
        return token

    def read_after(self, token: int | str) -> None:
        """Make this client's later reads (with ``reads="token"``) see the writes that ``token`` covers, on any node."""
        self._policy.read_after(token)

    async def close(self) -> None:
        """Close the pooled connections. Subscriptions and change streams must be closed separately.

        A command that is blocked in another task raises ClosedError within ``attempt_timeout_s``, unless its reply
        arrives first.
        """
        self._pool.close()

    aclose = close

    def __await__(self) -> Generator[Any, None, Self]:
        """Return the client without connecting, because redis-py programs write ``await from_url(...)``."""
        return asyncio.sleep(0, self).__await__()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def _call(self, *words: Word, shape: Shape | None = None) -> Any:
        request = single_request(words)
        await self._run([request])
        return result_of(request, shape, decode=self._decode)

    def _one_slot(self) -> AsyncOneSlot[T]:
        return AsyncOneSlot(self)

    async def _run(self, requests: Sequence[Request]) -> None:
        if self._policy.nearest is not None:
            for probe in self._policy.nearest.take_probes():
                self._pool.start(partial(drive, probe, self._pool))
        await drive(self._policy.run(requests), self._pool)


async def _scan_all(scan: Callable[[int], Any], items_of: Callable[[Any], Iterable[Any]] = list) -> AsyncIterator[Any]:
    """Yield the items of every page. ``scan`` takes a cursor, and returns the next cursor and a page."""
    cursor = 0
    while True:
        cursor, page = await scan(cursor)
        for item in items_of(page):
            yield item
        if cursor == 0:
            return


async def drive(flow: Generator[Effect, Outcome, R], pool: Pool) -> R:
    """Perform the I/O effects that a policy generator yields, and return the generator's result."""
    try:
        effect = next(flow)
        while True:
            if isinstance(effect, Exchange):
                outcome = await (pool.perform_batched(effect) if effect.batch_key else pool.perform(effect))
            elif isinstance(effect, Exchanges):
                outcome = Outcome(await pool.perform_all(effect.exchanges))
            elif isinstance(effect, Wait):
                await asyncio.sleep(effect.seconds)
                outcome = Outcome()
            else:
                await effect.event.wait()
                outcome = Outcome()
            effect = flow.send(outcome)
    except StopIteration as stop:
        result: R = stop.value
        return result
    finally:
        flow.close()


class AsyncPast(AsyncCommands[T]):
    """A view of an earlier point, with the client's methods. Only reads that name their keys work.

    They raise NoHistoryError or TooOldError if the state of a key at that point is unknown.
    """

    def __init__(self, client: AsyncRaftKV[T], point: Point) -> None:
        self._client: AsyncRaftKV[T] = client
        self._point = point_words(point)

    def _call(self, *words: Word, shape: Shape | None = None) -> Any:
        return self._client._call("HISTORY.AT", *self._point, *words, shape=shape)


class AsyncOneSlot(AsyncCommands[T]):
    """A view of a client that raises CrossSlotError instead of running a transaction across slots."""

    def __init__(self, client: AsyncRaftKV[T]) -> None:
        self._client: AsyncRaftKV[T] = client

    async def _call(self, *words: Word, shape: Shape | None = None) -> Any:
        request = single_request(words)
        request.may_cross_slots = False
        await self._client._run([request])
        return result_of(request, shape, decode=self._client._decode)


class AsyncPipeline(PipelineCommands[T]):
    """Queues commands until :meth:`execute` sends them. Command methods return the pipeline, so calls can be chained.

    Leaving the pipeline's context discards any commands that were not executed.
    """

    def __init__(self, batch: Batch, run: Callable[[Sequence[Request]], Awaitable[None]]) -> None:
        self._batch = batch
        self._run = run

    def add(self, *words: Word) -> Self:
        """Queue any command, given as its name and arguments."""
        self._batch.add(words, None)
        return self

    def execute_command(self, *args: Word) -> Self:
        """Like :meth:`add`, but the first argument may include a subcommand, as in ``"CONFIG GET"``."""
        return self.add(*split_name(args))

    def register_script(self, script: Word) -> AsyncScript:
        """Return a callable that queues a Lua script in this pipeline."""
        return AsyncScript(self, script)

    async def reset(self) -> None:
        """Discard the queued commands."""
        self._batch.queued.clear()

    async def execute(self, *, raise_on_error: bool = True) -> list[Any]:
        """Send the queued commands and return one result per command.

        The first error is raised, unless ``raise_on_error`` is false: then errors are returned as results. If a
        transaction fails as a whole or the call is interrupted, the commands stay queued until :meth:`reset`.
        """
        requests = self._batch.requests()
        await self._run(requests)
        return self._batch.results(requests, raise_on_error=raise_on_error)

    def __await__(self) -> Generator[Any, None, Self]:
        """Return the pipeline without sending anything, because redis-py programs write ``await pipe.set(...)``."""
        return asyncio.sleep(0, self).__await__()

    def __len__(self) -> int:
        return len(self._batch.queued)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._batch.queued.clear()

    def _call(self, *words: Word, shape: Shape | None = None) -> Any:
        self._batch.add(words, shape)
        return self


class AsyncTransaction(AsyncCommands[T]):
    """An optimistic transaction on a dedicated connection. Reads run immediately; writes go through :meth:`multi`.

    It is not retried automatically, because a new connection would lack the watches. See
    :meth:`AsyncRaftKV.transaction`.
    """

    def __init__(self, policy: Policy, pool: Pool, keys: Sequence[Word], *, decode: bool) -> None:
        self._policy = policy
        self._pool = pool
        self._keys = [to_bytes(key) for key in keys]
        self._decode = decode
        self._address = ""
        self._connection: Connection | None = None
        self._clean = False
        self._conflicted = False

    def multi(self) -> AsyncPipeline[T]:
        """Return the pipeline for the writes. Its ``execute()`` applies all of them, or none and raises WatchError."""
        return AsyncPipeline(Batch(transaction=True, decode=self._decode), self._commit)

    async def execute_command(self, *args: Word) -> Any:
        """Send any read, given as its name and arguments, and return the unconverted reply."""
        return await self._call(*split_name(args))

    async def __aenter__(self) -> Self:
        request = Request([[b"WATCH", *self._keys]], RequestKind.READ)
        self._address, self._connection = await drive(self._policy.watch(request), self._pool)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._connection is not None:
            self._pool.release(self._address, self._connection, reusable=self._clean)
            self._connection = None

    async def _call(self, *words: Word, shape: Shape | None = None) -> Any:
        request = single_request(words)
        if request.kind is not RequestKind.READ:
            raise CommandError("only reads are allowed inside a watched transaction; write with multi()")
        await self._run_pinned(request)
        return result_of(request, shape, decode=self._decode)

    async def _commit(self, requests: Sequence[Request]) -> None:
        if self._conflicted:  # the failed EXEC dropped the watches, so another would commit unconditionally
            raise WatchError
        for request in requests:
            self._clean = await self._run_pinned(request)
            self._conflicted = isinstance(request.reply, WatchError)

    async def _run_pinned(self, request: Request) -> bool:
        if self._connection is None:
            raise CommandError("use the transaction inside its with block")
        return await drive(self._policy.run_pinned(request, self._address, self._connection, self._keys), self._pool)
