"""The fuzzer's replicas agree on generated entries that begin with current or outdated fences."""

from __future__ import annotations

from random import Random

import pytest

from chaos.fuzz import fixtures
from chaos.fuzz.cases import CaseGenerator, group_of
from chaos.fuzz.replicated import Replicas
from raftkv.branches.table import headers_of
from raftkv.machine.batch import FENCE, PLAIN, TXN, Group, commands_in
from raftkv.versions import LATEST
from tests.repetition import soak_after

DROPS = [[b"BRANCH.DROP", name] for name in (b"d", b"c", b"b")]
CREATIONS = [group_of(PLAIN, database, commands) for database, commands in fixtures.BRANCHES]


def with_drops(group: Group, rng: Random) -> Group:
    """Make some pipelines and transactions drop their own branch partway."""
    if group.kind not in {PLAIN, TXN} or group.run is not None or group.database < 14 or rng.random() < 0.7:
        return group
    commands, at = commands_in(group), rng.randint(0, group.commands)
    return group_of(group.kind, group.database, [*commands[:at], *DROPS, *commands[at:]])


@pytest.mark.parametrize("seed", soak_after(1, range(1, 7)))
def test_replicas_agree_behind_fences(seed):
    rng, replicas = Random(seed), Replicas()
    for step in CaseGenerator(rng, extended=True).log(2000, LATEST):
        branches = headers_of(replicas.leader.keyspace)
        fences = [Group(FENCE, one.database, 0, b"", numbers=(one.index - (rng.random() < 0.2),)) for one in branches]
        groups = [with_drops(group, rng) for group in step.groups]
        replicas.apply(step._replace(groups=fences + groups if fences else groups + CREATIONS, abort=False))
    replicas.check_round_trips(replicas.leader)
