"""Lets a test lose or delay the exchanges of a client."""

from __future__ import annotations

from raftkv.client import ConnectionLostError
from raftkv.client.effects import Outcome

LOST = Outcome((), ConnectionLostError("the test has dropped the reply"))


def intercept(client, *steps):
    """Hand the next exchanges that carry a session's write to ``steps``, as (exchange, function that performs it)."""
    perform, waiting = client._pool.perform, list(steps)

    def intercepted(exchange):
        if waiting and b"\r\nRUN\r\n" in exchange.payload:
            return waiting.pop(0)(exchange, perform)
        return perform(exchange)

    client._pool.perform = intercepted
