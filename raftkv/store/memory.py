"""The actual memory use of a key in this process, beyond its name and value.

Actual sizes depend on a value's history, on the reads served and on the interpreter. They therefore differ between
replicas, and no log entry may depend on them.
"""

from __future__ import annotations

from typing import Final

from raftkv.fast import FORM

KEY_BYTES: Final = 20 if FORM == "c" else 40
"""A key's share of its slot's table, in bytes."""
ACCOUNTING_BYTES: Final = 48 if FORM == "c" else 160
"""A key's share of the memory accounting table, in bytes."""
DEADLINE_BYTES: Final = 40 if FORM == "c" else 144
"""The cost of a TTL: the deadline, and an entry in the expiry index, which in C repeats a name of typical length."""
