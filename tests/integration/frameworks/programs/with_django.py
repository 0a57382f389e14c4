"""django-redis as Django's cache and session store."""

from common import DOOR, HOST, MASTER, NODES, PORT, serve
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache

backend = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"redis://{HOST}:{PORT}/1"}
if DOOR == "sentinel":
    backend["LOCATION"] = f"redis://{MASTER}/1"
    backend["OPTIONS"] = {
        "CLIENT_CLASS": "django_redis.client.SentinelClient",
        "CONNECTION_FACTORY": "django_redis.pool.SentinelConnectionFactory",
        "SENTINELS": NODES,
    }
settings.configure(CACHES={"default": backend}, SECRET_KEY="test")


def tour(number):
    cache.set_many({"tour:count": 1, "tour:list": [number]}, timeout=100)
    assert not cache.add("tour:count", 5)
    assert cache.incr("tour:count", 41) == 42
    assert cache.get_many(["tour:count", "tour:list"]) == {"tour:count": 42, "tour:list": [number]}
    assert 0 < cache.ttl("tour:count") <= 100
    assert cache.persist("tour:count")
    assert cache.ttl("tour:count") is None
    with cache.lock("lock"):
        assert not cache.lock("lock").acquire(blocking=False)
    assert cache.delete_pattern("tour:*") == 2
    session = SessionStore()
    session["user"] = number
    session.save()
    assert SessionStore(session.session_key)["user"] == number


serve(put=lambda n: cache.set(f"square:{n}", n * n), get=lambda n: cache.get(f"square:{n}"), tour=tour)
