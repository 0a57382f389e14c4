"""Picks the commands that are looked at: all while there are few, and a fixed number a second under load.

Looking costs credit, which time brings back. While there is credit, every command is picked. In debt, the chance halves
with every :data:`HALVING` owed, so it settles where spending equals income, whatever the load. The distance to the next
pick is drawn from the geometric distribution: that is the same as a throw for each command, so no rhythm of a client can
hide a key, and a batch in which nothing is picked costs one subtraction.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import log, log1p
from random import Random
from typing import Final

from xxhash import xxh3_64_hexdigest

from raftkv.access.scripts import AS
from raftkv.commands.registry import Argv, lookup
from raftkv.errors import CommandError
from raftkv.server.analytics.histories import Histories
from raftkv.server.analytics.windows import Windows

CREDIT_PER_S: Final = 100
"""One pays for a look at one key."""
CREDIT_MAX: Final = 5_000
HALVING: Final = 100
DEBT_MAX: Final = 20 * HALVING
PARSED_BYTES_PER_CREDIT: Final = 4096
KEYS_MAX: Final = 256
"""Of a command with more keys, about so many are looked at."""
NAME_BYTES_MAX: Final = 128
_NEVER: Final = 1 << 62


def short_name(key: bytes) -> bytes:
    """What is kept of a key's name: of a long one its beginning and a hash."""
    return key if len(key) <= NAME_BYTES_MAX else b"%b...%b" % (key[:NAME_BYTES_MAX], xxh3_64_hexdigest(key).encode())


class Sampler:
    """Of one node. It knows the time from :meth:`step` alone."""

    def __init__(self, now: float, rng: Random) -> None:
        self._rng = rng
        self.now = now
        self.enabled = True
        self.skip = 0
        """Commands that pass before the next is picked. Who has no more than that may just subtract them."""
        self.reset()

    def reset(self) -> None:
        """Forget all that was seen."""
        self.windows = Windows(self.now)
        self.histories = Histories()
        self._credit = float(CREDIT_MAX)
        self._draw()

    def enable(self, wanted: bool) -> None:
        """Counts with a gap in them would be wrong: they begin anew."""
        if wanted != self.enabled:
            self.enabled = wanted
            self.reset()

    def step(self, now: float) -> None:
        """Time has passed; several times a second."""
        self._credit = min(CREDIT_MAX, self._credit + (now - self.now) * CREDIT_PER_S)
        self.now = now
        self.windows.step(now)
        self._draw()

    def _draw(self) -> None:
        if self._credit > -HALVING:
            self._weight, self.skip = 1, 0 if self.enabled else _NEVER
            return
        self._credit = max(self._credit, -DEBT_MAX)
        self._weight = weight = int(2 ** (-self._credit / HALVING))
        self.skip = int(log(1 - self._rng.random()) / log1p(-1 / weight))
        self._coarsen(weight)

    def _coarsen(self, weight: int) -> None:
        if weight > self.windows.open.weight:
            self.windows.open.weight = weight
            self.histories.weight = max(self.histories.weight, weight)

    def picks(self, count: int) -> Iterator[int]:
        """Which of the next ``count`` commands are to be given to :meth:`look`, each before the next is drawn."""
        at = self.skip
        while at < count:
            yield at
            self._draw()
            at += 1 + self.skip
        self.skip = at - count

    def offer(self, database: int, commands: Sequence[Argv]) -> None:
        """Commands that are parsed already."""
        if self.skip >= len(commands):
            self.skip -= len(commands)
            return
        for at in self.picks(len(commands)):
            self.look(database, commands[at])

    def parsed(self, size_bytes: int) -> None:
        """So much had to be parsed to get at a pick."""
        self._credit -= size_bytes / PARSED_BYTES_PER_CREDIT

    def look(self, database: int, argv: Argv) -> None:
        """Count the keys of a command that was picked."""
        self._credit -= 1
        try:
            command = lookup(argv)
            if argv[0] == AS:  # the script of a user with limits, behind its rules and its caller
                command = lookup(argv := argv[3:])
            keys = command.keys_of(argv)
        except CommandError:
            return
        weight = self._weight
        if len(keys) > 1:
            stride = -(-len(keys) // KEYS_MAX)
            keys = list(dict.fromkeys(keys))[self._rng.randrange(stride) :: stride]
            weight *= stride
            self._coarsen(weight)
            self._credit -= len(keys) - 1
        for key in keys:
            place = database, short_name(key)
            self.windows.open.note(place, weight, command.write)
            self.histories.note(place, weight, command.write, self.now)
