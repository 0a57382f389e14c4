"""A cache that keeps its popular pages while a crawler reads many others once: ``allkeys-learned`` against LRU.

The example sets a small memory limit for the whole cluster, so it runs only if the cluster is empty.

    raftkv dev        # in another terminal
    python examples/learned_cache.py [--nodes host:port,host:port,...]
"""

from __future__ import annotations

import argparse

from raftkv.client import RaftKV

DEFAULT_NODES = "127.0.0.1:7379,127.0.0.1:7380,127.0.0.1:7381"
POPULAR = [f"page:{number}" for number in range(200)]
ROUNDS = 12


def fetch(db: RaftKV[bytes], keys: list[str]) -> int:
    """Read pages through the cache, and return the number of hits."""
    missing = [key for key, page in zip(keys, db.mget(keys), strict=True) if page is None]
    if missing:
        db.mset(dict.fromkeys(missing, b"<html>" * 50))
    return len(keys) - len(missing)


def hit_ratio(db: RaftKV[bytes], policy: str) -> float:
    """Return the hit ratio of the popular pages, in the second half of the rounds."""
    db.config_set("maxmemory-policy", policy)
    hits = []
    for turn in range(ROUNDS):
        hits.append(fetch(db, POPULAR))
        for batch in range(10):  # more pages than the cache holds
            fetch(db, [f"archive:{turn}:{batch}:{number}" for number in range(100)])
    db.flushdb()
    return sum(hits[ROUNDS // 2 :]) / (ROUNDS // 2 * len(POPULAR))


def main() -> None:
    """Run the same traffic under both policies."""
    parser = argparse.ArgumentParser(description="A cache with learned eviction.")
    parser.add_argument("--nodes", default=DEFAULT_NODES, help="members, host:port,...")
    with RaftKV(parser.parse_args().nodes.split(",")) as db:
        if db.dbsize() or db.info("keyspace"):
            raise SystemExit("This example would evict your keys. Run it on an empty cluster.")
        db.config_set("maxmemory", "370kb")
        try:
            for policy in ("allkeys-lru", "allkeys-learned"):
                print(f"{policy}: {hit_ratio(db, policy):.0%} of the popular pages were cached")
        finally:
            db.config_set("maxmemory", "default")
            db.config_set("maxmemory-policy", "default")


if __name__ == "__main__":
    main()
