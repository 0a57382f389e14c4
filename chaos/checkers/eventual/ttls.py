"""Checks the TTL of a key in an eventual database. Deadlines are absolute, so the nodes' clocks do not matter.

The history has four actions:

* ``write(ms)`` edits the value. Unless ``ms`` is 0, it also sets a *short* TTL, which runs out during the test.
* ``expire(deadline)`` sets a deadline that is never reached, and returns the previous PEXPIRETIME.
* ``persist`` removes the TTL, and returns the previous PEXPIRETIME.
* ``read`` returns PEXPIRETIME, or the constant SHORT if the key has a short TTL.

Keys are never deleted, and a key with a short TTL is written only once.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from operator import ge
from typing import Final

from chaos.checkers.convergence import final_reads
from chaos.checkers.eventual.replicas import Register, Write, divergence, unwritten
from chaos.checkers.linearizability import UndecidedError, Violation
from chaos.history import Operation
from chaos.workloads.eventual import MISSING, NO_TTL, SHORT

FOREVER: Final = 1 << 63
"""The deadline that PERSIST sets."""
SKEW_S: Final = 75.0
"""How long a key may outlive its short TTL: the clock nemesis moves a node's clock by up to a minute."""


def check_ttl(key: str, history: Sequence[Operation]) -> Iterator[Violation]:
    """Check the history of one key. Yield a violation if its TTL was lost or shortened, an overwritten TTL reappeared,
    or the key vanished early or outlived its TTL.

    Raise UndecidedError if the history cannot be judged, for example because it has no final reads.
    """
    reads = final_reads(history)
    edits = [operation for operation in history if operation.action == "write" and operation.outcome != "fail"]
    short = [operation for operation in edits if operation.argument]
    expires = [operation for operation in history if operation.action == "expire" and operation.outcome != "fail"]
    if short and len(edits) > 1:
        raise UndecidedError("a key with a short TTL is written twice; it may have expired in between")
    if any(operation.argument <= SHORT for operation in expires):
        raise UndecidedError("a deadline is not positive; this model needs deadlines that are never reached")
    replies = (
        operation
        for operation in history
        if operation.outcome == "ok" and operation.action != "write" and operation not in reads
    )
    yield from unwritten(
        key,
        ((operation, operation.result) for operation in replies if operation.result not in {MISSING, NO_TTL}),
        [*((operation, operation.argument) for operation in expires), *((operation, SHORT) for operation in short)],
    )
    register = Register(_deadlines(history))
    acknowledged = [write.operation for write in register.writes if write.operation.outcome == "ok"]
    pending = next((operation for operation in reads if operation.result == SHORT), None)
    if pending is not None and short and not acknowledged:
        due = max(operation.completed + operation.argument / 1000 for operation in short)
        if pending.invoked <= due + SKEW_S:
            raise UndecidedError("the key was read before it was due to expire")
        yield Violation(key, "the key has outlived its TTL", (*short, pending))
        return
    yield from divergence(key, reads)
    read = reads[0]
    if read.result == MISSING:
        kept = acknowledged or [operation for operation in edits if operation.outcome == "ok" and not short]
        if kept:
            yield Violation(key, "the key is missing, although it was not due to expire", (kept[-1], read))
    elif not edits:
        yield Violation(key, "the key exists, but was never written", (read,))
    elif read.result == NO_TTL:
        expiring = acknowledged or [operation for operation in short if operation.outcome == "ok"]
        if expiring and not any(write.value == FOREVER for write in register.writes):
            yield Violation(key, "the TTL was lost: the key has none and was never persisted", (expiring[-1], read))
    else:
        yield from _check_deadline(key, register, read)


def _check_deadline(key: str, register: Register, read: Operation) -> Iterator[Violation]:
    if read.result in register.replaced:
        yield Violation(
            key, f"the overwritten deadline {read.result} reappeared", (register.replaced[read.result], read)
        )
    elif not any(write.value == read.result for write in register.writes):
        yield Violation(key, f"the TTL is wrong: no EXPIRE set the deadline {read.result}", (read,))
    else:
        longer = next((write for write in register.survivors(ge) if write.value > read.result), None)
        if longer is not None:
            reason = f"the TTL was shortened: the deadline {read.result} won over a longer one that nothing replaced"
            yield Violation(key, reason, (longer.operation, read))


def _deadlines(history: Sequence[Operation]) -> list[Write]:
    """Return the operations that set, or may have set, a deadline."""
    persisted = any(operation.action == "persist" and operation.outcome != "fail" for operation in history)
    found = []
    for operation in history:
        if operation.action not in {"expire", "persist"} or operation.outcome == "fail":
            continue
        previous = operation.result if operation.outcome == "ok" else None
        if previous == MISSING or (previous == NO_TTL and operation.action == "persist"):
            continue  # the command did nothing
        if previous == NO_TTL:  # the node may have received a PERSIST, but this does not prove it
            previous = math.inf if persisted else None
        found.append(Write(operation, operation.argument if operation.action == "expire" else FOREVER, previous))
    return found
