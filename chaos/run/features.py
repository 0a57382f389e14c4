"""The features that a run can enable, and the checks that it exercised them.

The guarantees of hooks, history and indexes are checked under the model ``record``. For tiering, see
:mod:`chaos.run.tier_probe`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from chaos.checkers.records import AUDIT, PAST, SEARCH, TOKEN, observations
from chaos.history import Operation
from chaos.workloads.records import was_refused
from raftkv.errors import ConfigError

FEATURES: Final = ("tier", "hooks", "history", "indexes")


def select_features(names: str, *, sharded: bool) -> frozenset[str]:
    """Resolve a list of features such as ``tier,hooks``, or ``all``. Raise ConfigError for one that cannot be used."""
    if names == "all":
        return frozenset(name for name in FEATURES if not (sharded and name == "history"))
    selected = names.split(",") if names else []
    if unknown := [name for name in selected if name not in FEATURES]:
        raise ConfigError(
            f"unknown feature {', '.join(map(repr, unknown))}; valid features: {', '.join(FEATURES)}, or all alone"
        )
    if sharded and "history" in selected:
        raise ConfigError("the check of history needs one log; remove history from --features, or run without --shards")
    return frozenset(selected)


def feature_checks(features: frozenset[str], operations: Sequence[Operation], ended: float) -> Iterator[dict[str, Any]]:
    """Yield an entry of ``checks`` for hooks, history and indexes, if enabled. It is unknown unless the clients
    exercised the feature before the load ``ended``.
    """
    records = [operation for operation in operations if operation.model == "record"]
    load = [operation for operation in records if operation.invoked < ended]
    if "hooks" in features:
        audited = {value for audit in observations(records, AUDIT) for value in audit.result}
        counts = {"writes audited": len(audited), "forbidden writes refused": sum(map(was_refused, load))}
        yield _check("hooks", "hooks ran on the clients' writes", counts)
    if "history" in features:
        final = [item for item in records if item.invoked >= ended and item.action == "observe"]
        asked = {item.process for item in final if item.argument[0] == PAST}
        answered = [item.process for item in observations(final, PAST)]
        counts = {
            "reads of overwritten versions": _overwritten(load),
            "or more final reads on each node": min(map(answered.count, asked), default=0),
        }
        yield _check("history", "the clients read past versions", counts)
    if "indexes" in features:
        found = [bool(search.result) for search in observations(load, SEARCH)]
        counts = {"searches found their value": found.count(True), "did not": found.count(False)}
        yield _check("indexes", "the clients searched for current and overwritten values", counts)


def _overwritten(records: Sequence[Operation]) -> int:
    """Count the reads of a past index for which a later write to the record had been acknowledged."""
    taken = {(token.key, token.result): token.completed for token in observations(records, TOKEN)}
    writes: dict[str, list[Operation]] = {}
    for operation in records:
        if (operation.action, operation.outcome) == ("write", "ok"):
            writes.setdefault(operation.key, []).append(operation)
    return sum(
        any(
            taken[read.key, read.argument[1]] < write.invoked and write.completed < read.invoked
            for write in writes.get(read.key, ())
        )
        for read in observations(records, PAST)
    )


def _check(name: str, about: str, counts: dict[str, int]) -> dict[str, Any]:
    exercised = all(counts.values())
    note = ", ".join(f"{count:,} {what}" for what, count in counts.items())
    return {
        "name": name,
        "about": about,
        "verdict": "ok" if exercised else "unknown",
        "judged": None,
        "seconds": 0.0,
        "note": note if exercised else f"{note}, so this feature was not tested: run longer",
    }
