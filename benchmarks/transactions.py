"""Measures transactions across shards through the proxy port: their cost, and what a failure blocks.

A transaction on two shards is compared with the same one in two slots of one shard, and in one slot. The latter takes the
proxy's ordinary path, without a coordinator. The client's node is in none of these shards, so every case crosses the network.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import count, islice
from typing import Final, NamedTuple, TypeAlias

from benchmarks import tools
from benchmarks.goals import ONE_SHARD, ONE_SLOT, TWO_SHARDS
from benchmarks.run import Run
from benchmarks.shards import SHARDS, Shards
from benchmarks.tools import BenchError, Sample
from benchmarks.turns import alternate, send_command, verified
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


class Case(NamedTuple):
    """A request for the keys ``{0}`` and ``{1}``, and how its last reply begins."""

    line: str
    expect: str


CASES: Final = {
    "MULTI": Case(f"MULTI; SET {{0}} {VALUE}; SET {{1}} {VALUE}; EXEC", "*2\r\n+OK\r\n+OK\r\n"),
    "MSET": Case(f"MSET {{0}} {VALUE} {{1}} {VALUE}", "+OK\r\n"),
    "MGET": Case("MGET {0} {1}", f"*2\r\n${len(VALUE)}\r\n{VALUE}\r\n${len(VALUE)}\r\n"),
    "LMOVE and back": Case(
        "LMOVE {0}:list {1}:list LEFT RIGHT; LMOVE {1}:list {0}:list RIGHT LEFT", f"${len(VALUE)}\r\n"
    ),
}
FILL: Final = Case(f"MSET {{0}} {VALUE} {{1}} {VALUE}; RPUSH {{0}}:list {VALUE}", ":")


def choose_pairs(owners: Sequence[int], first: int, second: int) -> dict[str, list[Pair]]:
    """Return pairs of keys for each placement. ``owners`` has the shard of each slot. A key's suffix keeps its slot."""

    def keys_of(shard: int, prefix: str) -> Iterator[str]:
        keys = (f"{{{prefix}{number}}}" for number in count())
        return (key for key in keys if owners[slot_of(key)] == shard)

    def pairs(prefix: str, one: int, other: int) -> list[Pair]:
        found = zip(keys_of(one, f"{prefix}a"), keys_of(other, f"{prefix}b"), strict=True)
        return [*islice(((a, b) for a, b in found if slot_of(a) != slot_of(b)), PAIRS)]

    return {
        ONE_SLOT: [(f"{key}a", f"{key}b") for key in islice(keys_of(second, "slot"), PAIRS)],
        ONE_SHARD: pairs("shard", second, second),
        TWO_SHARDS: pairs("two", first, second),
    }


def comparison(
    case: str, alone: Mapping[str, list[Sample]], many: Mapping[str, list[Sample]]
) -> dict[str, list[float]]:
    """Return the figures of a case from each round's samples by placement, for one client and for many."""
    latencies = {placement: [sample.p50_ms for sample in samples] for placement, samples in alone.items()}
    rates = {placement: [sample.per_second for sample in samples] for placement, samples in many.items()}
    figures: dict[str, list[float]] = {}
    for name, unit, found in (("latency", "ms", latencies), ("throughput", "/s", rates)):
        figures |= {f"{case} {name} {unit}, {placement}": values for placement, values in found.items()}
        for baseline in (ONE_SHARD, ONE_SLOT):
            ratios = [two / one for two, one in zip(found[TWO_SHARDS], found[baseline], strict=True)]
            figures[f"{case} {name}, {TWO_SHARDS} : {baseline}"] = ratios
    return figures


class Loads:
    """Sends requests for pairs of keys to three shards."""

    def __init__(self, system: Shards) -> None:
        self.system = system
        self.pairs = choose_pairs(system.cluster.assert_one_owner_per_slot(), PARTICIPANT, DECIDER)
        for pairs in self.pairs.values():
            options = self._options(FILL, pairs, 1)
            options["requests"] = options["pipeline"] = len(pairs)
            verified(system, tools.resp(system.proxy_port, "set", seconds=tools.SLACK_S, keys=1, **options))

    def _options(self, case: Case, pairs: Sequence[Pair], clients: int) -> tools.LoadOptions:
        lines = self.system.directory / "requests.txt"
        lines.write_text("".join(f"{case.line.format(*pair)}\n" for pair in pairs))
        return {"clients": clients, "lines": lines, "expect": case.expect}

    def turn(self, case: Case, pairs: Sequence[Pair], clients: int, seconds: float) -> Sample:
        """Raises BenchError if any reply is wrong."""
        options = self._options(case, pairs, clients)
        return verified(self.system, tools.resp(self.system.proxy_port, "set", seconds=seconds, keys=1, **options))

    def in_background(self, port: int) -> AbstractContextManager[Callable[[], Sample]]:
        """Write on two shards through ``port``, whatever the replies."""
        options = self._options(CASES["MSET"], self.pairs[TWO_SHARDS], CLIENTS)
        return tools.background_resp(port, "set", seconds=tools.SLACK_S, keys=1, **options)


