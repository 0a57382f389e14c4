"""Random small histories, and checkers that try every order. They share no code with the real checkers.

A specification maps (state, action, argument) to (next state, reply). A history comes from running it, with random
intervals and outcomes around each step; half of the histories are then corrupted.
"""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import chain, combinations, product
from random import Random

from chaos.checkers.linearizability import EARLY_S, LATE_S
from chaos.history import Operation

ANY = object()
"""Marks a reply that reveals nothing about the state."""


def register(state, action, argument):
    if action == "read":
        return state, state
    if action == "write":
        return argument, ANY
    return (argument[1], True) if state == argument[0] else (state, False)


def counter(state, action, argument):
    return (state, state) if action == "read" else (state + argument, state + argument)


def sequence(state, action, argument):
    if action == "read":
        return state, list(state)
    if action == "pop":
        return state[1:], state[0] if state else None
    return (*state, argument), len(state) + 1 if action == "append" else ANY


def members(state, action, argument):
    return (state, sorted(state)) if action == "read" else (state | {argument}, ANY)


SPECIFICATIONS = {
    "register": (None, register),
    "block": (None, register),
    "counter": (0, counter),
    "list": ((), sequence),
    "queue": ((), sequence),
    "set": (frozenset(), members),
}


# ---------------------------------------------------------------- checkers
def subsets(items):
    return chain.from_iterable(combinations(items, size) for size in range(len(items) + 1))


def exists_order(history, initial, following):
    """Return whether some order of all acknowledged and any indeterminate operations respects real time and
    ``following``.
    """

    def extend(state, left):
        if all(item.outcome == "info" for item in left):
            return True
        return any(
            extend(after, [other for other in left if other is not item])
            for item in left
            if not any(other.completed < item.invoked for other in left)
            for after in following(state, item)
        )

    return extend(initial, [item for item in history if item.outcome != "fail"])


def linearizable(history):
    initial, apply = SPECIFICATIONS[history[0].model]

    def following(state, one):
        if one.action == "change" and one.outcome == "ok" and not one.result:
            return [state]  # WATCH may abort at any time
        after, reply = apply(state, one.action, one.argument)
        silent = reply is ANY or (one.action == "append" and one.result is None)
        return [after] if one.outcome == "info" or silent or reply == one.result else []

    return exists_order(history, initial, following)


def set_holds(history):
    """Check a set by treating each element as a separate linearizable flag."""
    reads = [item for item in history if item.action == "read" and item.outcome == "ok"]
    elements = {item.argument for item in history if item.action == "add"} | {x for read in reads for x in read.result}
    return all(
        linearizable(
            [replace(read, result=[x for x in read.result if x == element]) for read in reads]
            + [item for item in history if item.argument == element]
        )
        for element in elements
    )


def ids_hold(history):
    """Check that ids increase in some valid order. The counter may skip numbers."""

    def following(state, one):
        return [one.result] if one.result >= state + (one.action == "take") else []

    return exists_order([item for item in history if item.outcome == "ok"], -math.inf, following)


def fenced_holds(history):
    def following(state, one):
        if one.action == "read":
            return [state] if list(state) == one.result else []
        if one.outcome == "ok" and not one.result:
            return [state]
        return [(*state, one.argument)] if not state or one.argument > state[-1] else []

    return exists_order(history, (), following)


def expiring_holds(history):
    """Check a register with a TTL by assigning each operation a point in time.

    The state is (now, value, earliest expiry, latest expiry).
    """

    def following(state, one):
        now, value, earliest, latest = state
        now = max(now, one.invoked)
        moments = [(now, value)] if value is None or now <= latest else []
        if value is not None and earliest < math.inf:
            moments.append((max(now, earliest), None))
        for at, found in moments:
            if at > one.completed:
                continue
            reply = found if one.action == "read" else found is not None
            if one.action == "keep":
                reply = reply and earliest < math.inf
            if one.outcome == "ok" and one.action != "write" and reply != one.result:
                continue
            if one.action == "read" or (one.action != "write" and not reply):
                yield at, found, earliest, latest
                continue
            new, ttl_ms = one.argument if isinstance(one.argument, list) else (found, one.argument)
            ttl_s = ttl_ms / 1000 if ttl_ms else math.inf
            yield at, new, one.invoked + ttl_s - EARLY_S, one.completed + ttl_s + LATE_S

    return exists_order(history, (-math.inf, None, math.inf, math.inf), following)


def converged(history):
    """Return whether the final reads are equal and some subset of the indeterminate writes explains them."""
    results = [item.result for item in history if item.action == "read"]
    writes = [item for item in history if item.action != "read"]
    certain, unknown = ([write for write in writes if write.outcome == outcome] for outcome in ("ok", "info"))
    outcomes = {"tally": _sums, "cart": _carts, "latest": _winners}[history[0].model]
    return all(result == results[0] for result in results) and any(
        results[0] in outcomes([*certain, *some]) for some in subsets(unknown)
    )


def _sums(writes):
    return [sum(write.argument for write in writes)]


def _winners(writes):
    return [write.argument for write in writes] or [None]


def _carts(writes):
    """Yield the possible final sets. A remove may cancel any adds of its element that were invoked before it
    completed.
    """
    adds = [write for write in writes if write.action == "add"]
    choices = [
        [
            seen
            for seen in subsets(
                [add for add in adds if add.argument == write.argument and add.invoked <= write.completed]
            )
            if write.outcome == "info" or bool(seen) == bool(write.result)
        ]
        for write in writes
        if write.action == "remove"
    ]
    for chosen in product(*choices):
        yield sorted({add.argument for add in adds if not any(add in seen for seen in chosen)})


