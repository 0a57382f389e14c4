"""Finds the keys that a tracking client may cache from a request, and has them tracked when its replies leave."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple, Protocol

from raftkv.access.permissions import SCRIPTS
from raftkv.access.script_reads import report_in
from raftkv.access.scripts import unwrap_script
from raftkv.errors import CommandError, InvariantError
from raftkv.fast import split_replies
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Raw, Reply
from raftkv.server.client_state import Client, Flight, ResolvedCommand, resolve


class Tracker(Protocol):
    """A tracking table: the node's own, or that of its proxy."""

    def begin(self, client: Client) -> Flight: ...
    def end(self, client: Client, flight: Flight | None, keys: Iterable[bytes]) -> None: ...
    def caches_unasked(self, client: Client, key: bytes, *, is_written: bool) -> bool: ...
    def flush(self, client: Client) -> None: ...


class _Call(NamedTuple):
    keys: list[bytes]
    writes: bool
    is_script: bool
    is_tracked: bool


def _call_of(resolved: ResolvedCommand | CommandError, *, is_tracked: bool) -> _Call:
    if isinstance(resolved, ResolvedCommand) and (argv := unwrap_script(resolved.argv)) is not resolved.argv:
        resolved = resolve(argv)  # the client sent RAFT.AS itself
    if isinstance(resolved, ResolvedCommand) and (command := resolved.command).scope == "data":
        with suppress(CommandError):
            return _Call(command.keys_of(argv), command.write, argv[0].upper() in SCRIPTS, is_tracked)
    return _Call([], writes=False, is_script=False, is_tracked=False)


def _choice_in(resolved: ResolvedCommand | CommandError) -> bytes:
    if isinstance(resolved, ResolvedCommand) and resolved.command.full_name == "CLIENT CACHING":
        return resolved.argv[2].upper()
    return b""


class CachedReads:
    """The commands of one pipeline, transaction or blocking command of a tracking client."""

    __slots__ = ("_calls", "_client", "_flight", "_is_broadcast", "_tracker")

    def __init__(
        self,
        tracker: Tracker,
        client: Client,
        commands: Iterable[ResolvedCommand | CommandError],
        *,
        is_transaction: bool = False,
        may_be_old: bool = False,
    ) -> None:
        """Call this before the commands run. ``may_be_old`` says that the replies may be those of an earlier attempt."""
        options = client.tracking
        assert options is not None
        self._tracker, self._client, self._is_broadcast = tracker, client, options.broadcast
        self._flight = None if may_be_old else tracker.begin(client)
        self._calls: list[_Call] = []
        is_tracked = options.should_track_next()
        choice = b"YES" if options.opt_in else b"NO" if options.opt_out else None
        for resolved in commands:
            self._calls.append(_call_of(resolved, is_tracked=is_tracked))
            if not is_transaction:
                is_tracked = options.should_track_next()
            elif _choice_in(resolved) == choice:
                is_tracked = options.opt_in  # the command itself runs only after the data commands

    def renew(self) -> None:
        """Note that the commands now read the state that the table follows, so earlier changes are in the replies."""
        self._flight = self._tracker.begin(self._client)

    def finish(self, replies: bytes) -> bytes:
        """Track the keys, and return the encoded replies of a pipeline as the client expects them. Send them at once."""
        if replies and self._has_scripts():
            return b"".join(self._track(_split(replies, len(self._calls))))
        self._track([])
        return replies

    def finish_value(self, value: Reply) -> Reply:
        """Like :meth:`finish`, for the reply to EXEC or to a blocking command."""
        if self._has_scripts():
            head = b"*%d\r\n" % len(self._calls)
            if type(value) is list:
                return [*map(Raw, self._track([encode(item, self._client.proto) for item in value]))]
            if type(value) is Raw and value.startswith(head):
                return Raw(head + self.finish(value[len(head) :]))
        self._track([])
        return value

    def _has_scripts(self) -> bool:
        return any(call.is_script for call in self._calls)

    def _track(self, replies: list[bytes]) -> list[bytes]:
        """Track the keys, and remove the scripts' reports from ``replies``, which has one item for each call or none."""
        client, tracker, keys = self._client, self._tracker, list[bytes]()
        for at, call in enumerate(self._calls):
            # A script that fails, or runs below cluster version 11, has no report. Its declared keys stand in.
            read = call.keys if call.is_script or not call.writes else []
            if replies and call.is_script and (report := report_in(replies[at])) is not None:
                read, replies[at] = report.keys or [], report.reply
                if report.keys is None and (call.is_tracked or self._is_broadcast):
                    tracker.flush(client)
            keys += (key for key in read if call.is_tracked or tracker.caches_unasked(client, key, is_written=False))
            if call.writes:
                keys += (key for key in call.keys if tracker.caches_unasked(client, key, is_written=True))
        tracker.end(client, self._flight, keys)
        return replies


def _split(replies: bytes, count: int) -> list[bytes]:
    if (parts := [replies] if count == 1 else split_replies(replies, [1] * count)) is None:
        raise InvariantError(f"a request did not get its {count} replies")
    return parts
