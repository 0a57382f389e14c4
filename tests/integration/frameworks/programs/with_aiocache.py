"""aiocache: the cache, its decorator and both of its locks."""

from aiocache import Cache, cached
from aiocache.lock import OptimisticLock, RedLock
from common import HOST, PORT, serve

cache = Cache(Cache.REDIS, endpoint=HOST, port=PORT)
calls = []


@cached(cache=Cache.REDIS, endpoint=HOST, port=PORT, ttl=100)
async def double(number):
    calls.append(number)
    return 2 * number


async def tour(number):
    assert await double(number) == await double(number) == 2 * number
    assert calls.count(number) == 1
    await cache.multi_set([("tour:a", 1), ("tour:b", 2)], ttl=100)
    assert await cache.increment("tour:a", 41) == 42
    async with OptimisticLock(cache, "tour:b") as lock:
        await lock.cas(3)
    assert await cache.multi_get(["tour:a", "tour:b"]) == [42, 3]
    async with RedLock(cache, "key", lease=100):
        assert await cache.exists("key-lock")
    assert not await cache.exists("key-lock")
    await cache.clear(namespace="tour")
    assert not await cache.exists("tour:a")


serve(put=lambda n: cache.set(f"square:{n}", n * n), get=lambda n: cache.get(f"square:{n}"), tour=tour)
