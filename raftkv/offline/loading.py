"""Commands of append-only files, run as Redis runs them when it starts.

Each was written for the time at which it ran, and later ones build on it: a key whose deadline has passed by today may
have been given more time by the next line. So nothing expires before the end of the file, and only what is there then
is imported.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftkv.commands.args import INT64_MIN
from raftkv.commands.registry import Argv, Context
from raftkv.errors import RaftKVError
from raftkv.machine.runner import Runner
from raftkv.offline.aof import Replay
from raftkv.offline.dialect import translated
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb_reader import Library, Skipped
from raftkv.store.rebuild import Piece, commands, pieces

_BEFORE_ALL_DEADLINES: Final = INT64_MIN


class _AtStart(Context):
    """Lives that are given in seconds begin now, though no deadline has passed yet."""

    __slots__ = ("wall_ms",)

    def __init__(self, keyspace: Keyspace, now_ms: int) -> None:
        super().__init__(keyspace)
        self.wall_ms = now_ms

    @property
    def now_ms(self) -> int:
        return self.wall_ms


class Loaded:
    """What is there after all that was taken."""

    def __init__(self, now_ms: int) -> None:
        self.keyspace = Keyspace()
        self.keyspace.now_ms = _BEFORE_ALL_DEADLINES
        self._context = _AtStart(self.keyspace, now_ms)
        self._runner = Runner()
        self.failed = 0
        """Commands that were refused. They were when they were written, or they would not be in the file so."""

    def take(self, event: Piece | Replay | Library) -> None:
        """Run commands, or add a key or a library of the RDB in front of them."""
        if isinstance(event, Library):
            event = Replay(0, [[b"FUNCTION", b"LOAD", b"REPLACE", event.text]])
        if isinstance(event, Replay):
            for argv in event.commands:
                self._replay(event.database, argv)
            return
        if event.expire_at_ms is not None:
            event = event._replace(expire_at_ms=max(1, event.expire_at_ms))
        self._context.db_index = event.database
        replies = self._runner.run(self._context, list(commands(event)))
        self.failed += sum(isinstance(reply, RaftKVError) for reply in replies)

    def _replay(self, database: int, argv: Argv) -> None:
        try:
            for one in translated(argv, self.keyspace[database]):
                if not isinstance(one, Skipped):  # the reader of the file has told of that
                    self.run(database, one, self._context.wall_ms)
        except RaftKVError:
            self.failed += 1

    def run(self, database: int, argv: Argv, now_ms: int) -> None:
        """One more command, at a later time. Raises CommandError."""
        self._context.db_index, self._context.wall_ms = database, now_ms
        (reply,) = self._runner.run(self._context, (argv,))
        if isinstance(reply, RaftKVError):
            raise reply

    def functions(self) -> list[Library]:
        """The libraries that were loaded."""
        return [Library(text) for text in self.keyspace.library.functions.values()]

    def content(self) -> Iterator[Piece]:
        """Every key, also of those whose time has passed."""
        for number, database in enumerate(self.keyspace.databases):
            yield from pieces(number, database)
