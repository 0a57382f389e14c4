"""The checker of transactions agrees with brute force: on verdicts, and on the class and length of cycles."""

from __future__ import annotations

import itertools
from collections import Counter
from random import Random

import pytest

from chaos.checkers.linearizability import UndecidedError
from chaos.checkers.transactions import LEVELS, check_transactions, cycles, graph, lists
from chaos.checkers.transactions.graph import Edge
from chaos.checkers.transactions.levels import CYCLES
from tests.repetition import in_soak, scaled
from tests.unit.chaos.sloppy_database import simulate, small_history

SEEDS = 2000


def has_serial_order(pending, realtime, state=None):
    """Try every order of the transactions, each indeterminate one with and without its effect."""
    if all(operation.outcome != "ok" for operation in pending):
        return True
    for operation in pending:
        if operation.outcome == "fail" or (
            realtime and any(other.outcome == "ok" and other.completed < operation.invoked for other in pending)
        ):
            continue
        after = dict(state or {})
        for function, key, value in operation.result if operation.outcome == "ok" else operation.argument:
            if function == "append":
                after[key] = [*after.get(key, []), value]
            elif operation.outcome == "ok" and value != after.get(key, []):
                break
        else:
            if has_serial_order([other for other in pending if other is not operation], realtime, after):
                return True
    return False


def anomalies(history, level):
    try:
        return [violation.anomaly for violation in check_transactions("lists", history, level)]
    except UndecidedError:
        assert not any(item[0] == "r" for one in history if one.outcome == "ok" for item in one.result)
        return []


def compare(level, seeds):
    found = Counter()
    for seed in range(seeds):
        history = small_history(seed)
        names = anomalies(history, level)
        valid = has_serial_order(history, LEVELS[level].realtime)
        assert valid == (not names), "\n".join([f"seed {seed}: {names}", *map(str, history)])
        found.update(set(names) or ["valid"])
    return found


@pytest.mark.parametrize("seeds", [SEEDS, in_soak(scaled(200_000))])
@pytest.mark.parametrize("level", ["strict-serializable", "serializable"])
def test_the_verdict_matches_brute_force(level, seeds):
    found = compare(level, seeds)
    assert seeds / 4 < found["valid"] < seeds * 3 / 4, found
    assert found.keys() >= {"G0", "G1a", "G1b", "G1c", "G-single", "G2-item", "incompatible-order"}, found


@pytest.mark.parametrize(
    ("owner", "method"),
    [
        (graph.Graph, "add_realtime_order"),
        (lists.AppendList, "_add_unread_appends"),
        (lists.AppendList, "_inspect_order_of_own_appends"),
    ],
)
def test_the_comparison_notices_a_missing_rule(monkeypatch, owner, method):
    monkeypatch.setattr(owner, method, lambda *_: ())
    with pytest.raises(AssertionError, match="seed"):
        compare("strict-serializable", 10 * SEEDS)


@pytest.mark.parametrize("seeds", [20, in_soak(scaled(2000))])
@pytest.mark.parametrize(
    ("isolation", "stronger", "names"),
    [
        ("strict-serializable", "strict-serializable", set()),
        ("serializable", "strict-serializable", {"G0-realtime", "G1c-realtime"}),
        ("strong-snapshot-isolation", "serializable", {"G2-item"}),
        ("read-committed", "snapshot-isolation", {"G-single"}),
    ],
)
def test_a_database_passes_its_own_level_and_no_stronger_one(isolation, stronger, names, seeds):
    found = set()
    for seed in range(seeds):
        history = simulate(Random(seed), isolation, 5 + seed % 20 * 6, keys=4, concurrency=1.5)
        assert anomalies(history, isolation) == [], seed
        found.update(anomalies(history, stronger))
    assert found >= names


def all_cycles(edges, nodes):
    for length in range(2, nodes + 1):
        for first, *others in itertools.permutations(range(nodes), length):
            if first < min(others):
                hops = itertools.pairwise([first, *others, first])
                yield from itertools.product(*([edge for edge in edges if edge[:2] == hop] for hop in hops))


def severity(cycle):
    name = cycles.name_of(cycle)
    return name.endswith("-realtime"), CYCLES.index(name.removesuffix("-realtime")), len(cycle)


@pytest.mark.extended
@pytest.mark.parametrize("seeds", [300, in_soak(scaled(20_000))])
@pytest.mark.parametrize("level", ["strict-serializable", "strong-snapshot-isolation"])
def test_a_shortest_cycle_of_the_most_severe_class_is_among_those_found(level, seeds):
    names = set()
    for seed in range(seeds):
        rng, nodes = Random(seed), 6
        kinds = rng.choice((["ww", "wr", "rw", "realtime"], ["wr", "rw", "rw"], ["ww", "rw", "rw", "realtime"]))
        edges = [Edge(*rng.sample(range(nodes), 2), rng.choice(kinds)) for _ in range(rng.randint(5, 12))]
        prohibited = [one for one in all_cycles(edges, nodes) if CYCLES[severity(one)[1]] in LEVELS[level].cycles]
        found = list(cycles.find_cycles(edges, LEVELS[level]))
        assert min(map(severity, found), default=None) == min(map(severity, prohibited), default=None), seed
        assert all(Counter(one) in map(Counter, prohibited) for one in found), seed
        names.update(map(cycles.name_of, found))
    assert names >= {*LEVELS[level].cycles, "G0-realtime", "G-single-realtime"}


@pytest.mark.parametrize("level", LEVELS)
def test_the_verdict_does_not_depend_on_the_limit_of_the_search(monkeypatch, level):
    histories = [
        simulate(Random(seed), isolation, 30, keys=5)
        for seed in range(20)
        for isolation in ("serializable", "strong-snapshot-isolation", "read-committed")
    ]
    expected = [len(anomalies(history, level)) for history in histories]
    monkeypatch.setattr(cycles, "STEPS_MIN", 0)
    monkeypatch.setattr(cycles, "STEPS_PER_EDGE", 0)
    assert [len(anomalies(history, level)) for history in histories] == expected
