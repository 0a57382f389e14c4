"""Generates list-append histories from a simulated database that keeps its promises only as far as it is told to."""

from __future__ import annotations

import itertools
from dataclasses import replace
from random import Random

from chaos.history import NEVER, Operation

ISOLATIONS = ("strict-serializable", "serializable", "strong-snapshot-isolation", "read-committed", "none")


def _appended(request, key):
    return [item[2] for item in request if item[:2] == ["append", key]]


def simulate(rng, isolation, count, *, keys=2, concurrency=3.0, failures=0.25):
    """Return ``count`` transactions in invocation order, about ``concurrency`` of which overlap."""
    elements, events, planned = itertools.count(1), [], []
    for number in range(count):
        request = [
            ["r", rng.randrange(keys), None] if rng.random() < 0.5 else ["append", rng.randrange(keys), next(elements)]
            for _ in range(rng.randint(1, 4))
        ]
        invoked = number + rng.random()
        completed = invoked + rng.uniform(0.01, 2 * concurrency)
        outcome = rng.choice(("fail", "info")) if rng.random() < failures else "ok"
        window = (0, count) if isolation == "serializable" else (invoked, completed + 3 * (outcome == "info"))
        times = sorted(rng.uniform(*window) for _ in range(len(request) + 2))
        if isolation.endswith("serializable"):
            times = [times[0]] * len(times)
        planned.append((request, outcome, invoked, completed))
        events += [(time, number, step) for step, time in enumerate(times, -1)]
    lists, snapshots, replies, outcomes = dict.fromkeys(range(keys), ()), {}, {}, {}
    for _, number, step in sorted(events):
        request, outcome, *_ = planned[number]
        if step < 0:
            snapshots[number], replies[number] = dict(lists), []
        elif step < len(request):
            function, key, element = request[step]
            if function == "append" and isolation == "none":
                lists[key] += (element,)
            elif isolation == "read-committed" and not _appended(request[:step], key):
                snapshots[number][key] = lists[key]  # the first append takes the list's lock
            if function == "r":
                visible = (*snapshots[number][key], *_appended(request[:step], key))
                element = list(lists[key] if isolation == "none" else visible)
            replies[number].append([function, key, element])
        elif isolation != "none":
            written = {key for function, key, _ in request if function == "append"}
            snapshot = snapshots.pop(number)
            if any(lists[key] != snapshot[key] for key in written):
                outcomes[number] = "info" if outcome == "info" else "fail"
            elif outcome == "ok" or (outcome == "info" and rng.random() < 0.5):
                for function, key, element in request:
                    lists[key] += (element,) * (function == "append")
    history = []
    for number, (request, planned_outcome, invoked, completed) in enumerate(planned):
        outcome = outcomes.get(number, planned_outcome)
        result = replies[number] if outcome == "ok" else "error"
        end = NEVER if outcome == "info" else completed
        history.append(Operation(number, "txn", "txn", "lists", request, outcome, result, invoked, end))
    return history


def damage(rng, history):
    """Return the history with one read changed at random, or one outcome."""
    number = rng.randrange(len(history))
    operation = history[number]
    reads = [place for place, item in enumerate(operation.argument) if item[0] == "r"]
    if operation.outcome != "ok":
        return history
    if not reads or rng.random() < 0.2:
        changed = replace(
            operation, result="error", **rng.choice([{"outcome": "fail"}, {"outcome": "info", "completed": NEVER}])
        )
    else:
        place = rng.choice(reads)
        _, key, elements = operation.result[place]
        appended = [element for other in history for element in _appended(other.argument, key)]
        choices = [elements[:-1], elements[1:], elements[::-1], [*elements, rng.choice(appended or [0])], []]
        result = list(operation.result)
        result[place] = ["r", key, rng.choice(choices)]
        changed = replace(operation, result=result)
    return [*history[:number], changed, *history[number + 1 :]]


def swap(rng, history):
    """Return the history with two elements exchanged in every read, so that the reads still agree."""
    first = rng.randint(1, 6)
    exchange = {first: first + 1, first + 1: first}

    def swapped(function, key, value):
        return [function, key, [exchange.get(item, item) for item in value] if function == "r" else value]

    return [
        replace(one, result=[swapped(*item) for item in one.result]) if one.outcome == "ok" else one for one in history
    ]


def small_history(seed):
    """Return up to six transactions, which are valid more often than not."""
    rng = Random(seed)
    history = simulate(
        rng, rng.choice(ISOLATIONS), rng.randint(2, 6), keys=rng.randint(1, 3), concurrency=rng.choice((0.5, 1, 3))
    )
    for _ in range(rng.choice((0, 1, 1, 2))):
        history = rng.choice((damage, damage, swap))(rng, history)
    return history
