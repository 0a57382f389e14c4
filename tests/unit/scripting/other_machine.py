"""Runs generated Lua programs here and in another process, which stands for another machine."""

from __future__ import annotations

import json
import os
import subprocess
from random import Random

from chaos.fuzz import replay
from chaos.fuzz.cases import Step, group_of
from raftkv.machine.batch import PLAIN
from tests.unit.scripting import reverted_fixes
from tests.unit.scripting.arithmetic_programs import program

SLOW_KINDS = {"power", "distance", "object keys"}
WITHOUT_FMA = {"GLIBC_TUNABLES": "glibc.cpu.hwcaps=-FMA,-FMA4,-AVX2"}


def programs(kind: str, count: int) -> list[bytes]:
    return [program(Random(f"{kind}/{seed}"), kind, 5 if kind in SLOW_KINDS else 50) for seed in range(count)]


def kinds_that_differ(scripts: dict[str, list[bytes]], version: int, python, environment=(), reverted="") -> set[str]:
    """Return the kinds of the scripts whose replies differ. If none does, the states must be equal too.

    ``reverted`` names a fix that both machines leave out.
    """
    rows = [(kind, script) for kind in scripts for script in scripts[kind]]
    log = [
        (index, Step(index, 10**12, version, [group_of(PLAIN, 0, [[b"EVAL", script, b"0"]])]).entry())
        for index, (_, script) in enumerate(rows, 1)
    ]
    output = subprocess.check_output(
        [python, "-P", reverted_fixes.__file__, reverted],
        input=json.dumps([(index, entry.hex()) for index, entry in log]).encode(),
        env=os.environ | dict(environment),
    )
    with reverted_fixes.without(reverted):
        (theirs, halts), ours = json.loads(output), list(replay.outcomes(log))
    assert not halts
    assert not any(reply[2] == "-" for _, reply in ours), "a script failed as a whole"
    kinds = {kind for (kind, _), own, other in zip(rows, ours, theirs, strict=True) if own[1:] != other[1:]}
    assert kinds or ours == theirs
    return kinds