def _record(run: Run, figures: Mapping[str, list[float]]) -> None:
    for name, values in figures.items():
        run.figures(f"{NAME}/{name}", values)


def compare_placements(run: Run, loads: Loads) -> None:
    """Run each case with one client and with many, and then let all clients write the same two keys."""
    rounds, seconds = run.extent.turns, run.extent.turn_s

    def samples(case: Case, clients: int, pairs_max: int = PAIRS) -> dict[str, list[Sample]]:
        turns = {
            name: partial(loads.turn, case, pairs[:pairs_max], clients, seconds) for name, pairs in loads.pairs.items()
        }
        return alternate(turns, rounds)

    for name, case in CASES.items():
        _record(run, comparison(name, samples(case, 1), samples(case, CLIENTS)))
    for placement, found in samples(CASES["MSET"], CLIENTS, 1).items():
        _record(run, {f"contended MSET /s, {placement}": [sample.per_second for sample in found]})


def _recovered(system: Shards) -> int:
    """Return how many parts the participant's current leader has ended without their coordinator."""
    info = repr(send_command(system.leader_port(PARTICIPANT), "INFO", "sharding"))
    if (found := re.search(r"transactions_recovered:(\d+)", info)) is None:
        raise BenchError("INFO sharding has no transactions_recovered")
    return int(found[1])


def lock_time(loads: Loads, shard: int) -> float:
    """Kill a shard's leader while it coordinates, and return the seconds until all of its keys have been written again."""
    system, cluster = loads.system, loads.system.cluster
    words = [word for pair in loads.pairs[TWO_SHARDS] for key in pair for word in (key, VALUE)]
    for _ in range(TRIES):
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
        if has_left_locks:
            return seconds
    raise BenchError(f"none of {TRIES} killed coordinators has left a lock")


def kill_coordinators(run: Run, loads: Loads) -> None:
    """The coordinator is in turn the leader of an uninvolved shard, of the participant and of the decider."""
    seconds = [lock_time(loads, number % SHARDS) for number in range(max(run.extent.kills, SHARDS))]
    _record(run, {"coordinator killed, lock s": seconds, "coordinator killed, longest lock s": [max(seconds)]})


def _is_served(port: int, key: str) -> bool:
    try:
        with Connection(LOOPBACK, port, timeout_s=BLOCKED_S) as connection:
            connection.request("SET", key, VALUE)
    except (OSError, ReplyError):
        return False
    return True


def lose_quorum(run: Run, loads: Loads) -> None:
    """Kill a majority of the decider under load, and write to each of the participant's keys that is not in doubt."""
    system, cluster = loads.system, loads.system.cluster
    keys = [key for key, _ in loads.pairs[TWO_SHARDS]]
    for _ in range(TRIES):
        port = system.proxy_port
        with loads.in_background(port):
            time.sleep(LOAD_S)
            cluster[DECIDER].kill(cluster[DECIDER].leader(), cluster[DECIDER].follower())
            time.sleep(DOUBT_S)
            listed = {key for item in cluster.status()["shards"][PARTICIPANT]["in_doubt"] for key in item["keys"]}
            blocked = sum(not _is_served(port, key) for key in keys if key not in listed)
        cluster.heal()
        if listed or blocked:
            figures = {"keys in doubt": len(listed), "blocked keys that are not listed": blocked}
            _record(run, {f"shard down, {name}": [value] for name, value in figures.items()})
            return
    raise BenchError(f"none of {TRIES} outages has left a transaction in doubt")


def _measure(run: Run) -> None:
    with Shards(run.directory / NAME, SHARDS) as system:
        for shard in range(1, SHARDS):
            system.cluster.add(shard)
        loads = Loads(system)
        system.wait_quiet()
        for part in (compare_placements, kill_coordinators, lose_quorum):
            run.attempt(part.__name__.replace("_", " "), partial(part, run, loads))


def measure(run: Run) -> None:
    """Run all measurements on one cluster."""
    run.attempt("transactions across shards", partial(_measure, run))
