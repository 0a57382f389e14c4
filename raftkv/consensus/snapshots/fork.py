"""Writes snapshots and computes digests in forked children (:mod:`raftkv.util.forked`), at most one of each at a time."""

from __future__ import annotations

import mmap
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, Generic, TypeVar

import msgspec

from persistence.snapshots import SnapshotWriter
from raftkv.errors import BadValue, BadValuesError
from raftkv.serialization import encode_msgpack
from raftkv.util import forked

MAILBOX_BYTES: Final = 256 * 1024
"""The size of the shared memory in which a forked child returns its result. It fits the longest list of keys whose
values cannot be serialized.
"""
_LENGTH_BYTES: Final = 4

T = TypeVar("T")


class _Mailbox(Generic[T]):
    """Shared memory through which a child returns one value. Unlike a pipe, it never blocks the child."""

    def __init__(self, kind: type[T]) -> None:
        self._kind = kind
        self._memory = mmap.mmap(-1, MAILBOX_BYTES)

    def put(self, value: T) -> None:
        data = encode_msgpack(value)
        self._memory[_LENGTH_BYTES : _LENGTH_BYTES + len(data)] = data
        self._memory[:_LENGTH_BYTES] = len(data).to_bytes(_LENGTH_BYTES)  # written last, in case the child is killed

    def take(self) -> T | None:
        """Return and clear the value that the exited child left, or None if it left none."""
        length = int.from_bytes(self._memory[:_LENGTH_BYTES])
        self._memory[:_LENGTH_BYTES] = bytes(_LENGTH_BYTES)
        data = self._memory[_LENGTH_BYTES : _LENGTH_BYTES + length]
        return msgspec.msgpack.decode(data, type=self._kind) if data else None


class ForkedWriter:
    """Writes one snapshot at a time in a forked child.

    ``begin(index, term, extra)`` opens the file in the child. ``adopt``, with the same arguments, registers the
    completed file with the parent's store.
    """

    def __init__(
        self,
        begin: Callable[[int, int, bytes], SnapshotWriter],
        adopt: Callable[[int, int, bytes], object],
        discard: Callable[[int, int, bytes], object],
    ) -> None:
        """``discard`` deletes the partial file of a failed child."""
        self._begin = begin
        self._adopt = adopt
        self._discard = discard
        self._child = 0
        self._fork_error: OSError | None = None
        self._writing = (0, 0, b"")
        self._mailbox = _Mailbox(list[BadValue])
        self.failure: OSError | BadValuesError | None = None
        """Why the last snapshot failed, if the cause was an operating system error or unserializable values."""

    @property
    def running(self) -> bool:
        """Whether a child is writing, or has finished and has not been polled yet."""
        return self._child != 0 or self._fork_error is not None

    def start(self, index: int, term: int, extra: bytes, chunks: Callable[[], Iterable[bytes]]) -> None:
        """Fork a child that writes the snapshot.

        If the fork fails (out of memory, process limit), :meth:`poll` reports a failed snapshot.
        """
        self._writing = (index, term, extra)

        def write() -> None:
            file = self._begin(index, term, extra)
            try:
                for chunk in chunks():
                    file.write(chunk)
            except BadValuesError as error:
                self._mailbox.put(error.values)
                return
            file.commit()

        try:
            self._child = forked.start(f"snapshot at {index}", write)
        except OSError as error:
            self._fork_error = OSError(error.errno, f"cannot start a child process: {error.strerror}")

    def poll(self) -> bool | None:
        """Check on the forked child that writes the snapshot. The first call after the child has exited returns whether
        the snapshot was written. Other calls return None.

        Never raises, because a failed snapshot must not stop the node.
        """
        if self._fork_error is not None:
            self.failure, self._fork_error = self._fork_error, None
            return False
        if not self._child:
            return None
        status = forked.exit_status(self._child)
        if status is None:
            return None
        self._child = 0
        written, self._writing = self._writing, (0, 0, b"")
        bad = self._mailbox.take()
        if status != 0 or bad:
            self.failure = BadValuesError(bad) if bad else forked.failure(status)
            with suppress(OSError):  # the next snapshot overwrites the file, and a restart deletes it
                self._discard(*written)
            return False
        try:
            self._adopt(*written)
        except OSError as error:  # for example, too many open files
            self.failure = error
            return False
        self.failure = None
        return True


class ForkedDigester:
    """Implements :class:`raftkv.consensus.repair.verification.Digester`."""

    def __init__(
        self,
        compute: Callable[[], tuple[int, list[BadValue]]],
        on_bad_values: Callable[[list[BadValue]], None],
        on_failure: Callable[[str], None],
    ) -> None:
        """``compute`` runs in the forked child and returns the state digest.

        After every digest, ``on_bad_values`` is called with the keys whose values could not be digested, even if there
        are none.
        """
        self._compute = compute
        self._on_bad_values = on_bad_values
        self._on_failure = on_failure
        self._mailbox = _Mailbox(tuple[int, list[BadValue], float])
        self._child = 0
        self._fork_s = self.cpu_s = 0.0

    @property
    def running(self) -> bool:
        """Whether a child is computing, or has finished and has not been polled yet."""
        return self._child != 0

    def start(self) -> None:
        """Fork a child that computes the digest. A failed fork is reported through ``on_failure``."""
        began = time.thread_time()
        try:
            self._child = forked.start("digest", lambda: self._mailbox.put((*self._compute(), time.process_time())))
        except OSError as error:
            self._on_failure(f"cannot start a child process: {error.strerror}")
        self._fork_s = time.thread_time() - began

    def poll(self) -> int | None:
        """Check on the forked child that computes the state digest. Return the digest the first time the child is found
        to have succeeded, and None on every other call.
        """
        status = forked.exit_status(self._child)
        if status is None:
            return None
        self._child = 0
        result = self._mailbox.take()
        if result is None:
            self._on_failure(f"the child process exited with status {status}")
            return None
        digest, bad, child_s = result
        self.cpu_s = self._fork_s + child_s
        self._on_bad_values(bad)
        return digest
