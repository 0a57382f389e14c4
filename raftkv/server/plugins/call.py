"""One plugin call, as an optimistic transaction.

An attempt watches the call's keys before its first read, runs the function, and commits the queued writes as one
transaction that fails if a key that it read has changed. The call is linearized at that commit. An attempt that only
reads or that fails is checked in the same way, because its reads may not be of one state.

In a client session, the commit also stores the reply, even if that is an error. A retry on any node may run the function
again, but its commit then only returns the stored reply.

With shards, the node's transaction coordinator takes each of these steps, so the keys may be anywhere.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from raftkv.commands.registry import Argv, Command
from raftkv.config import Settings
from raftkv.errors import BusyError, PartialError, RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import TXN, WATCH, Group, SessionRequest, WatchedKey
from raftkv.machine.machine import StateMachine
from raftkv.machine.sessions import RESULT
from raftkv.machine.shards.guard import CrossSlotError, SlotError
from raftkv.machine.transactions import as_all_or_nothing
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_command, encode_commands
from raftkv.protocol.replies import Raw, Reply
from raftkv.protocol.sizes import exceeds
from raftkv.replicator import Applied, Replicator
from raftkv.server.access import AccessControl
from raftkv.server.catalog import CatalogService
from raftkv.server.client_state import (
    LINEARIZABLE,
    Accounting,
    AtomicRead,
    Client,
    IndirectGroup,
    ResolvedCommand,
    completed,
    error_of,
)
from raftkv.server.plugins.invocation import Invocation, input_too_large
from raftkv.server.reads import Readers
from raftkv.server.shards import Shards, Transaction, Watch
from raftkv.server.telemetry import Metrics
from raftkv.server.writes import Forwarder
from raftkv.util.clock import Clock


class ClientPause(Protocol):
    """The part of the node that implements CLIENT PAUSE."""

    def defer_if_paused(self, command: Command, resume: Callable[[], None]) -> bool: ...


class PluginHost(Protocol):
    """The parts of the node that plugins use."""

    settings: Settings
    clock: Clock
    machine: StateMachine
    access: AccessControl
    account: Accounting
    metrics: Metrics
    forwarder: Forwarder
    readers: Readers

    @property
    def replicator(self) -> Replicator: ...
    @property
    def shards(self) -> Shards: ...
    @property
    def catalog(self) -> CatalogService: ...
    @property
    def routing(self) -> ClientPause: ...


@dataclass(frozen=True, slots=True)
class CallRequest:
    """The arguments of PLUGIN.CALL or PLUGIN.CALL_RO."""

    plugin: bytes
    function: bytes
    keys: list[bytes]
    args: list[bytes]
    read_only: bool
    session: SessionRequest | None


async def propose(node: PluginHost, group: Group, sender: Client | None = None) -> Any:
    """Commit a group of commands, and return its result as parsed RESP2. Raises the result if it is an error."""
    result: Any = await completed(lambda done: node.forwarder.submit(IndirectGroup(group, [], sender, done)))
    return _parsed(result[0] if isinstance(result, tuple) else encode(result, 2))


def _parsed(encoded: bytes) -> Any:
    (reply,) = ReplyParser().feed(encoded)
    if isinstance(reply, RaftKVError):
        raise reply
    return reply


def result_group(reply: Reply, session: SessionRequest) -> Group:
    """Build a transaction that only stores a reply in a session, unless one is stored already."""
    return Group(TXN, 0, 1, encode_command([RESULT, encode(reply, 2)]), run=session)


def _encode_read(settings: Settings, done: Applied, replies: list[Reply], error: RaftKVError | None) -> None:
    """Encode the reply to a read at once, because it may share containers with the keyspace."""
    if error is None and exceeds(replies, settings.plugin_max_input_bytes):
        error = input_too_large(settings)
    done(encode(replies[0], 2) if error is None else None, error)


class Attempt:
    """The reads and the commit of one run of a function, with the permissions of the calling client."""

    def __init__(self, node: PluginHost, client: Client, request: CallRequest) -> None:
        self._node, self._client, self._request = node, client, request
        self._watches: list[Watch] = []
        self.invocation = Invocation(
            node.settings, request.keys, request.args, node.clock.wall_ms(), client.proto, read_only=request.read_only
        )

    async def read(self, read: ResolvedCommand) -> bytes:
        """Run a linearizable read, and return its reply in RESP2."""
        node, client = self._node, self._client
        if (denial := self._denial(read)) is not None:
            return encode(denial, 2)
        self._watches = self._watches or await self._watch()
        if not node.shards.enabled:
            reader = node.readers.of(LINEARIZABLE)
            reply: Any = await completed(
                lambda done: reader.add(
                    AtomicRead([read.argv], client.db, partial(_encode_read, node.settings, done), sender=client)
                )
            )
        if node.shards.enabled:  # also if it has become so meanwhile
            try:
                reply = await node.shards.transact(self._transaction([read.argv]))
            except RaftKVError as error:
                raise _without_effect(error) from None
            if len(reply) > node.settings.plugin_max_input_bytes:
                raise input_too_large(node.settings)
        return bytes(reply)

    async def _watch(self) -> list[Watch]:
        node, database, keys = self._node, self._client.db, self._request.keys
        try:
            if node.shards.enabled:
                return await node.shards.watch(database, keys)
            index = int(await propose(node, Group(WATCH, database, 1, encode_command(keys))))
        except RaftKVError as error:
            if node.shards.enabled and error.code in {SlotError.code, CrossSlotError.code}:
                return await node.shards.watch(database, keys)
            raise _without_effect(error) from None
        return [Watch(0, WatchedKey(database, key, index)) for key in dict.fromkeys(keys)]

    def _transaction(self, commands: list[Argv]) -> Transaction:
        timeout_s = self._node.settings.request_timeout_ms / 1000
        return Transaction(self._client.db, commands, timeout_s=timeout_s, branch=self._client.branch)

    async def commit(self, failure: RaftKVError | None) -> Raw | RaftKVError | None:
        """Commit the run's writes, or none if it ended with ``failure``. Return the reply to the call, or None after a
        conflict.
        """
        node, client, invocation, session = self._node, self._client, self.invocation, self._request.session
        if invocation.writes and not failure:
            await self._wait_until_unpaused(invocation.writes[0].command)
        failure = failure or next(filter(None, map(self._denial, invocation.writes)), None)
        writes = [] if failure else [write.argv for write in invocation.writes]
        reply = encode(failure, 2) if failure else invocation.reply
        if not writes and session is None and invocation.reads <= 1:  # one read is linearizable by itself
            return failure or Raw(reply)
        try:
            replies = await self._submit(writes, reply)
        except RaftKVError as error:
            if error.code == SlotError.code:  # a session has stored this, so its client must start anew
                return None if session is None else error
            raise (error if writes or session is not None else _without_effect(error)) from None
        if replies is None:
            return None
        node.account.record_transaction(client, client.db, writes)
        if session is not None and (stored := replies.pop()) != reply:  # an earlier attempt has committed
            reply = encode(ReplyParser().feed(stored)[0], client.proto)
        return _write_error(replies) or error_of(Raw(reply)) or Raw(reply)

    async def _submit(self, writes: list[Argv], reply: bytes) -> Any:
        """Return the replies to the writes, followed in a session by the stored reply, or None after a conflict."""
        node, client, session = self._node, self._client, self._request.session
        watches = tuple(item for item in self._watches if item.key.key in self.invocation.keys_read)
        if node.shards.enabled or any(item.shard for item in watches):
            transaction = self._transaction(writes)._replace(
                is_multi=True, watches=watches, session=session, result=reply
            )
            return _parsed(await node.shards.transact(transaction))
        commands = as_all_or_nothing(writes, node.machine.cluster_version)
        if session is not None:
            commands.append([RESULT, reply])
        watched = tuple(item.key for item in watches)
        group = Group(TXN, client.db, len(commands), encode_commands(commands), watched, session)
        return await propose(node, group, client if writes else None)

    async def _wait_until_unpaused(self, write: Command) -> None:
        """Wait for the end of a CLIENT PAUSE that began after the call was admitted."""
        ended = asyncio.Event()
        while self._node.routing.defer_if_paused(write, ended.set):
            await ended.wait()
            ended.clear()

    def _denial(self, resolved: ResolvedCommand) -> RaftKVError | None:
        access, client = self._node.access, self._client
        if client.deselected:
            return client.no_database_error()
        try:
            access.check(client, resolved.command, resolved.argv)
        except RaftKVError as error:
            access.record_denial(client, error)
            return error
        return None


def _without_effect(error: RaftKVError) -> RaftKVError:
    """Return the error for a failed proposal that held no writes, so that its outcome does not matter."""
    return BusyError(f"the call had no effect: {error.message}") if error.code == UnknownOutcomeError.code else error


def _write_error(replies: list[Any]) -> RaftKVError | None:
    """Return the error for the writes that failed when applied. As in any transaction, the others are not undone."""
    failed = [(at, reply) for at, reply in enumerate(replies, 1) if isinstance(reply, RaftKVError)]
    if not failed:
        return None
    at, first = failed[0]
    if len(failed) == len(replies):
        return first
    return PartialError(
        f"{len(replies) - len(failed)} of {len(replies)} writes were applied; write {at} failed: {first}"
    )
