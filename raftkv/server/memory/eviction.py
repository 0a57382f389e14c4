"""Selects keys to evict by sampling. For each key to be evicted, ``samples`` random keys are drawn. The keys that the
eviction policy ranks first in the combined sample, such as the least recently used, are selected.

Redis gets the same effect by evicting one key at a time and keeping the next best candidates in a pool.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import groupby, islice
from operator import itemgetter
from random import Random
from typing import Final, TypeAlias, TypeVar

from raftkv.server.memory.eviction_function import EvictionFunction
from raftkv.store.keyspace import Database
from raftkv.store.memory import DEADLINE_BYTES
from raftkv.store.usage import MemoryUsage

T = TypeVar("T")
Row: TypeAlias = tuple[float, int, bytes]
"""An eviction candidate, as (coldness, size, key). The coldest candidates are evicted first."""
DrawKeys: TypeAlias = Callable[[Database, int, Random], list[bytes]]
"""Draws a number of a database's keys at random."""

SAMPLES_MAX: Final = 64
POOL: Final = 8
"""Samples are drawn for at least this many victims. With fewer, hot keys would be evicted too often."""
SHARED_POOL_MAX: Final = 512
"""Evicting a value that a branch shares frees nothing. The search for other victims ends at a pool of this size."""
SHARED_SAMPLES: Final = 128
"""The number of keys from which the part of a database that no branch shares is estimated."""
PROTECTED_MAX: Final = 8192
PROTECTED_PER_VICTIM: Final = 16
"""A search blocks the node, so it ends after PROTECTED_MAX protected keys, plus this many for each victim found."""


