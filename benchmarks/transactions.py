"""Measures which keys stay locked, and for how long, if a failure interrupts transactions across shards."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import count, islice
from typing import Final, TypeAlias

from benchmarks import tools
from benchmarks.run import Run
from benchmarks.shards import SHARDS, Shards
from benchmarks.tools import BenchError, Sample
from benchmarks.turns import send_command
from benchmarks.workloads import CLIENTS
from chaos.shards import slot_of
from raftkv.admin.connection import Connection, ReplyError
from raftkv.admin.topology import LOOPBACK

NAME: Final = "transactions"
PAIRS: Final = 20 * CLIENTS
"""A multiple of the number of clients, so that no two of them use the same pair of keys."""
VALUE: Final = "x" * tools.VALUE_BYTES
PARTICIPANT, DECIDER = 1, 2
"""The shards of the first and the second key of a transaction on two shards."""
LOAD_S: Final = 0.5
"""How long the load runs before a failure."""
DOUBT_S: Final = 2.0
"""After this time, a transaction that a failure has left open is in doubt."""
BLOCKED_S: Final = 1.0
"""A key counts as blocked if a write takes longer."""
TRIES: Final = 5
"""How often a failure is repeated if it has happened to leave no lock."""

Pair: TypeAlias = tuple[str, str]


def choose_pairs(owners: Sequence[int]) -> list[Pair]:
    """Return pairs of a key of the participant and one of the decider. ``owners`` has the shard of each slot."""

    def keys_of(shard: int) -> Iterator[str]:
        return islice((key for number in count() if owners[slot_of(key := f"key{number}")] == shard), PAIRS)

    return [*zip(keys_of(PARTICIPANT), keys_of(DECIDER), strict=True)]


class Loads:
    """Writes pairs of keys on two of three shards."""

    def __init__(self, system: Shards) -> None:
        self.system = system
        self.pairs = choose_pairs(system.cluster.assert_one_owner_per_slot())
        self._lines = system.directory / "requests.txt"
        self._lines.write_text("".join(f"MSET {first} {VALUE} {second} {VALUE}\n" for first, second in self.pairs))

    def in_background(self, port: int) -> AbstractContextManager[Callable[[], Sample]]:
        """Write through ``port``, whatever the replies."""
        return tools.background_resp(port, "set", seconds=tools.SLACK_S, keys=1, clients=CLIENTS, lines=self._lines)


def _record(run: Run, figures: Mapping[str, list[float]]) -> None:
    for name, values in figures.items():
        run.figures(f"{NAME}/{name}", values)


def _recovered(system: Shards) -> int:
    """Return how many parts the participant's current leader has ended without their coordinator."""
    info = repr(send_command(system.leader_port(PARTICIPANT), "INFO", "sharding"))
    if (found := re.search(r"transactions_recovered:(\d+)", info)) is None:
        raise BenchError("INFO sharding has no transactions_recovered")
    return int(found[1])


def lock_time(loads: Loads, shard: int) -> tuple[float, bool]:
    """Kill a shard's leader while its clients write. Return the seconds until all of their keys have been written again,
    and whether it has left locks.
    """
    system, cluster = loads.system, loads.system.cluster
    words = [word for pair in loads.pairs for key in pair for word in (key, VALUE)]
    victim, survivor = cluster[shard].leader(), cluster.proxy_ports[0][cluster[0].follower()]
    before = 0 if shard == PARTICIPANT else _recovered(system)
    with loads.in_background(cluster.proxy_ports[shard][victim]):
        time.sleep(LOAD_S)
        began = time.monotonic()
        cluster[shard].kill(victim)
        send_command(survivor, "MSET", *words)
        seconds = time.monotonic() - began
    has_left_locks = _recovered(system) > before
    cluster.heal()
    return seconds, has_left_locks


def kill_coordinators(run: Run, loads: Loads) -> None:
    """The victim is in turn the leader of an uninvolved shard, of the participant and of the decider. Only the kills
    that leave locks count: a node that has delegated its transactions to the decider holds none.
    """
    kills = [lock_time(loads, number % SHARDS) for number in range(max(run.extent.kills, TRIES) * SHARDS)]
    if not (seconds := [took for took, has_left_locks in kills if has_left_locks]):
        raise BenchError(f"none of {len(kills)} killed coordinators has left a lock")
    _record(run, {"coordinator killed, lock s": seconds, "coordinator killed, longest lock s": [max(seconds)]})


def _is_served(port: int, key: str) -> bool:
    try:
        with Connection(LOOPBACK, port, timeout_s=BLOCKED_S) as connection:
            connection.request("SET", key, VALUE)
    except (OSError, ReplyError):
        return False
    return True


def lose_quorum(run: Run, loads: Loads) -> None:
    """Kill a majority of the decider under load, and write to each of the participant's keys.

    A group of transactions locks whole slots, of which the status gives only the number.
    """
    system, cluster = loads.system, loads.system.cluster
    keys = [key for key, _ in loads.pairs]
    for _ in range(TRIES):
        port = system.proxy_ports[0]
        with loads.in_background(port):
            time.sleep(LOAD_S)
            cluster[DECIDER].kill(cluster[DECIDER].leader(), cluster[DECIDER].follower())
            time.sleep(DOUBT_S)
            listed = sum(item["slots"] for item in cluster.status()["shards"][PARTICIPANT]["in_doubt"])
            blocked = [key for key in keys if not _is_served(port, key)]
        cluster.heal()
        if listed or blocked:
            unlisted = max(len({*map(slot_of, blocked)}) - listed, 0)
            figures = {"keys blocked": len(blocked), "slots in doubt": listed, "other slots blocked": unlisted}
            _record(run, {f"shard down, {name}": [value] for name, value in figures.items()})
            return
    raise BenchError(f"none of {TRIES} outages has left a transaction in doubt")


def _measure(run: Run) -> None:
    with Shards(run.directory / NAME, SHARDS) as system:
        system.spread()
        loads = Loads(system)
        system.wait_quiet()
        for part in (kill_coordinators, lose_quorum):
            run.attempt(part.__name__.replace("_", " "), partial(part, run, loads))


def measure(run: Run) -> None:
    """Run all measurements on one cluster."""
    run.attempt("transactions across shards", partial(_measure, run))
