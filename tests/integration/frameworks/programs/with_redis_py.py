"""redis-py: pipelines, scripts, locks, blocking pops, streams and pub/sub."""

import os

from common import WITHIN_S, connect, serve

client = connect(protocol=int(os.environ["PROTOCOL"]))


def tour(number):
    assert client.pipeline().incr(f"count:{number}").incr(f"count:{number}").execute() == [1, 2]
    sha = client.script_load("return redis.call('INCRBY', KEYS[1], ARGV[1])")
    assert client.evalsha(sha, 1, f"count:{number}", 40) == 42
    with client.lock("lock", timeout=WITHIN_S):
        assert not client.lock("lock").acquire(blocking=False)
    assert client.blpop("list", 0.05) is None
    client.rpush("list", "a")
    assert list(client.blpop("list", 1)) == [b"list", b"a"]
    entry = client.xadd(f"stream:{number}", {"field": "value"})
    assert client.xrange(f"stream:{number}") == [(entry, {b"field": b"value"})]
    with client.pubsub() as listener:
        listener.subscribe(f"news:{number}")
        assert listener.get_message(timeout=WITHIN_S)["type"] == "subscribe"
        assert client.publish(f"news:{number}", "hello") == 1
        assert listener.get_message(timeout=WITHIN_S)["data"] == b"hello"


serve(put=lambda n: client.set(f"square:{n}", n * n), get=lambda n: client.get(f"square:{n}"), tour=tour)
