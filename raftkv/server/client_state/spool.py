"""Delivers the large replies of applied writes no faster than clients read them.

One log entry can produce more replies than the RAM holds. Apply cannot pause, and a reply may be the only copy of a
popped element. So the excess waits in temporary files, and is delivered as the client buffers have room. A
client that is reading such a reply is the last that ``maxmemory_clients`` evicts.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Final

from raftkv.errors import UnknownOutcomeError
from raftkv.machine.batch import SessionRequest
from raftkv.machine.results import ERROR_LENGTH_MAX, DeferredResult, EncodedReplies
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Raw
from raftkv.protocol.sizes import SMALL
from raftkv.server.client_state.memory import SOCKET_BYTES, ClientMemory, Recipient
from raftkv.server.client_state.requests import PendingRequest
from raftkv.server.telemetry import contain
from raftkv.util.callbacks import ignore

PATIENCE_S: Final = 1.0
"""A client that takes nothing for this long has stopped reading."""
POLL_S: Final = 0.002
"""A transport does not report that its buffer has drained."""
FILE_BYTES: Final = 32 * 1024 * 1024
"""A file is freed with its last reply, so a new one begins at this size."""
_OVERTAKING_SHARE: Final = 8
"""A reply up to this fraction of the window does not queue behind larger ones, whose clients may be slow."""
_POLL_GAP_S_MAX: Final = 0.1
"""A longer gap between two polls means that this node was busy, which is not held against its clients."""


class _File:
    """A file of results. It has no name, so a crash leaves nothing behind."""

    def __init__(self, directory: Path) -> None:
        self._file = TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115 -- closed with this object
        weakref.finalize(self, self._file.close)
        self.size = 0

    def store(self, result: Any, proto: int) -> Callable[[], Any]:
        """Write the strings of a result, and return the function that restores it.

        The items of a list come back encoded in RESP version ``proto``, as they would from another node.
        """
        if type(result) is bytes:
            return self._append(result)
        if type(result) is EncodedReplies:
            load, rest = self._append(result.replies), result[1:]
            return lambda: EncodedReplies(load(), *rest)
        is_pair, order = type(result) is tuple, [*map(id, result)]
        items = dict(zip(order, result, strict=True))  # a value that is read many times is written once
        kept = {key: item for key, item in items.items() if _is_small(item)}
        loads = {
            key: self._append(item if is_pair else encode(item, proto))
            for key, item in items.items()
            if key not in kept
        }

        def restore() -> object:
            found = kept | {key: load() if is_pair else Raw(load()) for key, load in loads.items()}
            return (tuple if is_pair else list)(map(found.__getitem__, order))

        return restore

    def _append(self, data: bytes) -> Callable[[], bytes]:
        offset, size = self.size, len(data)
        if os.pwrite(self._file.fileno(), data, offset) < size:
            raise OSError("the disk is full")
        self.size += size
        return lambda: os.pread(self._file.fileno(), size, offset)


@dataclass(slots=True)
class _Progress:
    """How a client is getting on with its large replies."""

    read_at: float
    unsent: int = 0
    on_sent: list[Callable[[], None]] = field(default_factory=list)


class ReplySpool:
    """The large replies to writes, from apply until their clients have read them."""

    def __init__(self, memory: ClientMemory) -> None:
        self._memory = memory
        self.directory = Path()
        self._files: list[weakref.ref[_File]] = []
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque()
        self._recipients: dict[Recipient, _Progress] = {}
        self._produced_bytes = self._delivered_bytes = 0
        """The replies of this event loop iteration, which no client's buffer may count yet."""
        self._now = 0.0
        """A clock that advances with each poll."""
        self._room_at = 0.0
        """When the client buffers last had room."""
        self._has_timer = False

    # ------------------------------------------------------------ during apply
    def defer(
        self, on_sent: Callable[[SessionRequest, int], None], result: Any, size: int, request: PendingRequest | None
    ) -> Any:
        """Implement :attr:`Runner.defer`. ``on_sent`` learns that the whole reply to a session request has left."""
        fits = not self._produced_bytes or self._produced_bytes + size <= self._memory.window
        if fits:
            self._begin_iteration()
            self._produced_bytes += size
        if request is not None and not request.needs_reply:
            return result if fits else DeferredResult(lambda _request, _complete: None)
        if fits and size <= SOCKET_BYTES:
            return result
        load = [result].pop if fits else self.store(result, 2 if request is None else request.proto)
        return DeferredResult(partial(self._submit, on_sent, load, size, is_stored=not fits))

    def _begin_iteration(self) -> None:
        if not (self._produced_bytes or self._delivered_bytes):
            asyncio.get_running_loop().call_soon(self._end_iteration)

    def _end_iteration(self) -> None:
        self._produced_bytes = self._delivered_bytes = 0

    def store(self, result: object, proto: int) -> Callable[[], Any]:
        """Move a result out of memory, and return the function that gets it back or raises OSError."""
        try:
            return self._open_file().store(result, proto)
        except Exception as error:  # noqa: BLE001 -- apply must not fail on this replica alone
            return [result].pop if self._memory.has_spare_ram() else partial(_fail, str(error))

    def _open_file(self) -> _File:
        files = [file for reference in self._files if (file := reference()) is not None]
        if not files or files[-1].size >= FILE_BYTES:
            if shutil.disk_usage(self.directory).free < sum([file.size for file in files]) + 2 * FILE_BYTES:
                raise OSError("the remaining disk space is left to the log")
            files.append(_File(self.directory))
            self._files = [*map(weakref.ref, files)]
        return files[-1]

    # ------------------------------------------------------------ delivery
    def _submit(
        self,
        on_sent: Callable[[SessionRequest, int], None],
        load: Callable[[], Any],
        size: int,
        request: PendingRequest,
        complete: Callable[[Any], object],
        *,
        is_stored: bool,
    ) -> None:
        def deliver() -> None:
            try:
                result = load()
            except OSError as error:
                request.fail(unreadable_error(error))
                return
            for client in request.clients:
                if client.recipient is not None:
                    run = None if request.group is None else request.group.run
                    self.protect(client.recipient, ignore if run is None else partial(on_sent, run, size))
            complete(result)

        if (not self._waiting or size * _OVERTAKING_SHARE <= self._memory.window) and self._admits(size):
            deliver()
        else:
            load = load if is_stored else self.store(load(), request.proto)
            self._waiting.append((size, deliver))
            self._poll_later()

    def when_room(self, action: Callable[[], None], size: int = 0) -> None:
        """Call ``action``, which leads to more large replies, once the client buffers have room for ``size`` bytes."""
        if self._admits(size):
            action()
        else:
            self._waiting.append((size, action))
            self._poll_later()

    def protect(self, recipient: Recipient, on_sent: Callable[[], None] = ignore) -> None:
        """Evict the client last for as long as it reads the reply that it is about to be sent."""
        if not recipient.is_listening:
            return
        progress = self._recipients.setdefault(recipient, _Progress(self._now))
        self._observe(recipient, progress)
        progress.on_sent.append(on_sent)
        self._poll_later()

    def _admits(self, size: int) -> bool:
        """Count a reply as delivered, or return False if it must wait."""
        memory = self._memory
        if size and self._delivered_bytes and self._delivered_bytes + size > memory.window:
            return False
        room = max(memory.limit / 2 - size, SOCKET_BYTES)
        if not self._delivered_bytes or size > SOCKET_BYTES:  # measuring for each short reply would cost too much
            if sum([holder.held_bytes() for holder in memory.protected]) > room:
                return False
            if memory.holds_at_most(room):
                self._room_at = self._now
            elif self._now - self._room_at < PATIENCE_S:  # after that, the other buffers have to give way
                return False
        self._begin_iteration()
        self._delivered_bytes += size
        return True

    def _observe(self, recipient: Recipient, progress: _Progress) -> None:
        before, progress.unsent = progress.unsent, recipient.unsent_bytes()
        if progress.unsent < before or not progress.unsent:
            progress.read_at = self._now
        if self._now - progress.read_at < PATIENCE_S:
            self._memory.protected.add(recipient)
        else:
            self._memory.protected.discard(recipient)

    def _poll_later(self) -> None:
        if not self._has_timer:
            self._has_timer, loop = True, asyncio.get_running_loop()
            loop.call_later(POLL_S, self._poll, loop.time())

    def _poll(self, since: float) -> None:
        self._has_timer = False
        self._now += min(asyncio.get_running_loop().time() - since, _POLL_GAP_S_MAX)
        for recipient, progress in [*self._recipients.items()]:
            self._observe(recipient, progress)
            if not progress.unsent:
                del self._recipients[recipient]
                self._memory.protected.discard(recipient)
                for on_sent in () if recipient.has_lost_output else progress.on_sent:
                    on_sent()
        self._delivered_bytes = 0  # or the replies that overtake could hold the queue up for good
        while self._waiting and self._admits(self._waiting[0][0]):
            with contain("reply"):
                self._waiting.popleft()[1]()
        if self._waiting or self._memory.protected:
            self._poll_later()


def _is_small(reply: object) -> bool:
    return type(reply) in SMALL or (isinstance(reply, Exception) and len(str(reply)) <= ERROR_LENGTH_MAX)


def _fail(reason: str) -> None:
    raise OSError(reason)


def unreadable_error(error: OSError) -> UnknownOutcomeError:
    return UnknownOutcomeError(
        f"the commands were applied, but neither RAM nor disk could hold their replies ({error}); free some disk space, "
        "or request less data at once"
    )
