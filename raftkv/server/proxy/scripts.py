"""Makes the script caches of all shards look like one, although EVAL fills only that of the shard on which it runs.

The first EVALSHA of such a script waits until the other shards have a copy. Sending it again after NOSCRIPT instead
would let the rest of its pipeline overtake it.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any, Final

from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv
from raftkv.commands.scripts.locks import is_built_in
from raftkv.commands.scripts.runtime import digest_of
from raftkv.errors import RaftKVError
from raftkv.server.connections import ConnectionHost
from raftkv.store.library import TRANSIENT_MAX

EVAL_WAIT_S: Final = 0.25
"""How long an EVAL waits until its script is cached. It does not need that, and a shard may be down."""
_BY_DIGEST: Final = frozenset({b"EVALSHA", b"EVALSHA_RO"})
_DIGEST_LENGTH: Final = 40
_DIGEST_HEAD: Final = b"\n$40\r\n"
_CALLED_DIGEST: Final = re.compile(rb"\nEVALSHA(?:_RO)?\r\n\$40\r\n([0-9a-f]{40})\r", re.IGNORECASE)


class SharedScripts:
    """Remembers the scripts that this node has copied. A shard that was down then, or has evicted one, says NOSCRIPT."""

    def __init__(self, node: ConnectionHost, spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]) -> None:
        self._node, self._spawn = node, spawn
        self._shared: set[bytes] = set()
        self._valid_for: object = None

    def is_shared(self, digest: bytes) -> bool:
        """Return whether the shards need no copy of a script, given its digest in lower case."""
        machine = self._node.machine
        if machine.keyspace.library.is_loaded(digest) or is_built_in(digest):
            return True
        return digest in self._shared and self._valid_for == self._state()

    def _state(self) -> object:
        """Return what changes with SCRIPT FLUSH, and with a new shard."""
        machine = self._node.machine
        return machine.catalog.generation, len(machine.shards.directory.shards)

    def are_shared(self, raw: bytes) -> bool:
        """Return whether encoded commands can run without :meth:`share`."""
        return _DIGEST_HEAD not in raw or all(self.is_shared(digest.lower()) for digest in _CALLED_DIGEST.findall(raw))

    def is_ready(self, argv: Argv) -> bool:
        """Return whether a coordinator can run a command without :meth:`share`."""
        name, *first = unwrap_script(argv)[:2]
        if first and name.upper() == b"EVAL":
            return self.is_shared(digest_of(first[0]))
        return not (first and name.upper() in _BY_DIGEST) or self.is_shared(first[0].lower())

    async def share(self, commands: Iterable[Argv], *, is_coordinated: bool = True) -> None:
        """Copy the scripts that the commands call by digest, including those that an EVAL among them will cache. A
        coordinator may run an EVAL itself, which would cache it nowhere, so those are copied too.
        """
        calls = [argv for argv in map(unwrap_script, commands) if len(argv) > 1]
        called = [argv[1].lower() for argv in calls if argv[0].upper() in _BY_DIGEST]
        needed = [digest for digest in called if not self.is_shared(digest)]
        if not (needed or is_coordinated):
            return
        texts = {digest_of(argv[1]): argv[1] for argv in calls if argv[0].upper() == b"EVAL"}
        sent = [digest for digest in texts if is_coordinated and not self.is_shared(digest)]
        if needed:
            await self._copy(needed + sent, texts)
        elif sent:
            await asyncio.wait([self._spawn(self._copy(sent, texts))], timeout=EVAL_WAIT_S)

    async def _copy(self, digests: list[bytes], texts: dict[bytes, bytes]) -> None:
        with suppress(RaftKVError):  # the command's own shard has the last word
            await self.find(digests, texts)

    async def find(self, digests: list[bytes], texts: dict[bytes, bytes]) -> set[bytes]:
        """Return the digests that any shard or ``texts`` has, after copying their scripts. Raises RaftKVError."""
        state = self._state()
        wanted = [digest for digest in dict.fromkeys(digests) if len(digest) == _DIGEST_LENGTH]
        found = await self._node.catalog.share_scripts(wanted, texts)
        if state != self._valid_for or len(self._shared) > TRANSIENT_MAX:
            self._shared, self._valid_for = set(), state
        self._shared |= found
        return found
