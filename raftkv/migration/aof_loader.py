"""Replays the commands of append-only files into a local keyspace, as Redis does at startup.

Each command ran in the past, and later commands depend on it: a key that has expired by now may have its TTL extended
by the next command. So nothing expires during the replay, and only the final state is imported.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftkv.commands.args import INT64_MIN
from raftkv.commands.registry import Argv, Context
from raftkv.errors import RaftKVError
from raftkv.machine.runner import Runner
from raftkv.migration.aof import AofCommands
from raftkv.migration.command_translation import translate_command
from raftkv.migration.left_out import PLACEHOLDER, around_placeholders, created_keys, dependent_key, key_name, leave_out
from raftkv.migration.pending_entries import with_lost_entries
from raftkv.migration.time_series import refused_samples, with_timestamps
from raftkv.offline.tier import TemporaryTier
from raftkv.store.keyspace import DATABASES_MAX, Keyspace
from raftkv.store.rdb.reader import Library, Skipped
from raftkv.store.rdb.rebuild import Piece, commands, pieces
from raftkv.store.value_types.strings import STRING

COMMANDS_PER_TRIM: Final = 32
_BEFORE_ALL_EXPIRIES: Final = INT64_MIN


class _LoadingContext(Context):
    """The command context for replaying an append-only file. Relative TTLs count from the wall clock, but no key
    expires during the replay.
    """

    wall_ms: int = 0

    @property
    def now_ms(self) -> int:
        return self.wall_ms


class AofLoader:
    """A keyspace built from RDB keys and replayed commands, in which keys never expire. Values that do not fit in
    memory go to a temporary tier.
    """

    def __init__(self, now_ms: int, database_count: int = DATABASES_MAX) -> None:
        self.keyspace = Keyspace()
        self.keyspace.grow(database_count)
        self.keyspace.now_ms = _BEFORE_ALL_EXPIRIES
        self._context = _LoadingContext(self.keyspace, wall_ms=now_ms)
        self._runner = Runner()
        self._tier = TemporaryTier()
        self._untrimmed = 0
        self.failed = 0
        """The number of commands that returned an error during the replay."""
        self.failures: dict[Skipped, None] = {}
        """The distinct names and keys of those commands."""
        self.has_placeholders = False
        """Whether a key has ever been left out (:mod:`raftkv.migration.left_out`)."""
        self.reported: set[bytes] = set()
        """The names of the left-out keys that the user has been told of."""

    def apply(self, event: Piece | AofCommands | Library | Skipped) -> None:
        """Replay commands, or add a key or function library from the RDB preamble."""
        if isinstance(event, Skipped):
            if event.key is None or event.database is None or event.database >= len(self.keyspace.databases):
                return
            self.has_placeholders = True
            self.reported.add(event.key)
            event = Piece(event.database, event.key, STRING, [PLACEHOLDER], event.expire_at_ms)
        if isinstance(event, Library):
            event = AofCommands(0, [[b"FUNCTION", b"LOAD", b"REPLACE", event.text]])
        if isinstance(event, AofCommands):
            for argv in event.commands:
                self._replay(event.database, argv, is_own=event.are_own)
                self.trim()
            return
        if event.expire_at_ms is not None:
            event = event._replace(expire_at_ms=max(1, event.expire_at_ms))
        self._context.db_index = event.database
        replies = self._runner.run(self._context, list(commands(event)))
        if failed := sum(isinstance(reply, RaftKVError) for reply in replies):
            self.failed += failed
            self.failures[Skipped("key that could not be loaded whole", key_name(event.key))] = None
        self.trim()

    def trim(self) -> None:
        """Keep memory use bounded. Call this after each :meth:`run`. Raises RaftKVError."""
        self._untrimmed += 1
        if self._untrimmed >= COMMANDS_PER_TRIM:
            self._untrimmed = 0
            self._tier.trim(self.keyspace, {})

    def translate(self, number: int, argv: Argv, now_ms: int) -> Iterator[Argv | Skipped]:
        """Like :func:`translate_command`, but keys that are left out stay so."""
        database = self.keyspace.databases[number]
        if argv[0].upper() == b"COPY" and argv[1:] and argv[1] not in database:
            # Redis propagates only a COPY that took effect, so a skipped command has created the source.
            self.has_placeholders = True
            yield leave_out(argv[1])
        for item in translate_command(with_timestamps(argv, database, now_ms), database):
            if not isinstance(item, Skipped):
                yield from around_placeholders(item, database) if self.has_placeholders else (item,)
                continue
            yield item
            if item.key is not None:
                self.has_placeholders = True
                self.reported.add(item.key)
                yield leave_out(item.key)

    def instead_of(self, number: int, failed: Argv) -> list[Argv]:
        """Return the commands that leave out the keys which a failed command should have created."""
        keys = created_keys(failed, self.keyspace.databases[number])
        self.has_placeholders |= bool(keys)
        return [leave_out(key) for key in keys]

    def _replay(self, database: int, argv: Argv, *, is_own: bool) -> None:
        try:
            for item in [argv] if is_own else self.translate(database, argv, self._context.wall_ms):
                if not isinstance(item, Skipped):  # the AOF reader has already reported it
                    self.failures |= dict.fromkeys(self.run(database, item, self._context.wall_ms))
        except RaftKVError:
            self.failed += 1
            self.failures[Skipped("command that failed", key_name(b" ".join(argv[:2])))] = None
            for item in self.instead_of(database, argv):
                self.run(database, item, self._context.wall_ms)

    def run(self, database: int, argv: Argv, now_ms: int) -> list[Skipped]:
        """Run one command at time ``now_ms``, and return the parts of it that failed. Raises CommandError."""
        self._context.db_index, self._context.wall_ms = database, now_ms
        (reply,) = self._runner.run(self._context, (argv,))
        if isinstance(reply, RaftKVError):
            raise reply
        return refused_samples(argv, reply)

    def functions(self) -> list[Library]:
        """Return the loaded function libraries."""
        return [Library(text) for text in self.keyspace.library.functions.values()]

    def content(self) -> Iterator[Piece | Skipped]:
        """Yield every key, including those whose expiry time has passed, and report further keys that are left out."""
        for number, database in enumerate(self.keyspace.databases):
            for piece in with_lost_entries(pieces(number, database)):
                if isinstance(piece, Skipped) or piece.elements != [PLACEHOLDER]:
                    yield piece
                elif piece.key not in self.reported:
                    yield dependent_key(piece.key)