# ---------------------------------------------------------------- histories
class Store:
    """A correct store of one model. ``request`` chooses an operation, and ``apply`` runs it."""

    def __init__(self, model, rng):
        self.model, self.rng = model, rng
        self.state = {"expiring": None, "latest": None, "ids": 0, "tally": 0, "fenced": (), "cart": frozenset()}.get(
            model, SPECIFICATIONS.get(model, (None,))[0]
        )
        self.due = math.inf
        self.unique = rng.random() < 0.7
        self.early_reads = model not in {"tally", "cart", "latest"} and (model != "queue" or rng.random() < 0.2)

    def request(self, step):
        rng = self.rng
        few = rng.randint(1, 3)
        value = step + 1 if self.unique else few
        ttl_ms = rng.choice([0, 2000, 7000])
        writes = {
            "register": [("write", few), *[("change", [rng.choice([None, 1, 2, 3]), few])] * 2],
            "block": [("write", few)],
            "counter": [("add", rng.choice([1, 1, 2, -1]))],
            "list": [("append", value)],
            "queue": [("push", value), ("push", value), ("pop", None), ("pop", None)],
            "set": [("add", value)],
            "ids": [("take", None)],
            "fenced": [("enter", rng.randint(1, 6))],
            "expiring": [("write", [few, ttl_ms]), ("replace", [few, ttl_ms]), ("prolong", ttl_ms), ("keep", None)],
            "tally": [("add", rng.choice([2, 3, 7, -4]))],
            "cart": [("add", few), ("remove", few)],
            "latest": [("write", few)],
        }[self.model]
        return ("read", None) if self.early_reads and rng.random() < 0.35 else rng.choice(writes)

    def apply(self, action, argument, now):
        """Return the next state, its expiry time and the reply."""
        model, state, due = self.model, None if now >= self.due else self.state, self.due
        if model in SPECIFICATIONS:
            after, reply = SPECIFICATIONS[model][1](state, action, argument)
            silent = reply is ANY or (action == "append" and self.rng.random() < 0.5)
            return after, due, None if silent else reply
        if action == "read":
            return state, due, sorted(state) if model in {"fenced", "cart"} else state
        if model == "expiring":
            if action != "write" and (state is None or (action == "keep" and due == math.inf)):
                return state, due, False
            value, ttl_ms = argument if isinstance(argument, list) else (state, argument)
            return value, now + ttl_ms / 1000 if ttl_ms else math.inf, True
        if model == "fenced":
            admitted = not state or argument > state[-1]
            return (*state, argument) if admitted else state, due, admitted
        if model == "cart":
            return state | {argument} if action == "add" else state - {argument}, due, int(argument in state)
        after = argument if model == "latest" else state + (argument or 1)
        return after, due, after


def history_of(model, seed):
    """Return up to nine operations on one key, each by its own process. Most end with one or two final reads."""
    rng = Random(f"{model} {seed}")
    store, history = Store(model, rng), []
    gap, spread, doubt = (
        rng.choice([3, 15]) if model == "expiring" else 2,
        rng.choice([1, 3, 6]),
        rng.choice([0, 0.3, 0.6]),
    )
    steps = rng.randint(2, 7)
    for step in range(steps + rng.randint(1, 2)):
        final = step >= steps
        now = gap * step + (spread * (2 + step - steps) + gap if final else 0)
        action, argument = ("read", None) if final else store.request(step)
        outcome = "ok" if final else "info" if rng.random() < doubt else rng.choice(["ok"] * 7 + ["fail"])
        after, due, reply = store.apply(action, argument, now)
        if outcome == "ok" or (outcome == "info" and rng.random() < 0.6):
            store.state, store.due = after, due
        invoked = now - rng.randint(0, spread)
        completed = math.inf if outcome == "info" else now + rng.randint(0, spread)
        result = reply if outcome == "ok" else "error"
        history.append(Operation(step, model, action, "k", argument, outcome, result, invoked, completed))
    for _ in range(rng.choice([0, 1, 1, 2])):
        place = rng.randrange(len(history))
        history[place] = _corrupted(history[place], rng, final=place >= steps)
    if len(history) == steps + 2 and rng.random() < 0.5:
        history[-1] = replace(history[-1], result=history[-2].result)
    if (
        model == "list"
        and rng.random() < 0.5
        and any(operation.outcome == "ok" and operation.result for operation in history[:steps])
    ):
        del history[steps:]  # lengths in replies then reach beyond what was read
    return sorted(history, key=lambda item: item.invoked)


def _corrupted(one, rng, *, final):
    if one.outcome == "info" and one.model == "queue":
        return replace(one, invoked=one.invoked + rng.randint(1, 20))
    if not final and rng.random() < 0.4:
        if rng.random() < 0.5:
            return replace(one, outcome="fail", completed=one.invoked)
        earlier = rng.randint(1, 12)
        return replace(one, invoked=one.invoked - earlier, completed=one.completed - earlier)
    if one.outcome != "ok":
        return one
    result = one.result
    if isinstance(result, list):
        result = [x for x in result if rng.random() < 0.8] + [rng.randint(1, 7)] * (rng.random() < 0.3)
        if one.model in {"set", "cart"}:
            result = sorted(set(result))
        elif rng.random() < 0.3:
            rng.shuffle(result)
    elif isinstance(result, bool) or one.action == "remove":
        result = not result
    elif one.model in {"counter", "ids", "tally"} or one.action == "append":
        result = (result or 0) + rng.choice([-2, -1, 1, 2])
    else:
        result = rng.choice([None, 1, 2, 3])
    return replace(one, result=result)
