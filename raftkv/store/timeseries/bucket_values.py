"""The samples of a time bucket, for aggregators that pass over them several times.

The bucket of a compaction rule may be larger than the free memory. So a long one is read anew for each pass.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice, starmap
from typing import Any, Final, Generic, Protocol, TypeVar

from raftkv.store.timeseries.samples import CHUNK_SAMPLES, Sample, Samples

T = TypeVar("T")
U = TypeVar("U")
T_co = TypeVar("T_co", covariant=True)

HELD_SAMPLES_MAX: Final = 65_536


class Items(Protocol[T_co]):
    """A sequence of which only the indexes 0 and -1 may be used."""

    def __iter__(self) -> Iterator[T_co]: ...
    def __len__(self) -> int: ...
    def __getitem__(self, end: int, /) -> T_co: ...


class _Generated(Generic[T]):
    def __init__(self, generate: Callable[[], Iterable[T]], length: int | None = None) -> None:
        self._generate, self._length = generate, length

    def __iter__(self) -> Iterator[T]:
        return iter(self._generate())

    def __bool__(self) -> bool:
        return next(iter(self), None) is not None

    def __len__(self) -> int:
        if self._length is None:
            self._length = sum(1 for _ in self)
        return self._length

    def __getitem__(self, end: int, /) -> T:
        return deque(self, maxlen=1)[0] if end else next(iter(self))


def derived(items: Items[Any], generate: Callable[[], Iterable[T]]) -> Items[T]:
    """Return what ``generate`` makes of ``items``, which is held in memory only if those are."""
    return _Generated(generate) if type(items) is _Generated else [*generate()]


def converted(items: Items[T], convert: Callable[[Iterable[T]], list[U]]) -> Items[U]:
    """Like :func:`derived`, but faster, given a function that converts each of any run of the items."""
    if not isinstance(items, _Generated):
        return convert(items)

    def generate() -> Iterator[U]:
        rest = iter(items)
        while batch := convert(islice(rest, CHUNK_SAMPLES)):
            yield from batch

    return _Generated(generate)


def values_between(samples: Samples, first: int, last: int) -> Items[float]:
    if last - first < HELD_SAMPLES_MAX or not samples.may_exceed(first, last, HELD_SAMPLES_MAX):
        return samples.between(first, last)[1]
    return _generated(samples, first, last, lambda _, values: values, samples.count(first, last))


def points_between(samples: Samples, first: int, last: int) -> Items[Sample]:
    """Return the samples in a range whose value is not NaN."""
    if last - first < HELD_SAMPLES_MAX or not samples.may_exceed(first, last, HELD_SAMPLES_MAX):
        return _points(*samples.between(first, last))
    return _generated(samples, first, last, _points)


def _generated(
    samples: Samples, first: int, last: int, convert: Callable[..., Iterable[T]], length: int | None = None
) -> Items[T]:
    return _Generated(lambda: chain.from_iterable(starmap(convert, samples.walk(first, last, reverse=False))), length)


def _points(times: Iterable[int], values: Iterable[float]) -> list[Sample]:
    points = zip(times, values, strict=True)
    return [point for point in points if not math.isnan(point[1])] if math.isnan(sum(values)) else [*points]
