"""Plugins as a component of the node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from hashlib import sha256
from random import Random
from typing import Final
from weakref import WeakValueDictionary

from raftkv.commands.args import printable_arg
from raftkv.errors import BusyError, CommandError, RaftKVError
from raftkv.machine.batch import Group, SessionRequest, commands_in
from raftkv.machine.plugins import Plugin, delete_group, load_group
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Reply
from raftkv.server.client_state import Client, completed
from raftkv.server.plugins.call import Attempt, CallRequest, PluginHost, propose, result_group
from raftkv.server.plugins.compiler import Compiled, Compiler
from raftkv.server.plugins.sandbox import Sandbox
from raftkv.server.plugins.values import PluginError
from raftkv.server.runtime import Component
from raftkv.versions import EXTENSIONS

QUEUE_S: Final = 2.0
"""How long a call waits for its keys, and then for a thread."""
BACKOFF_S_MIN: Final = 0.001
BACKOFF_S_MAX: Final = 0.032


class PluginService(Component):
    """Loads, deletes and calls plugins. It starts no thread and does not import wasmtime until one is used."""

    def __init__(self, node: PluginHost) -> None:
        self._node = node
        self._compiler = Compiler()
        self._pruned_at = 0
        """The checksum of the plugins when the compiler's cache was last pruned."""
        self._sandboxes = [Sandbox(node.settings.plugin_max_stack_bytes) for _ in range(node.settings.plugin_threads)]
        self._idle: asyncio.LifoQueue[Sandbox] = asyncio.LifoQueue()
        for sandbox in self._sandboxes:
            self._idle.put_nowait(sandbox)
        self._key_locks: WeakValueDictionary[tuple[int, bytes], asyncio.Lock] = WeakValueDictionary()
        self._rng = Random()  # noqa: S311 -- jitter

    @property
    def running(self) -> int:
        """The number of functions that are running on this node."""
        return sum(sandbox.is_busy for sandbox in self._sandboxes)

    def step(self) -> None:
        if self._pruned_at != self._node.machine.plugins.checksum:
            self._prune()

    async def stop(self) -> None:
        self._compiler.close()
        for sandbox in self._sandboxes:
            sandbox.close()

    def _prune(self) -> None:
        plugins = self._node.machine.plugins
        self._pruned_at = plugins.checksum
        self._compiler.retain({plugin.digest for plugin in plugins.by_name.values()})

    # ------------------------------------------------------------ the table
    async def current(self) -> dict[bytes, Plugin]:
        """Return the plugins by name, linearizably."""
        await completed(self._node.replicator.read_barrier)
        return self._node.machine.plugins.by_name

    async def load(self, name: bytes, module: bytes, session: SessionRequest | None, *, replace: bool) -> None:
        """Validate a module by compiling it, and store it on all members.

        Compiling can outlast a client's attempt, so several nodes may be loading the module for one request. The
        session keeps the first outcome, even a refusal, so that a late attempt cannot undo a newer change.
        """
        refused = b""
        try:
            compiled = await self._validate(module)
            group = load_group(name, module, compiled.functions, replace=replace)._replace(run=session)
        except CommandError as refusal:
            if session is None or self._node.machine.cluster_version not in EXTENSIONS:
                raise
            group, refused = result_group(refusal, session), encode(refusal, 2)
        try:
            await self._change(group, refused)
        finally:
            self._prune()

    async def _validate(self, module: bytes) -> Compiled:
        if len(module) > (limit := self._node.settings.plugin_max_module_bytes):
            raise CommandError(f"the module exceeds plugin_max_module_bytes ({limit}); strip it, or raise the limit")
        return await self._compile(module, sha256(module).digest())

    async def delete(self, name: bytes) -> int:
        """Remove a plugin from all members, and return 1 if it existed. Running calls finish."""
        return await self._change(delete_group(name))

    async def _change(self, group: Group, refusal: bytes = b"") -> int:
        node = self._node
        if node.shards.enabled and not (group.run and node.machine.sessions.has_reply(group.run)):
            return await node.catalog.change_plugins(commands_in(group)[0][1:], group.run, refusal)
        if isinstance(outcome := await propose(node, group), list):  # a stored refusal
            raise ReplyParser().feed(outcome[0])[0]
        return int(outcome)

    async def _compile(self, module: bytes, digest: bytes) -> Compiled:
        return await self._compiler.compile(module, digest, self._node.settings.plugin_compile_timeout_ms / 1000)

    # ------------------------------------------------------------ calls
    async def call(self, client: Client, request: CallRequest) -> Reply:
        """Run a function until an attempt commits without a conflict, and return its reply."""
        node = self._node
        if client.eventual:
            raise CommandError(
                "a plugin call is a transaction that needs consensus, and this database is eventual; use a linearizable database"
            )
        plugin = (await self.current()).get(request.plugin)
        if node.machine.cluster_version not in EXTENSIONS:
            raise CommandError(f"plugins need cluster version {EXTENSIONS.start}; upgrade all members")
        try:
            compiled = await self._compiled_for(request, plugin)
        except CommandError as error:  # an earlier attempt of a session request may have succeeded elsewhere
            return await Attempt(node, client, request).commit(error)
        async with self._turn(client.db, [] if request.read_only else request.keys):
            for retry in range(node.settings.plugin_max_retries + 1):
                if retry:
                    await asyncio.sleep(self._rng.uniform(0, min(BACKOFF_S_MAX, BACKOFF_S_MIN * 2**retry)))
                attempt = Attempt(node, client, request)
                if request.session is not None and node.machine.sessions.has_reply(request.session):
                    return await attempt.commit(None)  # another run could outlast the client's attempt again
                reply = await attempt.commit(await self._run(compiled, request, attempt))
                outcome = "conflict" if reply is None else "error" if isinstance(reply, RaftKVError) else "ok"
                node.metrics.plugin_runs[outcome] += 1
                node.metrics.plugin_fuel += attempt.invocation.fuel_used
                if reply is not None:
                    return reply
        raise BusyError(
            "other clients changed the call's keys in every attempt (plugin_max_retries); nothing was written"
        )

    async def _compiled_for(self, request: CallRequest, plugin: Plugin | None) -> Compiled:
        name = printable_arg(request.plugin)
        if plugin is None:
            raise CommandError(f"no such plugin '{name}'; load it with PLUGIN.LOAD")
        if request.function not in plugin.functions:
            raise CommandError(f"plugin '{name}' has no function '{printable_arg(request.function)}'; see PLUGIN.LIST")
        return await self._compile(plugin.module, plugin.digest)

    async def _run(self, compiled: Compiled, request: CallRequest, attempt: Attempt) -> RaftKVError | None:
        """Run the function once, and return its failure, if any. Errors of the cluster or the node are raised."""
        async with _queued("all plugin_threads of this node are busy"):
            sandbox = await self._idle.get()
        try:
            await sandbox.run(compiled, request.function.decode(), attempt.invocation, attempt.read)
            failure = attempt.invocation.failure
        except CommandError as error:
            failure = error
        finally:
            self._idle.put_nowait(sandbox)
        if failure is None or isinstance(failure, PluginError):
            return failure
        if not isinstance(failure, RaftKVError):
            raise failure
        name = printable_arg(request.plugin), printable_arg(request.function)
        return CommandError(f"{'.'.join(name)} failed and wrote nothing: {failure.message}", code=failure.code)

    @asynccontextmanager
    async def _turn(self, database: int, keys: list[bytes]) -> AsyncIterator[None]:
        """Wait for this node's earlier calls with any of the keys, which could only conflict with this one."""
        async with AsyncExitStack() as held:
            async with _queued("earlier plugin calls on this node still use the keys"):
                for key in sorted(set(keys)):
                    await held.enter_async_context(self._key_locks.setdefault((database, key), asyncio.Lock()))
            yield


@asynccontextmanager
async def _queued(cause: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(QUEUE_S):
            yield
    except TimeoutError:
        raise BusyError(f"{cause}; nothing was written") from None
