"""The workload of the probabilistic types: each write adds its number to a value of each type.

What they must then answer follows from the number of writes. Their other state depends on random draws and on when
buffers are merged, and must still be the same on every member, whatever it has read or loaded from a snapshot.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.workloads.numbered import CounterWorkload, commands_of
from raftkv.commands.registry import Argv

CREATE: Final = (
    "BF.RESERVE <key>:bf 0.01 4; CF.RESERVE <key>:cf 8; CMS.INITBYDIM <key>:cms 8 2; TOPK.RESERVE <key>:top 3 2 2 0.7; "
    "TDIGEST.CREATE <key>:td COMPRESSION 2"
)
ADD: Final = (
    "BF.ADD <key>:bf <n>; CF.ADD <key>:cf <n>; CMS.INCRBY <key>:cms <n> 1; TOPK.INCRBY <key>:top <n> <n>; "
    "TDIGEST.ADD <key>:td <n>"
)


class SketchWorkload(CounterWorkload):
    """Each key counts the writes of five small values, which have to grow, decay and merge."""

    client_prefix = "sk"
    key_prefix = b"sketch:"
    writes_per_key = 40

    def changes(self, key: bytes, number: int, _rng: Random, /) -> list[Argv]:
        return commands_of(f"{CREATE}; {ADD}" if number == 1 else ADD, key, number)

    def check(self, member: SimMember, key: bytes, number: int, /) -> None:
        def read(template: str) -> Any:
            return member.query(commands_of(template, key, number)[0], member.machine.stamp_ms)

        items = " ".join(map(str, range(1, number + 1)))
        facts = {
            "the Bloom filter has every item": all(read(f"BF.MEXISTS <key>:bf {items}")),
            "the cuckoo filter has every item": all(read(f"CF.MEXISTS <key>:cf {items}")),
            "the counts add up": read("CMS.INFO <key>:cms")["count"] == number,
            "no count is too low": all(read(f"CMS.QUERY <key>:cms {items}")),
            "the top items were added": {*read("TOPK.LIST <key>:top")} <= {*items.encode().split()},
            "the ranks span the writes": read("TDIGEST.RANK <key>:td 0 1000") == [-1, number],
        }
        for fact, holds in facts.items():
            if not holds:
                raise Violation("wrong estimate", f"not true of {key.decode()} on {member.id} at {number}: {fact}")
