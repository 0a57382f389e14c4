"""Checks a load's history: it is linearizable, no acknowledged write is lost, and none is applied twice."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.checkers.availability import WriteCounts
from chaos.checkers.linearizability import check
from chaos.history import Operation
from chaos.load import Load
from tests.repetition import in_soak

both_paces = pytest.mark.parametrize("load_on", ["paced", in_soak("full speed")], indirect=True)
"""Repeats a test in the soak run, where ``load_on`` does not pace its load."""


def check_load(cluster: Any, load: Load, *, expect_known: bool = True) -> list[Operation]:
    """Stop the load, then check its history and that the replicas are equal.

    ``expect_known`` says that the cluster always recovered while raftkv's own client was still retrying, so that none
    of that client's writes may have an unknown outcome.
    """
    load.stop()
    cluster.heal()
    cluster.wait_converged()
    alone = len(cluster.running) == 1
    operations = load.read_all(cluster.addresses[cluster.leader() if alone else cluster.follower()])
    cluster.assert_alive()
    assert not load.unexpected_errors, load.unexpected_errors[:5]
    verdict = check(operations)
    assert verdict.linearizable, str(verdict)
    check_final_state(operations)
    own = WriteCounts.of([operation for operation in operations if operation.process % 2])
    assert own.unknown == 0 or not expect_known, (
        "raftkv's own client left a write unknown although the cluster came back in time"
    )
    return operations


def check_final_state(operations: list[Operation]) -> None:
    """Cross-check the checker: every acknowledged write is in the final state once, and no rejected write is."""
    last = max(operation.process for operation in operations)
    final = {operation.key: operation.result for operation in operations if operation.process == last}
    for key in sorted(key for key in final if key.startswith("list")):
        appends = [operation for operation in operations if operation.key == key and operation.action == "append"]
        stored = final[key]
        assert len(stored) == len(set(stored)), f"{key}: something was applied twice"
        missing = {operation.argument for operation in appends if operation.outcome == "ok"} - set(stored)
        assert not missing, f"{key}: acknowledged but lost: {sorted(missing)[:5]}"
        unexpected = set(stored) - {operation.argument for operation in appends if operation.outcome != "fail"}
        assert not unexpected, f"{key}: rejected but applied: {sorted(unexpected)[:5]}"
    for key in sorted(key for key in final if key.startswith("counter")):
        adds = [operation.outcome for operation in operations if operation.key == key and operation.action == "add"]
        assert adds.count("ok") <= final[key] <= adds.count("ok") + adds.count("info"), key


def describe(operations: list[Operation]) -> str:
    plain = WriteCounts.of([operation for operation in operations if operation.process % 2 == 0])
    own = WriteCounts.of([operation for operation in operations if operation.process % 2])
    return f"{len(operations)} operations; writes by redis-py {plain}, by raftkv's client {own}"