class EvictionSelector:
    """Selects the keys for one round of eviction from the databases in ``usages``.

    The selected keys stay marked in :attr:`MemoryUsage.evicting` until :meth:`release`.
    """

    def __init__(
        self,
        usages: Mapping[int, MemoryUsage],
        policy: str,
        samples: int,
        rng: Random,
        draw_keys: DrawKeys | None = None,
        function: EvictionFunction | None = None,
    ) -> None:
        """Without ``draw_keys``, an ``allkeys`` policy leaves the sampling to each database's ledger. A ``function``
        ranks the samples in place of the policy.
        """
        which, _, self._order = policy.partition("-")
        self.expiring = which == "volatile"
        self.keys: dict[int, list[bytes]] = {}
        self.freed = 0
        """The bytes that evicting the selected keys will free."""
        self._usages = {number: usage for number, usage in usages.items() if self._order and self._candidates(usage)}
        self._key_bytes = {number: usage.key_bytes for number, usage in self._usages.items()}
        self._samples = 1 if self._order == "random" else min(samples, SAMPLES_MAX)
        if function is not None:  # a sample costs it far more than it costs a built-in policy
            self._samples = (self._samples + 1) // 2
        self.shared_pool_max = SHARED_POOL_MAX
        self._rng = rng
        self._draw_keys = draw_keys
        self._function = function
        self._protected = 0

    @property
    def possible(self) -> bool:
        """Whether the policy allows any key to be evicted."""
        return bool(self._usages)

    def _candidates(self, usage: MemoryUsage) -> int:
        database = usage.database
        if not database.evictable:
            return 0
        return database.expires_count if self.expiring else database.size

    def evictable_bytes(self) -> Iterator[tuple[int, int]]:
        """Yield each database that has candidates, with an estimate of what evicting them all would free."""
        for number, usage in self._usages.items():
            database, keys = usage.database, self._candidates(usage)
            size, shared = usage.used // database.size, 0
            if database.family and (rows := self._sample(usage, SHARED_SAMPLES, SHARED_SAMPLES)):
                sizes = [(row[1] + self._key_bytes[number], database.is_shared(row[2])) for row in rows]
                size = sum([one for one, is_shared in sizes if not is_shared]) // len(rows)
                shared = sum([one for one, is_shared in sizes if is_shared]) // len(rows)
            # One large value among the samples could stand for far more than the shared keys leave.
            yield number, max(min(size * keys, usage.used - shared * keys), 0)

    def choose(self, wanted: int, most: int | None = None) -> None:
        """Select keys to evict until they add up to ``wanted`` bytes (counted in :attr:`freed`).

        Stop earlier if ``most`` keys are selected or no evictable key is left.
        """
        self._search(wanted, most)
        if self._function is not None and not (self.keys or self._function.error) and self.freed < wanted:
            self._function.exhausted.update(usage.database.eventual for usage in self._usages.values())

    @property
    def _gives_up(self) -> bool:
        if self._function is None:
            return False
        allowed = PROTECTED_MAX + PROTECTED_PER_VICTIM * sum(map(len, self.keys.values()))
        return bool(self._function.error) or self._protected > allowed

    def _search(self, wanted: int, most: int | None) -> None:
        usages = self._usages.values()
        if not usages:
            return
        candidates = sum(map(self._candidates, usages))
        mean = sum([usage.used for usage in usages]) // sum([usage.database.size for usage in usages])
        least = POOL
        while self.freed < wanted and not self._gives_up:
            count = (wanted - self.freed) // mean + 1
            if most is not None:
                count = min(count, most - sum(map(len, self.keys.values())))
                if count <= 0:
                    return
            share = max(count, least) * self._samples / candidates
            found = {number: rows for number in self._usages if (rows := self._draw(number, share, count))}
            if not found:
                if share >= 1 or (least > self.shared_pool_max and any(usage.database.family for usage in usages)):
                    return
                least = 4 * max(count, least)
            for number, rows in self._first(found, count):
                self._take(number, rows, wanted)

    def take(self, order: Iterable[tuple[int, bytes]], wanted: int, most: int) -> None:
        """Select keys to evict from the (database, key) pairs in ``order``, front first, instead of by sampling.

        Stop once the selected keys add up to ``wanted`` bytes, or after ``most`` keys.
        """
        for number, pairs in groupby(islice(order, most), itemgetter(0)):
            if self.freed >= wanted or not self.possible:
                return
            usage, keys = self._usages[number], [key for _, key in pairs]
            if self._function is None:
                self._take(number, [(0, usage.ledger.row(key)[0], key) for key in keys], wanted)
            else:
                self._take(number, self._function.rank(number, usage, keys), wanted)

    def _first(self, found: dict[int, list[Row]], count: int) -> list[tuple[int, list[Row]]]:
        """Return the ``count`` sampled keys that should be evicted first, in that order.

        ``found`` holds the samples by database. In the result, consecutive keys of one database form one (database,
        keys) pair.
        """
        if len(found) == 1:
            return [(number, self._ordered(rows)[:count]) for number, rows in found.items()]
        mixed = self._ordered([(row[0], number, row) for number, rows in found.items() for row in rows])
        return [(number, [item[2] for item in run]) for number, run in groupby(mixed[:count], itemgetter(1))]

    def _ordered(self, rows: list[tuple[float, int, T]]) -> list[tuple[float, int, T]]:
        if self._order == "random":
            self._rng.shuffle(rows)
        else:
            rows.sort(key=itemgetter(0), reverse=True)
        return rows

    def _draw(self, number: int, share: float, most: int) -> list[Row]:
        """Randomly sample the fraction ``share`` of a database's evictable keys, and return the best candidates for
        eviction.

        The result includes the sample's top ``most`` keys under the eviction policy, and may include more.
        """
        usage = self._usages[number]
        count = int(share * self._candidates(usage) + self._rng.random())
        database = usage.database
        is_filtered = database.pinned_slots or database.family
        rows = self._sample(usage, count, count if is_filtered or self._function else most)
        if is_filtered:
            rows = [row for row in rows if not (database.is_pinned(row[2]) or database.is_shared(row[2]))]
        if self._function is None:
            return rows
        ranked = self._function.rank(number, usage, [row[2] for row in rows])
        self._protected += len(rows) - len(ranked)
        return ranked

    def _sample(self, usage: MemoryUsage, count: int, most: int) -> list[Row]:
        database, ledger = usage.database, usage.ledger
        if self._order == "ttl":
            keys = database.sample_expiring(count, self._rng)
            return [(-database.expiries[key], ledger.row(key)[0], key) for key in keys if key not in usage.evicting]
        among: int | list[bytes] = count
        if self.expiring:
            among = database.sample_expiring(count, self._rng)
        elif self._draw_keys is not None:
            among = self._draw_keys(database, count, self._rng)
        return [*ledger.coldest(among, count if self._order == "random" else most, usage.evicting)]

    def _take(self, number: int, rows: list[Row], wanted: int) -> None:
        usage, freed, taken = self._usages[number], self.freed, []
        doomed, expiries, overhead = usage.evicting, usage.database.expiries, self._key_bytes[number]
        for _, size, key in rows:
            if freed >= wanted:
                break
            if key not in doomed:
                doomed.add(key)
                taken.append(key)
                freed += size + overhead + (DEADLINE_BYTES if key in expiries else 0)
        if taken:
            self.keys.setdefault(number, []).extend(taken)
            self.freed = freed

    def release(self) -> None:
        """Unmark the selected keys, once they have been evicted or the eviction has failed."""
        for number, keys in self.keys.items():
            self._usages[number].evicting.difference_update(keys)
