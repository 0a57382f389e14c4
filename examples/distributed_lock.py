"""A lock with a fencing token, and why a lock without one is not safe.

A distributed lock has to expire, or a holder that dies would keep it forever. But then a holder that merely pauses (a
long garbage collection, a suspended machine, a slow disk) resumes believing that it still holds the lock, while another
client has it. No timeout or lock service can prevent this: a pause can always fall between the holder's last check and
its write.

The protected resource therefore has to help. Every grant comes with an increasing number, the fencing token. The holder
sends the token with each write, and the resource rejects a token lower than the highest it has seen. Here the token is
an INCR in the same transaction as the grant, so grants and tokens are both ordered by the replicated log.

    python examples/distributed_lock.py [--nodes host:port,host:port,...]
"""

from __future__ import annotations

import argparse
import secrets
import time

from raftkv.client import RaftKV, Transaction

DEFAULT_NODES = "127.0.0.1:7379,127.0.0.1:7380,127.0.0.1:7381"


class Lock:
    """One holder's view of a lock that expires after ``ttl_ms`` milliseconds."""

    def __init__(self, client: RaftKV[str], name: str, ttl_ms: int) -> None:
        self._client = client
        self._key = f"lock:{name}"
        self._ttl_ms = ttl_ms
        self._owner = secrets.token_hex(16)

    def acquire(self) -> int | None:
        """Return the fencing token if the lock was free, otherwise None.

        Failed attempts also increment the counter. That is fine: tokens must increase, but need not be consecutive.
        """
        batch = self._client.pipeline(transaction=True)
        batch.set(self._key, self._owner, nx=True, px=self._ttl_ms)
        batch.incr(f"{self._key}:token")
        granted, token = batch.execute()
        return token if granted else None

    def release(self) -> bool:
        """Release the lock only if this holder still owns it, and return whether it did."""

        def give_back(transaction: Transaction[str]) -> bool:
            if transaction.get(self._key) != self._owner:
                return False
            batch = transaction.multi()
            batch.delete(self._key)
            batch.execute()
            return True

        return self._client.transaction(give_back, self._key)


class Document:
    """The protected resource. It stands for any storage that can compare a token before it writes."""

    def __init__(self, *, fenced: bool) -> None:
        self.text = ""
        self._fenced = fenced
        self._highest = 0

    def write(self, text: str, token: int) -> bool:
        """Write ``text`` unless fencing is on and a higher token has been seen. Return whether the write was
        accepted.
        """
        if self._fenced and token < self._highest:
            return False
        self._highest = max(self._highest, token)
        self.text = text
        return True


def run_scenario(client: RaftKV[str], *, fenced: bool) -> None:
    """Run the scenario: Anna takes the lock and pauses past its expiry, Ben takes it and writes, Anna resumes."""
    name = f"demo-{secrets.token_hex(4)}"
    anna, ben = Lock(client, name, ttl_ms=500), Lock(client, name, ttl_ms=5000)
    document = Document(fenced=fenced)

    first = anna.acquire()
    assert first is not None
    print(f"  Anna gets the lock, token {first}; Ben gets {ben.acquire()}")
    print("  Anna's process stands still for longer than the lock lasts ...")
    while (second := ben.acquire()) is None:
        time.sleep(0.1)
    document.write("Ben's work", second)
    print(f"  Ben gets the lock, token {'higher' if second > first else 'NOT HIGHER'}, and writes")
    accepted = document.write("Anna's stale work", first)
    print(f"  Anna wakes up and writes: {'accepted' if accepted else 'refused, her token is too old'}")
    print(f"  The document holds: {document.text}")
    print(f"  Anna releases: {anna.release()}, Ben releases: {ben.release()}")


def main() -> None:
    """Run the scenario without fencing, then with it."""
    parser = argparse.ArgumentParser(description="A lock with a fencing token.")
    parser.add_argument("--nodes", default=DEFAULT_NODES, help="members, host:port,...")
    with RaftKV(parser.parse_args().nodes.split(","), decode_responses=True) as client:
        print("A lock alone:")
        run_scenario(client, fenced=False)
        print("A lock with a fencing token:")
        run_scenario(client, fenced=True)


if __name__ == "__main__":
    main()
