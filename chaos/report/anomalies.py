"""Says what each anomaly means, and which come first in a report.

The names are those of Adya's thesis (1999), of Elle (Kingsbury and Alvaro 2020) and of Jepsen's bank test.
"""

from __future__ import annotations

from typing import Final

OF_TRANSACTIONS: Final = {
    "lost-append": "An append was acknowledged, but a later read does not contain it.",
    "incompatible-order": "No single order of the appends to a list explains its reads.",
    "duplicate-elements": "An element was appended once, but a read contains it more than once.",
    "garbage-read": "A read contains an element that nobody appended.",
    "G1a": "Aborted read: a read contains an element of a transaction that failed.",
    "G1b": "Intermediate read: a read saw only some of a transaction's appends to a list.",
    "internal": "A read lacks the earlier appends of its own transaction.",
    "future-read": "A transaction read one of its own elements before it appended it.",
    "lost-update": "Transactions read the same state of a list, and each then appended to it.",
    "G0": "Write cycle: the appends of transactions are interleaved, so none of them came first.",
    "G1c": "Circular information flow: transactions each read or overwrote what the one before had written, in a cycle.",
    "G-single": "Read skew: a transaction missed the write of a transaction that it depends on.",
    "G-nonadjacent": "Transactions missed writes in a way that no snapshots explain, as in a long fork.",
    "G2-item": "Write skew: transactions missed one another's writes, so none of them can have come first.",
    "G0-realtime": "Writes took effect in an order that contradicts real time.",
    "G1c-realtime": "A transaction read or overwrote writes in an order that contradicts real time.",
    "G-single-realtime": "Stale read: a transaction missed a write that real time puts before it.",
    "G-nonadjacent-realtime": "Transactions missed writes in a way that no snapshots in real-time order explain.",
    "G2-item-realtime": "Transactions missed one another's writes in a way that contradicts real time.",
}
"""The meaning of each anomaly of transactions, beginning with those that lose or corrupt data."""
MEANINGS: Final = OF_TRANSACTIONS | {
    "wrong-total": "The balances of a read do not add up to the bank's total.",
    "unexpected-key": "A read contains an account that does not exist.",
    "nil-balance": "A read has no balance for an account.",
    "negative-value": "An account is overdrawn.",
    "below-lower-bound": "A counter is lower than the acknowledged operations allow.",
    "above-upper-bound": "A counter is higher than the attempted operations allow.",
}
_RANKS: Final = {name: rank for rank, name in enumerate(MEANINGS)}


def rank(anomaly: str) -> int:
    """Return the position of an anomaly in a report. Violations without a known name come last."""
    return _RANKS.get(anomaly, len(_RANKS))
