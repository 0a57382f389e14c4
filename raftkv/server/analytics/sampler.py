"""Samples commands for analytics: all of them at low traffic, and a fixed number per second under load.

Each sample takes credit from a token bucket, whose balance may go negative. While credit remains, every command is
sampled. The sampling probability halves for every :data:`HALVING` credits below zero, so at any load the probability
settles where samples use credit as fast as the bucket refills.

The number of commands to skip before the next sample is drawn from a geometric distribution, which is equivalent to a
coin flip per command. Unlike with a fixed interval, a key that is accessed periodically cannot always fall between
samples. A batch of commands that contains no sample costs only a subtraction from the number to skip.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from math import log, log1p
from random import Random
from typing import Final

from xxhash import xxh3_64_hexdigest

from raftkv.access.scripts import AS
from raftkv.commands.nested_groups import GROUP
from raftkv.commands.registry import Argv, lookup
from raftkv.errors import CommandError
from raftkv.machine.nested_groups import as_sent
from raftkv.server.analytics.histories import Histories
from raftkv.server.analytics.slot_spans import SlotSpans
from raftkv.server.analytics.windows import Windows
from raftkv.util.callbacks import ignore

CREDIT_PER_S: Final = 100
"""The refill rate. Recording one key costs one credit."""
CREDIT_MAX: Final = 5_000
HALVING: Final = 100
DEBT_MAX: Final = 20 * HALVING
PARSED_BYTES_PER_CREDIT: Final = 4096
KEYS_MAX: Final = 256
"""The approximate number of keys recorded from a command that has more keys than this."""
NAME_BYTES_MAX: Final = 128
_NEVER: Final = 1 << 62


def short_name(key: bytes) -> bytes:
    """Return the key name to store. A long name is shortened to a prefix plus a hash."""
    return key if len(key) <= NAME_BYTES_MAX else b"%b...%b" % (key[:NAME_BYTES_MAX], xxh3_64_hexdigest(key).encode())


class Sampler:
    """Samples one node's commands. Its clock advances only through :meth:`step`."""

    def __init__(self, now: float, rng: Random) -> None:
        self._rng = rng
        self.now = now
        self.enabled = True
        self.skip = 0
        """The number of commands to skip before the next sample. If a batch has no more commands than this, the caller
        may subtract its size here instead of offering the batch.
        """
        self.spans = SlotSpans(now)
        self.on_key: Callable[[int, bytes, int], None] = ignore
        """Called with the database, the key and the weight of each sample."""
        self.reset()

    def reset(self) -> None:
        """Discard all collected data."""
        self.windows = Windows(self.now)
        self.histories = Histories()
        self.spans.reset(is_enabled=self.enabled)
        self._credit = float(CREDIT_MAX)
        self._draw()

    def enable(self, wanted: bool) -> None:
        """Turn sampling on or off. Switching resets the counts, because a gap would make them wrong."""
        if wanted != self.enabled:
            self.enabled = wanted
            self.reset()

    def step(self, now: float) -> None:
        """Advance the sampler's clock and refill its sampling budget. Called several times per second."""
        self._credit = min(CREDIT_MAX, self._credit + (now - self.now) * CREDIT_PER_S)
        self.now = now
        self.windows.step(now)
        self.spans.step(now)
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
        """Yield the positions of the commands to sample among the next ``count`` commands.

        Pass each chosen command to :meth:`record` before taking the next position.
        """
        at = self.skip
        while at < count:
            yield at
            self._draw()
            at += 1 + self.skip
        self.skip = at - count

    def offer(self, database: int, commands: Sequence[Argv]) -> None:
        """Sample from a batch of commands that are already parsed."""
        if self.skip >= len(commands):
            self.skip -= len(commands)
            return
        for at in self.picks(len(commands)):
            self.record(database, commands[at])

    def charge_parsing(self, size_bytes: int) -> None:
        """Deduct from the sampling budget the cost of the bytes that had to be parsed to reach a sampled command."""
        self._credit -= size_bytes / PARSED_BYTES_PER_CREDIT

    def record(self, database: int, argv: Argv) -> None:
        """Count the keys of a sampled command."""
        if argv[0] == GROUP:
            commands = as_sent(argv)[1:-1]
            if len(commands) > 1:
                self.spans.record_transaction(database, commands)
            for inner in commands:
                self.record(database, inner)
            return
        self._credit -= 1
        try:
            command = lookup(argv)
            if argv[0] == AS:  # RAFT.AS wraps a restricted user's script: skip the ACL rules and the caller
                command = lookup(argv := argv[3:])
            keys = command.keys_of(argv)
        except CommandError:
            return
        weight = self._weight
        if len(keys) > 1:
            self.spans.record(database, keys, "script" if command.group == "scripting" else "command")
            stride = -(-len(keys) // KEYS_MAX)
            keys = list(dict.fromkeys(keys))[self._rng.randrange(stride) :: stride]
            weight *= stride
            self._coarsen(weight)
            self._credit -= len(keys) - 1
        for key in keys:
            self.on_key(database, key, weight)
            db_key = database, short_name(key)
            self.windows.open.add_sample(db_key, weight, command.write)
            self.histories.add_sample(db_key, weight, command.write, self.now)
