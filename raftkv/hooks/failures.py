"""The record of hook errors that no client could be told of. It is replicated, and bounded in number and size."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Container
from contextlib import suppress
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError
from raftkv.hooks.hook import Hook
from raftkv.serialization import encode_msgpack

FAILURES_MAX: Final = 128
"""How many failures are kept, of all databases together."""
_WORDS_MAX: Final = 16
_WORD_BYTES_MAX: Final = 256
_ERROR_BYTES_MAX: Final = 512
_FAILURE_BYTES: Final = 1024
"""The typical memory of a failure."""

HookId: TypeAlias = tuple[int, str, bytes]
"""The database, kind and name of a hook."""
_Natural: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]


class Failure(Struct, frozen=True, array_like=True):
    """One error of a hook."""

    hook: HookId
    index: _Natural
    time_ms: _Natural
    key: bytes
    command: list[bytes]
    error: bytes


_decode: Final = msgspec.msgpack.Decoder(tuple[list[Failure], list[tuple[HookId, _Natural]]]).decode


def _shortened(text: bytes, limit: int = _WORD_BYTES_MAX) -> bytes:
    return text if len(text) <= limit else text[:limit] + b"..."


class FailureLog:
    """The latest failures, oldest first, and the number that each hook has ever had."""

    def __init__(self) -> None:
        self.latest: deque[Failure] = deque(maxlen=FAILURES_MAX)
        self.counts: Counter[HookId] = Counter()

    def add(self, ctx: Context, database: int, hook: Hook, key: bytes, command: Argv, error: CommandError) -> None:
        """Record that ``hook`` has failed for ``key``, which ``command`` wrote."""
        hook_id = database, hook.kind, hook.name
        words = [_shortened(word) for word in command[:_WORDS_MAX]] + [b"..."] * (len(command) > _WORDS_MAX)
        text = _shortened(str(error).encode(errors="replace"), _ERROR_BYTES_MAX)
        ctx.keyspace.on_rollback(self._remove_latest, self.latest[0] if len(self.latest) == FAILURES_MAX else None)
        self.latest.append(Failure(hook_id, ctx.index, ctx.now_ms, _shortened(key), words, text))
        self.counts[hook_id] += 1

    def adopt(self, ctx: Context, packed: bytes) -> None:
        """Add the failures that a coordinator has packed, as those of this log entry. It is never rolled back."""
        with suppress(msgspec.DecodeError):
            latest, counts = _decode(packed)
            self.latest += (replace(failure, index=ctx.index) for failure in latest)
            self.counts.update(dict(counts))

    def _remove_latest(self, displaced: Failure | None) -> None:
        self.counts -= Counter([self.latest.pop().hook])
        if displaced is not None:
            self.latest.appendleft(displaced)

    def keep_only(self, hooks: Container[HookId]) -> None:
        """Forget the failures of all other hooks."""
        self.latest = deque((failure for failure in self.latest if failure.hook in hooks), FAILURES_MAX)
        self.counts = Counter({hook: count for hook, count in self.counts.items() if hook in hooks})

    @property
    def memory_bytes(self) -> int:
        """The approximate memory in use."""
        return _FAILURE_BYTES * len(self.latest)

    def pack(self) -> bytes:
        """Serialize the log for a snapshot."""
        return encode_msgpack(([*self.latest], sorted(self.counts.items())))

    def load(self, packed: bytes) -> None:
        """Replace the log with the output of :meth:`pack`. Raises ValueError if that is damaged."""
        latest, counts = _decode(packed)
        self.latest, self.counts = deque(latest, FAILURES_MAX), Counter(dict(counts))
