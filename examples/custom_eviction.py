"""A cache that shares its memory with a lock and a queue, which an eviction function protects.

The example sets a small memory limit for the whole cluster, so it runs only if the cluster is empty.

    raftkv dev        # in another terminal
    python examples/custom_eviction.py [--nodes host:port,host:port,...]
"""

from __future__ import annotations

import argparse

from raftkv.client import RaftKV

DEFAULT_NODES = "127.0.0.1:7379,127.0.0.1:7380,127.0.0.1:7381"
LIBRARY = """#!lua name=eviction
redis.register_function('keep', function(name, kind, size, ttl, idle)
  if kind == 'list' or kind == 'stream' or name:sub(1, 5) == 'lock:' then return false end
  return idle
end)"""


def fill(db: RaftKV[bytes], policy: str) -> None:
    """Write far more pages than fit, and print what is left."""
    db.config_set("maxmemory-policy", policy)
    db.set("lock:report", "worker-1", ex=600)
    db.rpush("jobs", "resize", "email", "invoice")
    for batch in range(50):
        db.mset({f"page:{batch}:{number}": b"<html>" * 200 for number in range(100)})
    pages = len(db.keys("page:*"))
    print(f"{policy}: {db.exists('lock:report')} lock, {db.llen('jobs')} jobs and {pages} of 5000 pages are left")
    db.flushdb()


def main() -> None:
    """Run the same traffic under LRU and under the function."""
    parser = argparse.ArgumentParser(description="A cache with an eviction function.")
    parser.add_argument("--nodes", default=DEFAULT_NODES, help="members, host:port,...")
    with RaftKV(parser.parse_args().nodes.split(",")) as db:
        if db.dbsize() or db.info("keyspace"):
            raise SystemExit("This example would evict your keys. Run it on an empty cluster.")
        db.function_load(LIBRARY)
        db.config_set("maxmemory", "370kb")
        try:
            for policy in ("allkeys-lru", "function:keep"):
                fill(db, policy)
        finally:
            db.config_set("maxmemory", "default")
            db.config_set("maxmemory-policy", "default")
            db.function_delete("eviction")


if __name__ == "__main__":
    main()
