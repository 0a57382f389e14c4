"""Shopping carts and a page counter that stay available during a network partition.

The data lives in an eventual database (number 1). Concurrent writes on both sides are merged when the partition heals:
the cart has the articles from both nodes, and no visit is lost.

    raftkv dev --eventual 1 --faults        # in another terminal; the example briefly partitions the third node
    python examples/cart.py [--nodes host:port,host:port,...]
"""

from __future__ import annotations

import argparse
import time

from raftkv.client import RaftKV

DEFAULT_NODES = "127.0.0.1:7379,127.0.0.1:7380,127.0.0.1:7381"
DATABASE = 1


class Shop:
    """One web server, which talks to its local node."""

    def __init__(self, node: str) -> None:
        self._client = RaftKV([node], db=DATABASE, decode_responses=True)

    def visit(self) -> int:
        """Count a page view."""
        return self._client.incr("visits")

    def add(self, customer: str, article: str, pieces: int) -> None:
        """Put articles into a cart."""
        self._client.hincrby(f"cart:{customer}", article, pieces)

    def remove(self, customer: str, article: str) -> None:
        """Remove an article from a cart, whatever its quantity."""
        self._client.hdel(f"cart:{customer}", article)

    def state(self, customer: str) -> tuple[dict[str, str], int]:
        """Return a customer's cart and the total number of visits."""
        return dict(sorted(self._client.hgetall(f"cart:{customer}").items())), int(self._client.get("visits") or 0)

    def fault(self, *args: str) -> None:
        """Send a FAULT command, to partition this node or heal the partition."""
        self._client.execute("FAULT", *args)

    def close(self) -> None:
        """Delete the example's keys and close the client."""
        self._client.delete("visits", "cart:ada")
        self._client.close()


def main() -> None:
    """Let Ada shop on both sides of a partition."""
    parser = argparse.ArgumentParser(description="Carts and a page counter that survive a partition.")
    parser.add_argument("--nodes", default=DEFAULT_NODES, help="members, host:port,...")
    nodes = parser.parse_args().nodes.split(",")
    here, there = Shop(nodes[0]), Shop(nodes[-1])

    here.add("ada", "tea", 2)
    here.visit()
    wait_until_same(here, there)
    there.fault("CUT", "*")
    print("the nodes are cut off from each other")
    here.add("ada", "cup", 1)
    here.visit()
    there.add("ada", "tea", 3)
    there.add("ada", "honey", 1)
    there.visit()
    print(f"here:  {here.state('ada')}")
    print(f"there: {there.state('ada')}")

    there.fault("HEAL")
    cart, visits = wait_until_same(here, there)
    print(f"both:  {cart}, {visits} visits")
    here.close()


def wait_until_same(one: Shop, other: Shop) -> tuple[dict[str, str], int]:
    """Wait until both shops have converged, and return their common state."""
    while (found := one.state("ada")) != other.state("ada"):
        time.sleep(0.05)
    return found


if __name__ == "__main__":
    main()
