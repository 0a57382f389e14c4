"""Scripts may call blocking pops from cluster version 11. The differential tests compare their replies with Redis 8."""

from __future__ import annotations

import pytest

from raftkv.access.scripts import ALL_RULES
from raftkv.versions import V3, V10, V11
from tests.unit.scripting.script_replica import Replica

CALL = "return redis.pcall(unpack(ARGV))"
POPS = ["BLPOP k 0", "brpop k 0", "BLMOVE k j LEFT LEFT 0", "BRPOPLPUSH k j 0", "BZPOPMIN k 0", "BZPOPMAX k 0"]
COUNTED_POPS = ["BLMPOP 0 1 k LEFT", "BZMPOP 0 1 k MIN"]
REFUSAL = "not allowed from script"


def replies(version, line):
    """Return the replies for an unrestricted user and for a restricted one."""
    script = ["EVAL", CALL, 0, *line.split()]
    return Replica(version).apply([script, ["RAFT.AS", ALL_RULES, "", *script]])


@pytest.mark.parametrize("line", POPS + COUNTED_POPS)
def test_a_pop_from_an_empty_key_returns_at_once(line):
    assert replies(V11, line) == [None, None]


@pytest.mark.parametrize("version", [V3, V10])
def test_older_entries_keep_their_refusals(version):
    for line in POPS:
        assert all(REFUSAL in str(reply) for reply in replies(version, line))
    for line in COUNTED_POPS:
        unrestricted, restricted = replies(version, line)
        assert unrestricted is None
        assert REFUSAL in str(restricted)
