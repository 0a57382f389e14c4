"""Read consistency levels. :mod:`raftkv.server.reads.gates` implements the wait that each level needs.

- linearizable: waits for a read barrier (ReadIndex). The read sees every write acknowledged before it was sent.
- bounded *ms*: does not wait if a completed barrier began at most *ms* ago, and otherwise waits for a new barrier. The
  read sees every write acknowledged more than *ms* earlier. The bound is exact, because it is measured from the
  **start** of the barrier on this node's own monotonic clock.
- at least *token*: waits until this node has applied the log up to *token*. The read sees everything that the
  connection which obtained the token had seen. A token that names only other shards makes the read linearizable,
  because their keys may have moved here.
- local: does not wait. The read sees some earlier state, and reads on one connection are monotonic.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv
from raftkv.errors import CommandError
from raftkv.protocol.tokens import parse_token

BOUND_MS_MAX: Final = 2**31 - 1


@dataclass(frozen=True, slots=True)
class Consistency:
    """The consistency level of a client's reads.

    In mode ``bounded``, ``number`` is the maximum staleness in milliseconds. In mode ``at least``, it is the log index
    that the node must have applied before it reads.
    """

    mode: Literal["linearizable", "local", "bounded", "at least"] = "linearizable"
    number: int = 0

    def __str__(self) -> str:
        return f"{self.mode} {self.number}" if self.mode in {"bounded", "at least"} else self.mode


LINEARIZABLE: Final = Consistency()
LOCAL: Final = Consistency("local")


def parse_consistency(args: Argv, shard: int | None = None) -> Consistency:
    """Parse the arguments of READ, on a node of ``shard``. Raises CommandError."""
    match [args[0].upper(), *args[1:]]:
        case [b"LINEARIZABLE"]:
            return LINEARIZABLE
        case [b"LOCAL"]:
            return LOCAL
        case [b"BOUNDED", bound]:
            wrong = f"the bound must be a number of milliseconds from 0 to {BOUND_MS_MAX}"
            return Consistency("bounded", parse_int(bound, wrong, low=0, high=BOUND_MS_MAX))
        case [b"AT", least, token] if least.upper() == b"LEAST":
            try:
                index = parse_token(token).get(shard or 0)
            except ValueError:
                raise CommandError("the token must be a value returned by RAFT.TOKEN") from None
            # A node that has not yet applied its enlistment does not know which shard it belongs to.
            is_foreign = index is None or (shard is None and not token.isdigit())
            return LINEARIZABLE if is_foreign else Consistency("at least", index or 0)
    raise CommandError("syntax error, READ takes LINEARIZABLE, LOCAL, BOUNDED milliseconds or AT LEAST token")
