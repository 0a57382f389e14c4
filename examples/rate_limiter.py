"""A sliding-window rate limiter, shared by any number of processes.

Each client has two counters, one for the current fixed window and one for the previous. The rate is estimated as the
current count plus the share of the previous count that the sliding window still covers. The estimate is close, and
costs two keys regardless of traffic. Incrementing and reading are one transaction that applies exactly once, so a retry
after a failover does not use up the client's budget.

    python examples/rate_limiter.py [--nodes host:port,host:port,...]
"""

from __future__ import annotations

import argparse
import secrets

from raftkv.client import RaftKV

DEFAULT_NODES = "127.0.0.1:7379,127.0.0.1:7380,127.0.0.1:7381"


class RateLimiter:
    """Allows at most ``limit`` requests in any ``window_s`` seconds."""

    def __init__(self, client: RaftKV[str], limit: int, window_s: int) -> None:
        self._client = client
        self._limit = limit
        self._window_s = window_s

    def allow(self, who: str, now_s: float) -> tuple[bool, float]:
        """Return whether a request by ``who`` at ``now_s`` is allowed, and the rate including that request.

        A rejected request is not counted.
        """
        window, into = divmod(now_s, self._window_s)
        # The hash tag in braces keeps both keys in one slot, which is faster on a sharded cluster.
        this, before = f"rate:{{{who}}}:{window:.0f}", f"rate:{{{who}}}:{window - 1:.0f}"
        batch = self._client.pipeline(transaction=True)
        batch.incr(this)
        batch.expire(this, 2 * self._window_s, nx=True)
        batch.get(before)
        count, _, earlier = batch.execute()
        rate = count + int(earlier or 0) * (1 - into / self._window_s)
        if rate > self._limit:
            self._client.decr(this)
            return False, rate
        return True, rate


def main() -> None:
    """Send a burst, pause, and send another burst. Times come from the server's clock, so that all callers agree."""
    parser = argparse.ArgumentParser(description="A sliding-window rate limiter.")
    parser.add_argument("--nodes", default=DEFAULT_NODES, help="members, host:port,...")
    with RaftKV(parser.parse_args().nodes.split(","), decode_responses=True) as client:
        limiter = RateLimiter(client, limit=5, window_s=10)
        who = f"demo-{secrets.token_hex(4)}"
        seconds, _ = client.time()
        start = seconds - seconds % 10  # align to a window, so that the output is reproducible
        print("5 requests in any 10 s are allowed")
        for after_s in (0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 9.0, 10.0, 12.5, 14.0, 14.5):
            allowed, rate = limiter.allow(who, start + after_s)
            print(f"  {after_s:4.1f} s  {'allowed' if allowed else 'REFUSED'}  (rate with it {rate:.2f})")


if __name__ == "__main__":
    main()
