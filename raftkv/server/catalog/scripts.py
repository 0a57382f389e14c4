"""Gets scripts to the shards that need them, also while other shards are down. It does no I/O.

A script is named by its digest, so its copies cannot conflict and need no order. A shard may therefore cache one at any
time, as EVAL does. Only shard 0 makes a script part of the catalog, which reaches every shard and is never evicted.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from raftkv.commands.registry import Argv
from raftkv.commands.scripts.runtime import digest_of
from raftkv.errors import BusyError, CommandError, NoLeaderError, RaftKVError, UnknownOutcomeError
from raftkv.machine.catalog import CacheScript, catalog_group
from raftkv.protocol.encoder import encode
from raftkv.rules import versioned
from raftkv.server.catalog.control import CatalogControl
from raftkv.server.shards import Method, ShardControl, gather

LOAD_S: Final = 1.5
"""How long SCRIPT LOAD waits for shard 0. All waits together must be shorter than the timeouts of clients."""
COPY_S: Final = 1.0
"""How long a client waits for a shard that it may not need."""
_UNAVAILABLE: Final = frozenset({BusyError.code, NoLeaderError.code, UnknownOutcomeError.code})


class _Cached(Struct):
    generation: int
    digests: list[bytes]


_FIND: Final = Method[list[bytes], _Cached]("catalog.find_scripts", list[bytes], _Cached)
_READ: Final = Method[bytes, bytes]("catalog.read_script", bytes, bytes)
_CACHE: Final = Method[CacheScript, bool]("catalog.cache_script", CacheScript, bool)


class ScriptSharing:
    """One node's part in copying scripts. Its coroutines run as tasks, and raise RaftKVError."""

    def __init__(self, shards: ShardControl, catalog: CatalogControl) -> None:
        self._replica, self._rpc, self._catalog = shards.replica, shards.rpc, catalog
        self._rpc.register_steps(_FIND, self._serve_find)
        self._rpc.register_steps(_READ, self._serve_read)
        self._rpc.register_steps(_CACHE, self._serve_cache)

    def _shards(self) -> list[int]:
        return [shard.number for shard in self._replica.state.directory.live_shards]

    async def load(self, database: int, argv: Argv) -> bytes:
        """Run SCRIPT LOAD, and return its encoded reply once the shards that answer have the script."""
        call_later, text = self._replica.call_later, argv[2]
        others = [shard for shard in self._shards() if shard]
        try:
            reply = await self._catalog.commit(database, argv, LOAD_S)
        except RaftKVError as error:
            if error.code not in _UNAVAILABLE:
                raise
            outcomes = await gather(call_later, (self._cache(shard, CacheScript(text)) for shard in others))
            if True not in outcomes:
                errors = (item for item in outcomes if isinstance(item, RaftKVError))
                raise next((item for item in errors if item.code not in _UNAVAILABLE), error) from None
            return bytes(encode(digest_of(text), 2))
        await gather(call_later, (self._deliver(shard, text) for shard in others))
        return reply

    async def _deliver(self, shard: int, text: bytes) -> None:
        try:
            await self._catalog.publish_to(shard, COPY_S)
        except RaftKVError:  # shard 0 may have failed, rather than that shard
            await self._cache(shard, CacheScript(text))

    async def share(self, digests: list[bytes], texts: Mapping[bytes, bytes]) -> set[bytes]:
        """Copy scripts from any shard, or from ``texts``, to the shards that lack them. Return those that were found."""
        call_later, shards = self._replica.call_later, self._shards()
        outcomes = await gather(call_later, (self._rpc.request(shard, _FIND, digests, COPY_S) for shard in shards))
        answers = {shard: item for shard, item in zip(shards, outcomes, strict=True) if isinstance(item, _Cached)}
        if not answers:
            raise next(item for item in outcomes if isinstance(item, RaftKVError))
        # A shard of an earlier generation has yet to hear of a SCRIPT FLUSH.
        generation = max(item.generation for item in answers.values())
        holders = {
            digest: shard for shard, item in answers.items() if item.generation == generation for digest in item.digests
        }
        cached = {shard: set(item.digests) for shard, item in answers.items()}
        found = [digest for digest in digests if digest in holders or digest in texts]
        for digest in found:
            if lacking := [shard for shard in answers if digest not in cached[shard]]:
                text = (
                    texts[digest]
                    if digest in texts
                    else await self._rpc.request(holders[digest], _READ, digest, COPY_S)
                )
                await gather(call_later, (self._cache(shard, CacheScript(text, generation)) for shard in lacking))
        return set(found)

    async def _cache(self, shard: int, order: CacheScript) -> bool:
        return await self._rpc.request(shard, _CACHE, order, COPY_S)

    async def _serve_find(self, digests: list[bytes]) -> _Cached:
        await self._replica.barrier()
        machine = self._replica.machine
        scripts = machine.keyspace.library.scripts
        return _Cached(machine.catalog.generation, [digest for digest in digests if digest in scripts])

    async def _serve_read(self, digest: bytes) -> bytes:
        await self._replica.barrier()
        text = self._replica.machine.keyspace.library.scripts.get(digest)
        if text is None:
            raise CommandError("No matching script. Please use EVAL.", code="NOSCRIPT")
        return text

    async def _serve_cache(self, order: CacheScript) -> bool:
        await self._log_script(order, self._replica.machine.cluster_version)
        return True

    @versioned
    async def _log_script(self, order: CacheScript, _version: int) -> None:
        await self._replica.commit_group(catalog_group(order))
