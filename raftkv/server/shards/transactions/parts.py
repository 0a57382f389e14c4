"""Collects the commands that each shard runs for a transaction."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from raftkv.commands.effects import Cause
from raftkv.commands.registry import Argv
from raftkv.machine.shards.transaction_orders import Part
from raftkv.machine.shards.transactions import has_writes
from raftkv.server.shards.transactions.replies import Merged, Source
from raftkv.server.shards.transactions.splitting import Split


class PartsBuilder:
    """The parts of a transaction, each of which starts in ``database``."""

    __slots__ = ("_causes", "_commands", "_database", "_indivisible", "_selected")

    def __init__(self, database: int, shards: Iterable[int], *, all_or_nothing: bool = False) -> None:
        self._database = database
        self._commands: dict[int, list[Argv]] = {shard: [] for shard in shards}
        self._causes: dict[int, dict[int, Cause]] = {}
        self._selected: dict[int, int] = {}
        self._indivisible = {*self._commands} if all_or_nothing else set()

    @property
    def highest_shard(self) -> int:
        """The shard that runs the commands for which any would do."""
        return max(self._commands)

    def has_part(self, shard: int) -> bool:
        """Return whether a shard takes part in the transaction."""
        return shard in self._commands

    def commands_of(self, shard: int) -> list[Argv]:
        """Return the commands of a shard's part so far."""
        return self._commands[shard]

    def add(self, shard: int, database: int, argv: Argv, *, all_or_nothing: bool = False) -> Source:
        """Append a command to a shard's part, after a SELECT if it needs one."""
        commands = self._commands.setdefault(shard, [])
        if database != self._selected.get(shard, self._database):
            self._selected[shard] = database
            commands.append([b"SELECT", b"%d" % database])
        commands.append(argv)
        if all_or_nothing:
            self._indivisible.add(shard)
        return shard, len(commands) - 1

    def remove(self, source: Source) -> None:
        """Take back a command that was added. Only SELECT may follow it."""
        shard, at = source
        del self._commands[shard][at]
        self._causes.get(shard, {}).pop(at, None)

    def set_cause(self, source: Source, cause: Cause) -> None:
        """Have a command that was added reported as the effect of another."""
        shard, at = source
        self._causes.setdefault(shard, {})[at] = cause

    def add_split(self, database: int, split: Split, *, writes: bool, all_or_nothing: bool = False) -> Merged:
        """Append the pieces of one command, and return how to merge their replies."""
        all_or_nothing = all_or_nothing or (writes and len(split.pieces) > 1)
        sources = [self.add(shard, database, argv, all_or_nothing=all_or_nothing) for shard, argv in split.pieces]
        return Merged(sources, split.merge, writes, split.order)

    def parts(self) -> dict[int, Part]:
        """Return the parts by shard."""
        parts = {
            shard: Part(
                self._database, commands, all_or_nothing=shard in self._indivisible, causes=self._causes.get(shard, {})
            )
            for shard, commands in self._commands.items()
        }
        readers = [shard for shard, part in parts.items() if part.commands and not has_writes(part)]
        if len(readers) < sum(map(bool, self._commands.values())):
            parts |= {shard: replace(parts[shard], all_or_nothing=True) for shard in readers}
        return parts
