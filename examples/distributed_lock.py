"""A lock with a fencing token, and why a lock without one is not safe.

A distributed lock has to expire, or a holder that dies would keep it forever. But then a holder that merely pauses (a
long garbage collection, a suspended machine, a slow disk) resumes believing that it still holds the lock, while another
client has it. No timeout or lock service can prevent this: a pause can always fall between the holder's last check and
its write.

The protected resource therefore has to help. Every grant comes with an increasing number, the fencing token. The holder
sends the token with each write, and the resource rejects a token lower than the highest it has seen. ``client.lock()``
issues the token in the same atomic step as the grant, so both are ordered by the replicated log.

    python examples/distributed_lock.py [--nodes host:port,host:port,...]
"""

from __future__ import annotations

import argparse
import secrets

from raftkv.client import Lock, LockNotOwnedError, RaftKV

DEFAULT_NODES = "127.0.0.1:7379,127.0.0.1:7380,127.0.0.1:7381"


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


def try_acquire(lock: Lock) -> int | None:
    """Return the fencing token if the lock was free, otherwise None."""
    return lock.fencing_token if lock.acquire(blocking=False) else None


def try_release(lock: Lock) -> bool:
    """Release the lock, and return whether it still belonged to this holder."""
    try:
        lock.release()
    except LockNotOwnedError:
        return False
    return True


def run_scenario(client: RaftKV[str], *, fenced: bool) -> None:
    """Run the scenario: Anna takes the lock and pauses past its expiry, Ben takes it and writes, Anna resumes."""
    name = f"lock:demo-{secrets.token_hex(4)}"
    anna, ben = client.lock(name, timeout=30), client.lock(name, timeout=30)
    document = Document(fenced=fenced)

    first = try_acquire(anna)
    assert first is not None
    print(f"  Anna gets the lock, token {first}; Ben gets {try_acquire(ben)}")
    print("  Anna's process pauses until the lock has expired ...")
    anna.extend(0.5, replace_ttl=True)  # skips most of the wait
    ben.acquire()
    second = ben.fencing_token
    document.write("Ben's work", second)
    print(f"  Ben gets the lock, token {'higher' if second > first else 'NOT HIGHER'}, and writes")
    accepted = document.write("Anna's stale work", first)
    print(f"  Anna wakes up and writes: {'accepted' if accepted else 'refused, her token is too old'}")
    print(f"  The document holds: {document.text}")
    print(f"  Anna releases: {try_release(anna)}, Ben releases: {try_release(ben)}")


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
