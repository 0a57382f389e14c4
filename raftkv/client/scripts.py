"""Callable Lua scripts, as returned by ``register_script``."""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Sized
from hashlib import sha1
from typing import Any, Final

from raftkv.client.conversion import Word, to_bytes
from raftkv.client.errors import ResponseError

_NOT_CACHED: Final = "NOSCRIPT"


class _RegisteredScript:
    """A script that is sent by its digest, and in full only if the cluster has not cached it.

    A pipeline always gets the full script, because a retry after NOSCRIPT would run out of order.
    """

    def __init__(self, registered_client: Any, script: Word) -> None:
        self.registered_client = registered_client
        self.script = script
        self.sha = sha1(to_bytes(script), usedforsecurity=False).hexdigest()

    def _bind(self, keys: Sequence[Word] | None, args: Iterable[Word] | None, client: Any) -> tuple[Any, list[Word]]:
        return self.registered_client if client is None else client, [len(keys or ()), *(keys or ()), *(args or ())]


def _is_pipeline(client: Any) -> bool:
    return isinstance(client, Sized)  # a pipeline's length is that of its queue, and a client has none


class Script(_RegisteredScript):
    """A Lua script of the blocking client: ``script(keys=["k"], args=[1])``."""

    def __call__(
        self, keys: Sequence[Word] | None = None, args: Iterable[Word] | None = None, client: Any = None
    ) -> Any:
        """Run the script and return its result. ``client`` may be another client, or a pipeline to queue it in."""
        client, words = self._bind(keys, args, client)
        if not _is_pipeline(client):
            try:
                return client.evalsha(self.sha, *words)
            except ResponseError as error:
                if error.code != _NOT_CACHED:
                    raise
        return client.eval(self.script, *words)


class AsyncScript(_RegisteredScript):
    """A Lua script of the asyncio client: ``await script(keys=["k"], args=[1])``."""

    async def __call__(
        self, keys: Sequence[Word] | None = None, args: Iterable[Word] | None = None, client: Any = None
    ) -> Any:
        """Run the script and return its result. ``client`` may be another client, or a pipeline to queue it in."""
        client, words = self._bind(keys, args, client)
        if _is_pipeline(client):
            return client.eval(self.script, *words)
        try:
            return await client.evalsha(self.sha, *words)
        except ResponseError as error:
            if error.code != _NOT_CACHED:
                raise
        return await client.eval(self.script, *words)
